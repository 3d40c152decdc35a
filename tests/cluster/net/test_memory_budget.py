"""Checks that a node over its memory budget closes the largest consumers and keeps serving the others (G5)."""

from __future__ import annotations

import logging
import random
from typing import Any

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.memory_budget import SMALL_BYTES, MemoryBudget
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection
from tenure.runtime.address import Address
from tests.cluster.net.support import SECRET, Raw, client, is_served, mesh, run, until

MIB = 1 << 20


class BufferOwner:
    def __init__(self, size: int = 0) -> None:
        self.size = size
        self.reasons: list[str] = []

    def held(self) -> int:
        return self.size

    def shed(self, reason: str) -> None:
        self.reasons.append(reason)
        self.size = 0


def test_largest_buffers_are_closed_until_quarter_is_free() -> None:
    budget = MemoryBudget(1_000_000, "answers")
    holders = [BufferOwner(size) for size in (400_000, 100_000, 300_000, 150_000)]
    for holder in holders:
        budget.note(holder, holder.size)
    assert not any(holder.reasons for holder in holders)
    last = BufferOwner(50_001)
    budget.note(last, last.size)
    assert [len(holder.reasons) for holder in holders] == [1, 0, 0, 0]
    assert "1000001 bytes for answers, more than the limit of 1000000" in holders[0].reasons[0]
    assert budget._total == 600_001


def test_drained_buffer_is_not_closed() -> None:
    budget = MemoryBudget(1_000_000, "answers")
    fast, slow = BufferOwner(900_000), BufferOwner(200_000)
    budget.note(fast, fast.size)
    fast.size = 0
    budget.note(slow, slow.size)
    assert not fast.reasons
    assert not slow.reasons
    assert budget._total == 200_000
    assert len(budget._notes) == 1


def test_total_matches_recorded_sizes() -> None:
    rng = random.Random(7)
    budget, holders = MemoryBudget(15_000_000, "answers"), [BufferOwner() for _ in range(100)]
    for _ in range(5_000):
        holder = rng.choice(holders)
        holder.size = rng.choice((0, 1, SMALL_BYTES, SMALL_BYTES + 1, rng.randrange(2 * MIB)))
        if rng.random() < 0.1:
            holder.size = 0
            budget.forget(holder)
        else:
            budget.note(holder, holder.size)
        assert budget._total == sum(holder.size for holder in holders if holder.size > SMALL_BYTES)
        assert budget._total <= 15_000_000
    for holder in holders:
        budget.forget(holder)
    assert budget._total == len(budget._notes) == 0
    assert any(holder.reasons for holder in holders)


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
@pytest.mark.shows("G5")
def test_slow_readers_are_closed_when_total_exceeds_budget(
    plain: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each client stays below the per-client limit. Clients with small buffers, or that do read, are unaffected."""
    monkeypatch.setattr("tenure.cluster.net.node_network.CLIENTS_OUTPUT_MAX_BYTES", 16 * MIB)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        non_reading = [Raw(node.address) for _ in range(8)]
        for number, raw in enumerate(non_reading):
            await raw.shake(client(f"deaf:{number}"))
        await until(lambda: len(node.clients) == 8, "the connections are accepted")
        reader: list[bytes] = []
        connection, _ = await open_client(env, Address.parse(node.address), client(), [SECRET], 8.0)
        connection.on_data = reader.append
        sent: dict[Connection, int] = dict.fromkeys(node.clients[:8], 0)
        for _ in range(10):
            for number, server_end in enumerate(list(sent)):
                if server_end.reason is None:
                    server_end.write(bytes(MIB // (1 if number < 4 else 16)))
            assert node.net._output._total <= 16 * MIB
        await until(lambda: len(node.ends) >= 2, "some connections are closed")
        assert all("bytes for unread replies" in end for end in node.ends)
        heavy, light = node.clients[:4], node.clients[4:8]
        assert any(end.reason for end in heavy)
        assert not any(end.reason for end in light)
        connection.write(b"still here")
        await until(lambda: reader == [b"still here"], "the reading client is served")
        for raw in non_reading:
            raw.close()
        connection.close()
        await until(lambda: len(node.ends) == 9, "all connections are closed")
        assert node.net._output._total == 0
        assert await is_served(env, node)
        await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work, plain=plain)
    assert "net.memory_exceeded what=unread replies" in caplog.text


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
@pytest.mark.shows("G5")
def test_closed_connection_counts_until_buffer_is_flushed(plain: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client could fill the node's memory with unread replies by reconnecting after each close."""
    monkeypatch.setattr("tenure.cluster.net.node_network.CLIENTS_OUTPUT_MAX_BYTES", 16 * MIB)
    # Keep the closed connections lingering until the last one has connected, even on a slow machine.
    monkeypatch.setattr("tenure.cluster.net.stream.LINGER_S", 60.0)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        non_reading = []
        for number in range(1, 7):
            non_reading.append(Raw(node.address))
            await non_reading[-1].shake(client(f"deaf:{number}"))
            await until(lambda number=number: len(node.clients) == number, "the client is accepted")  # type: ignore[misc]
            node.clients[-1].write(bytes(12 * MIB))
            node.clients[-1].close("protocol error")
            await until(lambda number=number: len(node.ends) == number, "the connection is closed")  # type: ignore[misc]
            sockets: list[Any] = list(node.net._open_sockets._transports)
            assert sum(transport.get_write_buffer_size() for transport in sockets) <= 16 * MIB
        assert node.net._output._total > 0
        for raw in non_reading:
            raw.close()
        await until(lambda: not node.net._open_sockets, "all connections are closed")
        assert node.net._output._total == 0
        await node.stop()

    run(work, plain=plain)
