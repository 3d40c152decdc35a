"""Two releases compute the same names and hashes, and read each other's small records. See ``shared.json``."""

from __future__ import annotations

import json
import re

import pytest

from tenure.core.values import Record
from tenure.electors.reports import records as reports
from tenure.jobs.model import values
from tests.formats import fields
from tests.formats.shared_samples import ARGUMENTS, ENTRY, ENUMS, HEADER, STEP_DOWN, TUPLES, report_of, samples, stored
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.quick, pytest.mark.shows("S8")]


def test_stored_samples_do_not_change() -> None:
    then, now = stored(), samples()
    changed = {name: now.get(name, "(missing)") for name in then}
    assert changed == then, "other releases depend on this: see 'Change a format' in docs/internals/contributing.md"
    assert not now.keys() - then.keys(), "run 'python -m tests.formats' to store the new samples"


def test_fields_of_every_stored_kind_are_described() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "src" / "tenure").rglob("*.py"))
    converted = set(re.findall(r"= Codec\(([A-Z_]\w+)", sources))
    assert converted
    assert not converted - {kind.__name__ for kind in fields.KINDS.values()}, "add them to KINDS in fields.py"


def test_stored_election_report_is_read() -> None:
    report = report_of(*stored()["election report"])
    assert (report.header, list(report.entries(HEADER.at))) == (HEADER, [ENTRY])


def test_stored_requests_to_step_down_are_read() -> None:
    assert reports.step_downs_in(Record(stored()["requests to step down"].encode(), 1, None)) == [STEP_DOWN]


def test_stored_enums_are_read() -> None:
    assert repr(values.unpack(json.loads(stored()["enums in a run"]))) == repr(ENUMS)


def test_stored_tuples_are_read() -> None:
    assert repr(values.unpack(json.loads(stored()["tuples in a run"]))) == repr(TUPLES)


def test_stored_arguments_are_read() -> None:
    assert list(map(repr, values.unpack(json.loads(stored()["arguments of a run"])))) == list(map(repr, ARGUMENTS))
