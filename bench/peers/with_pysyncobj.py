"""PySyncObj's ``ReplLockManager`` on three nodes, each in its own process.

Like the clients of the other systems, a caller has no vote: it is one of PySyncObj's read-only nodes. The nodes keep
their logs in memory, which is PySyncObj's default and its fastest setting.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from pysyncobj import SyncObj, SyncObjConf  # type: ignore[import-untyped]
from pysyncobj.batteries import ReplLockManager  # type: ignore[import-untyped]

from bench.report import ROOT
from tenure.testing import eventually, free_ports

SETTINGS: dict[str, dict[str, Any]] = {
    "pysyncobj": {},
    # By default, the leader collects commands and sends them ten times a second.
    "pysyncobj-tuned": {"appendEntriesUseBatch": False},
}
# All locks of a group have the same lease time, and are always renewed.
LEASE_S = 3
# There is no way to wait for a lock. This interval is the default of redis-py's Lock.
POLL_S = 0.1
PATIENCE_S = 30


class Node:
    """A node that knows its leader and has caught up. With ``address=None``, it is read-only."""

    def __init__(self, system: str, address: str | None, members: str) -> None:
        self._locks = ReplLockManager(LEASE_S)
        others = [member for member in members.split(",") if member != address]
        # Retrying connections sooner only shortens the start.
        settings = SyncObjConf(connectionRetryTime=0.2, **SETTINGS[system])
        self._node = SyncObj(address, others, settings, consumers=[self._locks])
        eventually(self._node.isReady, PATIENCE_S, "PySyncObj has a leader")

    @contextmanager
    def lock(self, name: str) -> Iterator[None]:
        while not self._locks.tryAcquire(name, sync=True, timeout=PATIENCE_S):
            time.sleep(POLL_S)
        yield
        self._locks.release(name, sync=True, timeout=PATIENCE_S)


@contextmanager
def running_nodes(system: str) -> Iterator[str]:
    """Yield the comma-separated addresses of three nodes, which exit when their standard input is closed."""
    members = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
    with ExitStack() as stack:
        nodes = []
        for address in members.split(","):
            command = [sys.executable, "-m", __name__, system, address, members]
            process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            nodes.append(stack.enter_context(process))
        assert all(node.stdout and node.stdout.readline() for node in nodes), "a node has exited"
        yield members


if __name__ == "__main__":
    running = Node(*sys.argv[1:])
    os.write(1, b"ready\n")
    sys.stdin.read()
    os._exit(0)
