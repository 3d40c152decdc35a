"""Runs a ``Supervisor`` together with other instances of this program, and detects overlaps with file locks.

Arguments: ENDPOINTS DIRECTORY LEASE_TIME. The file "wanted" in the directory lists the tenants.
"""

from __future__ import annotations

import fcntl
import os
import sys
import time
from pathlib import Path

import tenure

NODES, DIRECTORY, LEASE_TIME = sys.argv[1:]


def serve(tenant: str) -> None:
    with (Path(DIRECTORY) / tenant).open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            (Path(DIRECTORY) / "overlap").write_text(f"{tenant} {os.getpid()}")
        file.write(f"{os.getpid()}\n")
        file.flush()
        # Hold the lock most of the time, so that a second process serving this tenant is likely to be detected.
        time.sleep(0.09)


def wanted() -> list[str]:
    return (Path(DIRECTORY) / "wanted").read_text().split()


if __name__ == "__main__":
    coordinator = tenure.connect(NODES)
    with tenure.Supervisor(coordinator, wanted, serve, pause=0.01, lease_time=float(LEASE_TIME)):
        sys.stdin.read()
