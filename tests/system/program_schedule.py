"""Runs a schedule beside other processes like it, and writes down each run.

Arguments: the nodes, a directory.
"""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path

import tenure

NODES, DIRECTORY = sys.argv[1:]


def work(due: datetime) -> None:
    """A file of each time: a second run for it would find the file there."""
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
