"""A small run of ``bench.queues``, without the other libraries."""

from __future__ import annotations

import re
import subprocess
import sys

from bench.report import ROOT
from tests.support.postgres import find_programs
from tests.support.required import library


def test_small_run_measures_completions_and_submits() -> None:
    library("postgresql", "psycopg")
    find_programs()
    options = ["--only=tenure", "--runs=20", "--parts", "throughput", "submit"]
    command = [sys.executable, "-m", "bench.queues", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout
    rates = dict(re.findall(r"^(\w+/s, .*?) +(\d+)$", done.stdout, re.MULTILINE))
    assert len(rates) == 7
    # Counting starts instead of completions would exceed the ideal rate, because 16 of the 20 runs start at once.
    assert int(rates["runs/s, 50 ms, concurrency 16 (at best 320)"]) <= 200
