"""Serves tenants beside other processes like it. Each call locks the tenant's file: a second loop of one tenant would find it locked.

Arguments: the nodes; a directory, whose file "wanted" names the tenants; "spread" to share them evenly.
"""

from __future__ import annotations

import fcntl
import os
import sys
import threading
from pathlib import Path

import tenure

NODES, DIRECTORY, *SPREAD = sys.argv[1:]


def serve(tenant: str) -> None:
    with (Path(DIRECTORY) / tenant).open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            (Path(DIRECTORY) / "overlap").write_text(f"{tenant} {os.getpid()}")
        file.write(f"{os.getpid()}\n")
        file.flush()
        # The work takes most of the time, or a second loop would seldom find the lock.
        threading.Event().wait(0.09)


def wanted() -> list[str]:
    return (Path(DIRECTORY) / "wanted").read_text().split()


if __name__ == "__main__":
    coordinator = tenure.connect(NODES)
    with tenure.recipes.Supervisor(coordinator, wanted, serve, spread=bool(SPREAD), pause=0.01):
        sys.stdin.read()
