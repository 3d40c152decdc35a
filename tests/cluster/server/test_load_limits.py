"""Memory and time limits that apply when clients send bursts of requests, or when the log is not committing."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import BATCH_MAX_OPS
from tenure.cluster.protocol.status import NodeStatus
from tenure.cluster.server.waiting.wait_queues import QueuedAcquire
from tests.cluster.server.support import RawClient, acquire, hold_back, run_on_node, turns


async def until(done: Callable[[], bool]) -> None:
    for _ in range(10_000):
        if done():
            return
        await asyncio.sleep(0)
    raise AssertionError("the condition was never met")


async def commit_until(commit: Callable[[], None], done: Callable[[], bool]) -> None:
    """Commit repeatedly, because a burst that outlasts the server's time slice is split into several batches."""

    def commit_and_check() -> bool:
        commit()
        return done()

    await until(commit_and_check)


@pytest.mark.shows("G5")
def test_large_state_reads_do_not_starve_other_clients() -> None:
    async def scenario(node: LocalNode) -> None:
        greedy, other = [await RawClient().open(node, who * 16) for who in (b"G", b"O")]
        greedy.send(*[acquire(b"h%015d" % number, max_leaders=300, metadata=bytes(4000)) for number in range(300)])
        await turns()
        numbers = greedy.send(*[[int(Op.STATE), b"job", True]] * 100)
        assert (await other.ask(acquire(b"o" * 16, name=b"other")))[0] == Status.OK
        assert sum(number in greedy.answers for number in numbers) < 20, (
            "the other client must not wait for all state requests"
        )
        await until(lambda: bool(greedy.ended) or all(number in greedy.answers for number in numbers))
        assert not greedy.ended, "too many replies in one iteration overflowed the output buffer"
        assert {len(greedy.answers[number][2]) for number in numbers} == {300}

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_clients_share_one_time_slice_round_robin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Handle one request per event loop iteration, even on a fast machine.
    monkeypatch.setattr("tenure.cluster.server.connections.SLICE_S", 0.0)

    async def scenario(node: LocalNode) -> None:
        asked = 0
        status = node.server.status

        def counted() -> NodeStatus:
            nonlocal asked
            asked += 1
            return status()

        monkeypatch.setattr(node.server, "status", counted)
        crowd = [await RawClient().open(node, b"c%015d" % number) for number in range(30)]
        for raw in crowd:
            raw.send(*[[int(Op.STATUS)]] * 3)
        while asked < 90:
            before = asked
            await asyncio.sleep(0)
            assert asked - before <= 2
            reply_counts = [len(raw.answers) for raw in crowd]
            assert max(reply_counts) - min(reply_counts) <= 2, "no client may be starved by another"
        await until(lambda: all(len(raw.answers) == 3 for raw in crowd))

    run_on_node(scenario)


