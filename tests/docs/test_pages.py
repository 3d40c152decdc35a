"""The programs of most pages run as they stand, and print what they should."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from tests.docs.markdown import at_ports, examples
from tests.support_cluster import free_ports

pytestmark = pytest.mark.fast

PRINTED: dict[str, dict[str, list[str]]] = {
    "supervisor": {
        "supervisor": ["['acme', 'globex']"],
        "limit": ["charged acme", "one of five"],
        "rate": ["mail to ada@example.com"],
    },
    "decorators": {
        "functions": ["report-eu, day 1", "report-us, day 2", "None", "indexed 45 True", "slot 0"],
        "unled": [
            "this code runs without a lease on 'cache': the cluster was unavailable, .*",
            # The second, where the acquisition is on its way before the client has seen that the node is gone.
            "unled: True, lease: None since (Unavailable|Indeterminate)",
        ],
    },
    "electors": {
        "blocking": [r"monday under token \d+", r"tuesday under token \d+", r"a body of its own, token \d+"],
        "asyncio": ["done", "leading job"],
        "future": ["45"],
        "thread": ["done", "done", "done"],
        "group": ["slots 0 1 tokens differ: True", "a third: None", "leaders 2 free 0"],
        "latch": ["elected, token rises: True", "not leader any more", "leads: False"],
        "latch-run": ["polling under poller"],
        "inside": ["True"],
        "tenant": ["tenant:acme:job", "job is stored as tenant:acme:job"],
        "identity": ["True", "True", "True", "True"],
    },
    "events": {
        "watch": ["nightly/report slot 0 has a holder", "nightly/report completed", "None"],
        "listeners": [
            "leads report slot 0",
            "failed: ZeroDivisionError division by zero",
            "released it: failed",
            "left to others: held",
        ],
        "lease-history": [rf"{worker} \d{{4}}-.* released completed" for worker in ("web-2", "web-1")],
        "metrics": ["1 1", "1 True"],
        "opentelemetry": ["report written"],
        "history": [
            "completed by a error: None",
            "completed by b error: None",
            "completed by b error: None",
            "skipped by None error: None",
            "from a to b tokens rise: True",
            "at the same time: 0",
        ],
        "sink": ["{'acquired': 1, 'completed': 1}"],
    },
    "guarantees": {"promises": ["ready: True", "local has watches: True", "closed: True"]},
    "locks": {
        "one": ["import held True", "released, not lost: True"],
        "asyncio": ["holding import"],
        "all": ["['account:1', 'account:2']", "account:2 alone: None", "free again: True"],
        "handover": ["held here: lost - free: False", "the same token: True"],
        "shared": ["two readers: True True", "a writer beside them: None", "a reader beside the writer: None"],
    },
    "once": {"gate": ["ALTER TABLE orders ADD COLUMN paid_at", "ready"], "marker": ["Migrated", "AlreadyApplied"]},
    "retries": {"on_error": ["attempt 1 of order-17 failed: the amount must be positive", "failed"]},
    "schedules": {
        "every": ["report scheduled in UTC led: report"],
        "asyncio": ["indexed"],
        "control": ["completed by this process: True"],
    },
    "setups": {"join": ["two of three nodes must run first"], "connect": ["no node answers; the program goes on"]},
    "situations": {
        "resources": ["backfill meanwhile: ready", "backfill writes"],
        "fence": ["the successor writes 1 row", "the old holder writes 0 rows"],
        "tenants": ["report for acme", "report for initech"],
        "cut": ["charged", "first worker: ready", "shipped", "successor: done"],
        "versions": ["release 1 leaves it ready", "release 1 exports"],
        "effects": ["killed in charge: 1 charge, 1 mail, done", "killed in receipt: 1 charge, 1 mail, in_doubt"],
    },
    "strategic": {
        "ranked": ["Skipped(reason='not_elected', holder=None)", "written by big-machine", "written by small-machine"],
        "scored": ["b {'b': 16.0, 'a': 4.0}", "{'c': \"scoring raised KeyError: 'free_gib'\"}", "a"],
    },
}


@pytest.mark.parametrize("page", PRINTED)
def test_every_example_is_run_here(page: str) -> None:
    assert set(examples(f"docs/{page}.md")) == set(PRINTED[page])


@pytest.mark.slow
@pytest.mark.parametrize(("page", "name"), [(page, name) for page, programs in PRINTED.items() for name in programs])
def test_example_prints_what_it_should(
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
