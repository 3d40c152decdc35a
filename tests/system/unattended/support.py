"""Runs the trial from a test."""

from __future__ import annotations

import subprocess
import sys

from bench.report import ROOT
from tests.support.postgres import find_programs
from tests.support.required import library, needs


def passes(store: str, *options: str) -> None:
    library("postgresql", "psycopg")
    if store == "postgresql":
        find_programs()
    elif store == "redis":
        needs("redis", "redis", "redis-server")
    command = [sys.executable, "-m", "tests.system.unattended", store, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout
    assert f"{store}: PASSED" in done.stdout
