"""When memory runs out, the table raises MemoryError instead of crashing, and remains readable."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_AS")
@pytest.mark.parametrize("more", [3_000_000, 5_000_000, 12_000_000, 20_000_000])
def test_out_of_memory_raises_without_crashing(more: int) -> None:
    command = [sys.executable, "-m", "tests.ext.table.out_of_memory", str(more)]
    outcome = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert outcome.returncode == 0, outcome.stderr
    assert [line.split(":")[0] for line in outcome.stdout.splitlines()] == ["apply", "restore"]
