"""Runs a schedule together with other instances of this program, and records each run.

Arguments: ENDPOINTS DIRECTORY.
"""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path

import tenure

NODES, DIRECTORY = sys.argv[1:]


def work(due: datetime) -> None:
    """Create a file named after the scheduled time, so that a duplicate run finds that it already exists."""
    try:
        (Path(DIRECTORY) / due.isoformat()).touch(exist_ok=False)
    except FileExistsError:
        (Path(DIRECTORY) / "twice").touch()


if __name__ == "__main__":
    with (
        tenure.connect(NODES) as coordinator,
        tenure.scheduled(coordinator, "job", every=0.2, lease_time=1)(work),
    ):
        sys.stdin.read()