@pytest.mark.parametrize("ask", ["wait", "state"])
@pytest.mark.shows("G5")
def test_requests_queued_for_log_are_bounded(monkeypatch: pytest.MonkeyPatch, ask: str) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.REQUESTS_QUEUED_MAX", 50)

    async def scenario(node: LocalNode) -> None:
        greedy = await RawClient().open(node, b"G" * 16)
        assert (await greedy.ask(acquire(b"g" * 16)))[0] == Status.OK
        commit = hold_back(node, monkeypatch)
        operation = [int(Op.STATE), b"job", True] if ask == "state" else [int(Op.WAIT), 1000, acquire(b"g" * 16)]
        numbers = greedy.send(*[operation] * 300)
        await until(lambda: any(number in greedy.answers for number in numbers))
        refused = [greedy.answers[number] for number in numbers if number in greedy.answers]
        assert refused == [[int(Status.OVERLOADED), "REQUESTS_QUEUED_MAX"]] * len(refused)
        while not all(number in greedy.answers for number in numbers):
            assert node.server.batcher.queue.queued <= 100
            commit()
            await turns()
        assert {greedy.answers[number][0] for number in numbers} == {Status.OK, Status.OVERLOADED}

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_deferred_rejections_are_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.waiting.wait_handler.REFUSALS_QUEUED_MAX_BYTES", 100_000)

    async def scenario(node: LocalNode) -> None:
        holder, crowd = await RawClient().open(node, b"h" * 16), await RawClient().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        commit = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number, metadata=bytes(4000)) for number in range(30)])
        await until(lambda: numbers[-1] in crowd.answers)
        await commit_until(commit, lambda: all(number in crowd.answers for number in numbers))
        refused = [crowd.answers[number] for number in numbers if crowd.answers[number][0] != Status.HELD]
        assert refused == [[int(Status.OVERLOADED), "REFUSALS_QUEUED_MAX_BYTES"]] * len(refused)
        assert 0 < len(refused) < 30
        assert node.server.waits._undecided_bytes == 0

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_deferred_rejections_are_sent_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    # Handle one request per event loop iteration, even on a fast machine.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def scenario(node: LocalNode) -> None:
        holder, crowd = await RawClient().open(node, b"h" * 16), await RawClient().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        commit = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number) for number in range(100)])
        await until(lambda: len(node.server.batcher._waiting_callbacks) == 100)
        await turns()
        reply_counts = [0]
        commit()
        for _ in range(1000):
            await asyncio.sleep(0)
            reply_counts.append(sum(number in crowd.answers for number in numbers))
        assert max(now - before for before, now in itertools.pairwise(reply_counts)) <= 2
        assert reply_counts[-1] == 100
        assert {crowd.answers[number][0] for number in numbers} == {Status.HELD}

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_deferred_rejections_get_reply_on_stepdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def scenario(node: LocalNode) -> None:
        holder, crowd = await RawClient().open(node, b"h" * 16), await RawClient().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        commit = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number) for number in range(50)])
        await until(lambda: len(node.server.batcher._waiting_callbacks) == 50)
        await turns()
        commit()
        node.server.role_changed(False, 9, None)
        await until(lambda: all(number in crowd.answers for number in numbers))
        assert {crowd.answers[number][0] for number in numbers} == {Status.HELD, Status.NOT_LEADER}

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_cost_of_queued_acquire_all_requests_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rejecting a request for 64 full leader groups takes 2 ms, and 3,000 such requests would fit in one batch."""
    monkeypatch.setattr("tenure.cluster.server.requests.SET_LOOKUPS_QUEUED_MAX", 100)

    async def scenario(node: LocalNode) -> None:
        greedy = await RawClient().open(node, b"G" * 16)
        for number in range(40):
            assert (await greedy.ask(acquire(b"h%015d" % number, max_leaders=40)))[0] == Status.OK
        commit = hold_back(node, monkeypatch)
        many = [
            [int(Op.ACQUIRE_ALL), b"s%015d" % number, [b"job", b"x"], 60_000, 40, 0, 0, b"t", b""]
            for number in range(5)
        ]
        numbers = greedy.send(*many)
        await until(lambda: numbers[-1] in greedy.answers)
        assert [number in greedy.answers for number in numbers] == [False, False, True, True, True]
        assert greedy.answers[numbers[-1]] == [int(Status.OVERLOADED), "SET_LOOKUPS_QUEUED_MAX"]
        await commit_until(commit, lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:2]] == [Status.HELD] * 2
        asked = greedy.send(many[0])[0]
        await turns()
        assert asked not in greedy.answers, "the request is queued instead of rejected"
        commit()
        await until(lambda: asked in greedy.answers)

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_slow_batch_reduces_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Operations vary in cost: checking a thousand holders takes a hundred times longer than checking one."""

    class Slow:
        """A table in which every operation takes ``cost_s``."""

        cost_s, now = 1e-4, 0.0

        def __init__(self, table: Any) -> None:
            self._table = table
            self.sizes: list[int] = []

        def __getattr__(self, name: str) -> Any:
            return getattr(self._table, name)

        def apply(self, batch: bytes) -> Any:
            self.sizes.append(int.from_bytes(batch[4:8], "little"))
            Slow.now += self.sizes[-1] * self.cost_s
            return self._table.apply(batch)

    async def scenario(node: LocalNode) -> None:
        table = Slow(node.server.table)
        monkeypatch.setattr(node.server, "table", table)
        raw = await RawClient().open(node, b"T" * 16)
        check = [int(Op.CHECK), b"c" * 16, b"job", 1]

        async def ask_many() -> list[int]:
            table.sizes.clear()
            numbers = raw.send(*[check] * 2 * BATCH_MAX_OPS)
            await until(lambda: numbers[-1] in raw.answers)
            return table.sizes

        first, *others = await ask_many()
        assert first == BATCH_MAX_OPS
        assert max(others) * table.cost_s < 0.1
        for _ in range(10):
            await raw.ask(check)
        assert max(await ask_many()) * table.cost_s < 0.1, "small fast batches must not restore the batch size"
        table.cost_s = 1e-7
        await ask_many()
        assert max(await ask_many()) == BATCH_MAX_OPS, "the batch size is restored once operations are fast again"

    run_on_node(scenario, busy_s=lambda: Slow.now)


