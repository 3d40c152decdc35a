"""Node processes that tests can start, stop, kill and freeze. They never outlive the test process."""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tenure
from tenure._connect import open_client
from tenure.cli.child_process import COMMAND_LINE, ChildProcess

_running: weakref.WeakSet[NodeProcess] = weakref.WeakSet()


class NodeProcess(ChildProcess):
    """One ``tenure node`` process.

    Attributes:
        address: the address that the node advertises to the others.
        listen: the address that it listens on, which defaults to ``address``.
        prefix: a command to run the node under, such as ``nsenter``.
        environ: extra environment variables for the node.
        log_path: the file that collects the node's output across restarts.
    """

    def __init__(
        self, address: str, peers: Sequence[str], directory: Path, options: Sequence[str] = (), listen: str = ""
    ) -> None:
        super().__init__(COMMAND_LINE, (), directory / f"{address.replace(':', '-')}.log")
        self.address = address
        self.listen = listen or address
        self.peers = tuple(peers)
        self.data_dir = directory / address.replace(":", "-")
        self.options = tuple(options)
        self.access: dict[str, Any] = {}

    def command(self) -> list[str]:
        others = [peer for peer in self.peers if peer != self.address]
        members = ["--peers", ",".join(others)] if others else ["--single"]
        advertise = ["--advertise", self.address] if self.listen != self.address else []
        return ["node", "--listen", self.listen, *advertise, *members, "--data-dir", str(self.data_dir), *self.options]

    def start(self) -> None:
        """Start the node. Raises AssertionError if it is already running."""
        assert not self.alive, f"node {self.address} is already running"
        self.arguments = self.command()
        super().start()
        _running.add(self)

    def restart(self) -> None:
        """Kill the process if it is running, and start it again with the same data directory."""
        self.kill()
        self.start()

    def status(self, timeout_s: float = 1.0) -> Any:
        """Return the node's ``ClusterStatus``, or None if it does not respond."""
        if not self.alive or self.paused:
            return None
        try:
            with open_client([self.address], timeout=timeout_s, **self.access) as coordinator:
                return coordinator.status()
        except (tenure.CoordinationError, OSError):
            return None


def _kill_all() -> None:
    # Kill the nodes explicitly, because a frozen process cannot notice that its parent has exited.
    for node in list(_running):
        node.kill()


atexit.register(_kill_all)
