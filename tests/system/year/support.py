"""Runs the trials from a test."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench.report import ROOT
from tests.system.year.datacenter import missing_requirement


def passes(module: str, logs: Path, *options: str) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    command = [sys.executable, "-m", module, f"--keep={logs}", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stderr}{done.stdout}The logs are in {logs}"
    assert "PASSED" in done.stdout