@pytest.mark.shows("G5")
def test_total_number_of_sessions_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sessions that expire together are removed in one batch on every node, which took 0.75 s for a million."""
    monkeypatch.setattr("tenure.cluster.server.requests.SESSIONS_SERVED_MAX", 50)

    async def scenario(node: LocalNode) -> None:
        greedy, other = [await RawClient().open(node, who * 16) for who in (b"G", b"O")]
        opened = [int(Op.SESSION_OPEN), 60_000, b"test:1"]
        commit = hold_back(node, monkeypatch)
        numbers = greedy.send(*[opened] * 60)
        await until(lambda: numbers[-1] in greedy.answers)
        refusal = [int(Status.OVERLOADED), "SESSIONS_SERVED_MAX"]
        assert [greedy.answers.get(number) for number in numbers] == [None] * 50 + [refusal] * 10
        await commit_until(commit, lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:50]] == [Status.OK] * 50
        assert await other.ask(opened) == refusal
        # Existing sessions can still be renewed.
        renewed = greedy.send([int(Op.SESSION_RENEW), greedy.answers[numbers[0]][1]])[0]
        await turns()
        commit()
        await until(lambda: renewed in greedy.answers)
        assert greedy.answers[renewed][0] == Status.OK

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_sessions_per_connection_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise one client could open all sessions, and no other client would get an auto-extended lease."""
    monkeypatch.setattr("tenure.cluster.server.requests.SESSIONS_PER_CONNECTION_MAX", 20)

    async def scenario(node: LocalNode) -> None:
        greedy, other = [await RawClient().open(node, who * 16) for who in (b"G", b"O")]
        brief, long = ([int(Op.SESSION_OPEN), lease_ms, b"test:1"] for lease_ms in (30_000, 600_000))
        refusal = [int(Status.OVERLOADED), "SESSIONS_PER_CONNECTION_MAX"]
        with monkeypatch.context() as held:
            commit = hold_back(node, held)
            numbers = greedy.send(*[brief] * 5, *[long] * 20)
            await until(lambda: numbers[-1] in greedy.answers)
            assert [greedy.answers.get(number) for number in numbers] == [None] * 20 + [refusal] * 5
            await commit_until(commit, lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:20]] == [Status.OK] * 20
        assert await greedy.ask(long) == refusal
        # Expired sessions do not count toward the limit.
        monkeypatch.setattr(node.server.cluster_clock, "_base_ms", 60_000)
        assert (await other.ask(long))[0] == Status.OK
        assert [(await greedy.ask(long))[0] for _ in range(6)] == [Status.OK] * 5 + [Status.OVERLOADED]

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_deferred_reads_are_answered_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    # Handle one request per event loop iteration, even on a fast machine.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def scenario(node: LocalNode) -> None:
        greedy = await RawClient().open(node, b"G" * 16)
        await turns()
        monkeypatch.setattr(node.log, "has_fresh_majority", lambda: False)
        commit = hold_back(node, monkeypatch)
        numbers = greedy.send(*[[int(Op.RECORD_GET), b"job"]] * 50)
        await until(lambda: node.server.batcher.queue.queued + len(node.server.batcher._tickets) >= 50)
        await turns()
        reply_counts = [0]
        for _ in range(1000):
            commit()
            await asyncio.sleep(0)
            reply_counts.append(sum(number in greedy.answers for number in numbers))
        assert reply_counts[-1] == 50
        assert max(now - before for before, now in itertools.pairwise(reply_counts)) <= 2

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_extension_does_not_recheck_waiters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every extension would recheck all the names of a waiting ACQUIRE_ALL request."""

    async def scenario(node: LocalNode) -> None:
        holder, other = await RawClient().open(node, b"h" * 16), await RawClient().open(node, b"o" * 16)
        names = [b"n%d" % number for number in range(5)]
        tokens = [(await holder.ask(acquire(b"h%015d" % at, name=name)))[1] for at, name in enumerate(names)]
        waiting = other.send(
            [int(Op.WAIT), 60_000, [int(Op.ACQUIRE_ALL), b"w" * 16, names, 60_000, 1, 0, 0, b"t", b""]]
        )
        await turns()
        checked: list[bytes] = []
        handler = node.server.waits
        original = handler.free_in_s

        def asked(waiter: QueuedAcquire, name: bytes) -> float:
            checked.append(name)
            return original(waiter, name)

        monkeypatch.setattr(handler, "free_in_s", asked)
        for at, name in enumerate(names):
            assert (await holder.ask([int(Op.EXTEND), b"h%015d" % at, name, tokens[at], 120_000]))[0] == Status.OK
        await turns()
        assert not checked
        for at, name in enumerate(names):
            assert (await holder.ask([int(Op.RELEASE), b"h%015d" % at, name, tokens[at], 0]))[0] == Status.OK
        await until(lambda: waiting[0] in other.answers)
        assert other.answers[waiting[0]][0] == Status.OK

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_revoking_leader_group_sends_one_broadcast(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        greedy = await RawClient().open(node, b"G" * 16)
        for number in range(20):
            assert (await greedy.ask(acquire(b"h%015d" % number, max_leaders=20)))[0] == Status.OK
        broadcast: list[bytes] = []
        original = node.server.connections.broadcast

        def record_broadcast(data: bytes) -> None:
            broadcast.append(data)
            original(data)

        monkeypatch.setattr(node.server.connections, "broadcast", record_broadcast)
        greedy.connection.hello = dataclasses.replace(greedy.connection.hello, role="admin")
        for session in node.server.connections._by_number.values():
            session.connection.hello = dataclasses.replace(session.connection.hello, role="admin")
        assert (await greedy.ask([int(Op.REVOKE), b"job", None, False]))[0] == Status.OK
        await turns()
        assert len(broadcast) == 1
        assert broadcast[0].count(b"job") == 20

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_requests_from_closed_connection_free_queue_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.REQUESTS_QUEUED_MAX", 50)

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        crowd, other = await RawClient().open(node, b"C" * 16), await RawClient().open(node, b"O" * 16)
        crowd.send([int(Op.CHECK), b"c" * 16, b"job", 1])
        await turns()
        crowd.send(*[acquire(b"c%015d" % number, name=b"job/%d" % number) for number in range(50)])
        await turns()
        crowd.connection.close("it has had enough")
        await turns()
        commit()
        await turns()
        (number,) = other.send(acquire(b"o" * 16))
        await turns()
        commit()
        await until(lambda: number in other.answers)
        assert other.answers[number][0] == Status.OK

    run_on_node(scenario)
