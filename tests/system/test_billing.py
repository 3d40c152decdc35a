"""The counting logic of ``tests.system.billing``, and a very small run."""

from __future__ import annotations

import subprocess
import sys

import pytest

from bench.report import ROOT
from tests.support.postgres import find_programs
from tests.system.billing.books import Count, count


@pytest.mark.parametrize(
    ("charges", "invoiced", "listed", "expected"),
    [
        pytest.param({1: 1}, {1}, set(), Count(1, 0, 0, 0), id="once"),
        pytest.param({1: 2}, {1}, set(), Count(0, 1, 0, 0), id="twice"),
        pytest.param({}, set(), set(), Count(0, 0, 1, 0), id="never charged"),
        pytest.param({}, {1}, set(), Count(0, 0, 1, 0), id="invoice without charge"),
        pytest.param({1: 1, 2: 1}, {1}, set(), Count(1, 0, 1, 0), id="charge without invoice, of a tenant that left"),
        pytest.param({1: 1}, set(), {1}, Count(0, 0, 0, 1), id="in doubt"),
    ],
)
def test_each_outcome_is_counted(
    charges: dict[int, int], invoiced: set[int], listed: set[int], expected: Count
) -> None:
    assert count([1], charges, invoiced, listed) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="it cuts workers off with Linux's socket filters")
@pytest.mark.parametrize(
    "service", [pytest.param([], id="keys"), pytest.param(["--no-keys"], id="no keys", marks=pytest.mark.campaign)]
)
def test_no_charge_is_repeated_or_lost_under_all_faults(service: list[str]) -> None:
    pytest.importorskip("psycopg")
    find_programs()
    command = [
        sys.executable,
        "-m",
        "tests.system.billing",
        "--customers=200",
        "--kills=2",
        "--lease=1",
        "--no-fsync",
        *service,
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    figures = dict(line.split(": ") for line in done.stdout.splitlines())
    assert int(figures["charged once"]) + int(figures["in doubt"]) >= 200
    assert [figures[fault] for fault in ("kills", "freezes", "cut-offs", "killed Raft leaders")] == ["2", "1", "1", "1"]
