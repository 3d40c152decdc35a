"""Runs a Raft group as real local processes, for tests."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from tenure.cli.child_process import free_ports
from tenure.runtime.errors import UsageError
from tenure.testing._eventually import eventually
from tenure.testing._node_process import NodeProcess

READY_WITHIN_S: Final = 20.0
FAST_OPTIONS: Final = ("--durability", "process", "--election-timeout", "0.3")

Group = TypeVar("Group", bound="NodeGroup")


class NodeGroup:
    """A Raft group of real node processes on free local ports.

    As a context manager, it starts the nodes, waits for a Raft leader, and kills the nodes on exit. The nodes also stop
    when your process exits.

    Args:
        directory: an existing directory for data and logs, such as ``tmp_path``.
        size: the number of nodes, at least 1.
        options: extra command-line arguments for each ``tenure node``. The default ones make tests faster: the nodes
            do not wait for the disk, and have an election timeout of 0.3 seconds.
        access: the ``secret`` and ``tls`` arguments that ``tenure.connect`` needs for this group.

    Raises:
        UsageError: an argument is invalid.
    """

    def __init__(
        self, directory: str | Path, size: int = 3, options: Sequence[str] = FAST_OPTIONS, **access: Any
    ) -> None:
        if type(size) is not int or size < 1:
            raise UsageError(f"size must be a positive integer, got {size!r}", "pass 1, 3 or 5")
        if isinstance(options, str):
            raise UsageError(
                "options must be a list of arguments, got a string", 'pass a list such as ["--election-timeout", "2"]'
            )
        if not Path(directory).is_dir():
            raise UsageError(f"directory {str(directory)!r} does not exist", "pass an existing one, such as tmp_path")
        addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
        self.nodes = [NodeProcess(address, addresses, Path(directory), options) for address in addresses]
        for node in self.nodes:
            node.access = access

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def node(self, address: str) -> NodeProcess:
        """Return the node with this address. Raises UsageError if there is none."""
        for node in self.nodes:
            if node.address == address:
                return node
        raise UsageError(f"no node of this group has the address {address!r}", f"use one of {self.endpoints}")

    def start(self) -> None:
        """Start any stopped nodes, resume any frozen ones, and wait until the group has a Raft leader."""
        for node in self.nodes:
            node.resume()
            if not node.alive:
                node.start()
        self.wait_ready()

    def wait_ready(self, within_s: float = READY_WITHIN_S) -> None:
        """Wait until there is a Raft leader with a quorum. On timeout, raise AssertionError with the nodes' logs."""
        try:
            eventually(lambda: self._leader_address() is not None, within_s, "a Raft leader with a majority")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.logs()}") from None

    def leader(self, within_s: float = READY_WITHIN_S) -> NodeProcess:
        """Wait until a running node is the Raft leader, and return its process."""
        self.wait_ready(within_s)
        address = self._leader_address()
        return self.leader(within_s) if address is None else self.node(address)

    def followers(self) -> list[NodeProcess]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader and node.alive]

    def _leader_address(self) -> str | None:
        for node in self.nodes:
            status = node.status()
            if status is not None and status.has_quorum and status.leader:
                leader = self.node(str(status.leader))
                if leader.alive and not leader.paused:
                    return leader.address
        return None

    def logs(self, last_lines: int = 40) -> str:
        """Return the last lines of every node's log."""
        parts = []
        for node in self.nodes:
            parts.append(f"--- {node.address} ({'running' if node.alive else 'stopped'})")
            parts.extend(node.log().splitlines()[-last_lines:])
        return "\n".join(parts)

    def close(self) -> None:
        for node in self.nodes:
            node.kill()

    def __enter__(self: Group) -> Group:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()
