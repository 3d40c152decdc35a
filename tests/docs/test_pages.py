"""Runs the self-contained examples in the docs and checks their output."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from tests.docs.markdown import at_ports, examples
from tests.support.nodes import free_ports

pytestmark = pytest.mark.quick

PRINTED: dict[str, dict[str, list[str]]] = {
    "supervisor": {"supervisor": ["['acme', 'globex']"]},
    "decorators": {
        "functions": ["report-eu, day 1", "report-us, day 2", "None"],
        "unled": ["running without a lease: True"],
    },
    "electors": {
        "blocking": [r"monday under token \d+", r"leading with token \d+"],
        "future": ["45"],
        "thread": ["done", "done"],
        "group": ["slots 0 1", "a third: None", "leaders 2 free 0"],
        "latch": ["starting scheduler", "stopping scheduler", "leader: False"],
    },
    "events": {
        "watch": ["nightly/report granted", "nightly/report completed"],
        "listeners": ["elected for report", "failed: ZeroDivisionError division by zero"],
        "opentelemetry": ["report written"],
        "history": ["completed by a", "completed by b", "from a to b"],
    },
    "guarantees": {"promises": ["ready: True", "local has a fair queue: True", "closed: True"]},
    "locks": {
        "limit": ["charged acme"],
        "methods": ["locked: True"],
        "lock": ["holding order/17"],
        "one": ["holding import"],
        "asyncio": ["holding import"],
        "all": ["['account:1', 'account:2']", "account:2 alone: None"],
        "shared": ["writer during two reads: None", "reader during a write: None"],
    },
    "migrations": {"gate": ["ready"]},
    "jobs": {"welcome": ["mail to ada@example.com", "done", "done"]},
    "jobs/concurrency": {"resources": ["backfill meanwhile: ready", "backfill writes"]},
    "jobs/deploying": {"versions": ["release 1 leaves it ready", "release 1 exports"]},
    "jobs/failed-runs": {"on_error": ["attempt 1 of order-17 failed: the amount must be positive", "failed"]},
    "jobs/retries": {"retry_on": ["waiting"]},
    "jobs/submitting": {"submit": ["True", "False", "scheduled"]},
    "jobs/timeouts": {"timeout": ["waiting"]},
    "strategic": {
        "ranked": ["Skipped(reason='not_elected', holder=None)", "written by big-machine", "written by small-machine"],
    },
}


@pytest.mark.parametrize("page", PRINTED)
def test_every_example_is_covered(page: str) -> None:
    # tests/recipes/test_sharded_tenants.py runs "shards", and tests/integrations/test_migration_recipes.py the others.
    elsewhere = {"shards", "django", "schema", "declaration", "env"}
    assert set(examples(f"docs/{page}.md")) - elsewhere == set(PRINTED[page])


@pytest.mark.full
@pytest.mark.parametrize(("page", "name"), [(page, name) for page, programs in PRINTED.items() for name in programs])
def test_example_output(
    page: str, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / f"example_{name}.py"
    program.write_text(at_ports(examples(f"docs/{page}.md")[name], free_ports(4)))
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(program), run_name="__main__")
    lines = capsys.readouterr().out.splitlines()
    expected = PRINTED[page][name]
    assert len(lines) == len(expected), lines
    for line, wanted in zip(lines, expected, strict=True):
        assert line == wanted or re.fullmatch(wanted, line), line
