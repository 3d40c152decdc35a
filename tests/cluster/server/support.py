"""Runs a node in the test process, with clients that send it single requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Hello
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.server.server import Server
from tenure.core.limits import RECORD_VALUE_MAX_BYTES
from tests.simulation.virtual.loop import VirtualLoop

NAME = b"job"
BIG = b"v" * RECORD_VALUE_MAX_BYTES


class Client:
    """A connection to the node that records the replies it receives."""

    def __init__(self, node: LocalNode, client_id: bytes, role: str = "client") -> None:
        self._node = node
        self._hello = Hello(role, "test:1", client_id)
        self._tail = b""
        self._rid = 0
        self._epoch = 0
        self.replies: dict[int, list[Any]] = {}
        self.heard: dict[int, list[int]] = {}

    async def open(self) -> Client:
        self._connection, welcome = await self._node.open_client(self._hello)
        self._epoch = welcome.epoch
        self._connection.on_data = self._read
        self._connection.on_closed = lambda reason: None
        return self

    def wait(self, acq_id: bytes, wait_ms: int = 60_000) -> int:
        """Send a request that waits for the lease, and return its request id."""
        return self.ask([int(Op.WAIT), wait_ms, acquisition(acq_id)])

    def acquire(self, acq_id: bytes) -> int:
        return self.ask(acquisition(acq_id))

    def close(self) -> None:
        self._connection.close("closed by the test")

    def ask(self, operation: list[Any]) -> int:
        self._rid += 1
        self._connection.write(frame(pack([self._rid, self._epoch, operation])))
        return self._rid

    async def answer(self, rid: int) -> list[Any]:
        for _ in range(1000):
            if rid in self.replies:
                return self.replies[rid]
            await asyncio.sleep(0)
        raise AssertionError(f"no answer to {rid}: {self.replies}")

    def _read(self, data: bytes) -> None:
        self._tail += data
        while len(self._tail) >= 4:
            size = int.from_bytes(self._tail[:4], "big")
            if len(self._tail) < 4 + size:
                return
            message = unpack(self._tail[4 : 4 + size])
            self._tail = self._tail[4 + size :]
            if message[0]:
                self.replies[message[0]] = message[1]
                self.heard[message[0]] = message[2:]


def acquisition(acq_id: bytes, name: bytes = NAME) -> list[Any]:
    return [int(Op.ACQUIRE), acq_id, name, 60_000, 1, 0, 0, b"test:1", b""]


def run_on_node(
    scenario: Callable[[LocalNode], Coroutine[Any, Any, None]], busy_s: Callable[[], float] = lambda: 0.0
) -> None:
    """Run the scenario in virtual time, which passes while it sleeps. ``busy_s`` adds the time spent computing."""
    loop = VirtualLoop()

    async def main() -> None:
        env = RealEnv(loop)
        env.clock = lambda: 1000.0 + loop.time() + busy_s()
        node = LocalNode(env)
        try:
            await turns()
            assert node.server.batcher.serving
            await scenario(node)
        finally:
            node.close()
            env.close()

    try:
        loop.run_until_complete(main())
    finally:
        loop.close()


def hold_back(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Hold back all proposals, and return a function that commits the pending ones."""
    pending: list[tuple[int, bytes]] = []

    def propose(command: bytes) -> int:
        node.log._index += 1
        pending.append((node.log._index, command))
        return node.log._index

    def commit() -> None:
        taken, pending[:] = pending[:], []
        for index, command in taken:
            node.server.apply(index, node.log.term, command)

    monkeypatch.setattr(node.log, "propose", propose)
    return commit


async def turns() -> None:
    """Run the event loop for enough iterations to process the pending callbacks."""
    for _ in range(20):
        await asyncio.sleep(0)


class RawClient:
    """A raw client connection that can send arbitrary operations, including many in one write."""

    def __init__(self) -> None:
        self.connection: Connection
        self.answers: dict[int, list[Any]] = {}
        self.ended = ""
        self._rid = 0
        self._tail = b""

    async def open(self, node: LocalNode, client: bytes, role: str = "client") -> RawClient:
        self.connection, welcome = await node.open_client(Hello(role, "test:1", client))
        self._epoch = welcome.epoch
        self.connection.on_data = self._read
        self.connection.on_closed = self._closed
        return self

    def send(self, *operations: list[Any]) -> list[int]:
        """Send the operations in a single write, and return their request ids."""
        first = self._rid + 1
        self._rid += len(operations)
        numbers = list(range(first, self._rid + 1))
        frames = [frame(pack([rid, self._epoch, each])) for rid, each in zip(numbers, operations, strict=True)]
        self.connection.write(b"".join(frames))
        return numbers

    async def ask(self, operation: list[Any]) -> list[Any]:
        (rid,) = self.send(operation)
        for _ in range(5000):
            if rid in self.answers or self.ended:
                break
            await asyncio.sleep(0)
        assert rid in self.answers, f"no answer to {operation}; the connection: {self.ended or 'open'}"
        return self.answers[rid]

    def _closed(self, reason: str) -> None:
        self.ended = reason

    def _read(self, data: bytes) -> None:
        self._tail += data
        start = 0
        while len(self._tail) - start >= 4:
            stop = start + 4 + int.from_bytes(self._tail[start : start + 4], "big")
            if stop > len(self._tail):
                break
            message = unpack(self._tail[start + 4 : stop])
            start = stop
            if message[0]:
                self.answers[message[0]] = message[1]
        self._tail = self._tail[start:]


def acquire(acq_id: bytes, *, max_leaders: int = 1, metadata: bytes = b"", name: bytes = b"job") -> list[Any]:
    return [int(Op.ACQUIRE), acq_id, name, 60_000, max_leaders, 0, 0, b"test:1", metadata]


def restore(server: Server, state: bytes) -> None:
    loader = server.loader(len(state))
    loader.feed(state)
    server.restore(loader)


def committed(node: LocalNode) -> int:
    index: int = node.log.status().commit_index
    return index
