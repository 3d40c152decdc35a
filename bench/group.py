"""Start real node processes and an echo server for a benchmark, and stop them afterwards.

``python -m bench.group`` starts a Raft group, prints the Raft leader's address, and runs until its standard input is
closed.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.protocol.codec import frame
from tenure.runtime.address import Address
from tests.support import eventually
from tests.support.nodes import NodeGroup

ROOT = Path(__file__).resolve().parent.parent
READY_WITHIN_S = 30.0


def greet(connection: socket.socket) -> Welcome | None:
    """Perform the client handshake and return the node's welcome message."""
    handshake = DialerHandshake(Hello("client", "bench", os.urandom(16)), [], os.urandom(NONCE_BYTES))
    connection.sendall(frame(handshake.start()))
    while not handshake.done:
        answer = handshake.receive(read_frame(connection))
        if answer is not None:
            connection.sendall(frame(answer))
    return handshake.welcome


def probe(address: Address, timeout_s: float = 2.0) -> Welcome | None:
    """Return the welcome message of the node at this address, or None if it is unreachable."""
    try:
        with socket.create_connection((address.host, address.port), timeout_s) as connection:
            return greet(connection)
    except OSError:
        return None


def read_frame(connection: socket.socket) -> bytes:
    size = int.from_bytes(_read(connection, 4), "big")
    return _read(connection, size)


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        piece = connection.recv(size - len(data))
        if not piece:
            raise ConnectionResetError("the node closed the connection")
        data += piece
    return data


class BenchGroup:
    """A running Raft group."""

    def __init__(self, group: NodeGroup) -> None:
        self._group = group
        self._leader = ""

    @property
    def pids(self) -> dict[str, int]:
        return {node.address: node.pid for node in self._group.nodes}

    @property
    def endpoints(self) -> str:
        return self._group.endpoints

    def logs(self) -> str:
        """Return the tail of each node's log."""
        return self._group.logs()

    def log(self, address: str) -> str:
        """Return the complete log of one node."""
        return self._group.node(address).log()

    def leader(self) -> str:
        """Wait until a Raft leader serves requests, and return its address."""
        try:
            eventually(self._find, READY_WITHIN_S, "a Raft leader serves requests")
        except AssertionError as error:
            raise RuntimeError(f"{error}\n{self._group.logs()}") from None
        return self._leader

    def _find(self) -> bool:
        for node in self._group.nodes:
            welcome = probe(Address.parse(node.address)) if node.alive else None
            if welcome is not None and welcome.epoch:
                self._leader = node.address
                return True
        return False


def environ_for(checkout: Path | None) -> dict[str, str]:
    """Return the extra variables that make a process import tenure from another checkout."""
    return {"PYTHONPATH": str(checkout / "src")} if checkout else {}


@contextmanager
def running_group(size: int = 3, durability: str = "process", checkout: Path | None = None) -> Iterator[BenchGroup]:
    """Run a Raft group on free loopback ports, with its data in a temporary directory.

    With ``checkout``, the nodes run the version of tenure that is built there.
    """
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-bench-"))
        group = NodeGroup(Path(directory), size, ("--durability", durability, "--log-level", "info"))
        stack.callback(group.close)
        for node in group.nodes:
            node.environ = environ_for(checkout)
            node.start()
        running = BenchGroup(group)
        running.leader()
        yield running


@contextmanager
def running_echo() -> Iterator[tuple[str, str]]:
    """Run an echo server process, and yield its address and the module name of its event loop."""
    process = subprocess.Popen(
        [sys.executable, "-m", "bench.echo"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    )
    try:
        assert process.stdout is not None
        address, loop = process.stdout.readline().split()
        yield address, loop
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()


def main() -> None:
    with running_group() as group:
        sys.stdout.write(f"{group.leader()}\n")
        for address, pid in group.pids.items():
            sys.stdout.write(f"{address} pid={pid}\n")
        sys.stdout.flush()
        sys.stdin.read()


if __name__ == "__main__":
    main()
