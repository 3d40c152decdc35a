"""Limits in bytes and time for clients that send many requests at once, or while the log does not commit."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import pytest

from tenure.cluster.embedded import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import BATCH_MAX_OPS
from tenure.cluster.server.wait_queues import QueuedAcquire
from tests.server.test_hostile_requests import Talker, acquire
from tests.server.test_retries import hold_back, on_a_node, turns

pytestmark = pytest.mark.fast


async def until(done: Callable[[], bool]) -> None:
    for _ in range(10_000):
        if done():
            return
        await asyncio.sleep(0)
    raise AssertionError("it does not come about")


@pytest.mark.shows("G5")
def test_states_of_a_name_with_many_holders_are_read_one_a_turn() -> None:
    async def story(node: LocalNode) -> None:
        greedy, other = [await Talker().open(node, who * 16) for who in (b"G", b"O")]
        greedy.send(*[acquire(b"h%015d" % number, max_leaders=300, metadata=bytes(4000)) for number in range(300)])
        await turns()
        numbers = greedy.send(*[[int(Op.STATE), b"job", True]] * 100)
        assert (await other.ask(acquire(b"o" * 16, name=b"other")))[0] == Status.OK
        assert sum(number in greedy.answers for number in numbers) < 20, "served before all the states"
        await until(lambda: bool(greedy.ended) or all(number in greedy.answers for number in numbers))
        assert not greedy.ended, "so many in one turn that they filled its output"
        assert {len(greedy.answers[number][2]) for number in numbers} == {300}

    on_a_node(story)


@pytest.mark.shows("G5")
def test_all_clients_together_have_one_slice_of_a_turn_and_are_served_round_robin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # One request a turn, however fast the machine is.
    monkeypatch.setattr("tenure.cluster.server.connections.SLICE_S", 0.0)

    async def story(node: LocalNode) -> None:
        asked = 0
        status = node.server.status

        def counted() -> dict[str, Any]:
            nonlocal asked
            asked += 1
            return status()

        monkeypatch.setattr(node.server, "status", counted)
        crowd = [await Talker().open(node, b"c%015d" % number) for number in range(30)]
        for talker in crowd:
            talker.send(*[[int(Op.STATUS)]] * 3)
        while asked < 90:
            before = asked
            await asyncio.sleep(0)
            assert asked - before <= 2
            told = [len(talker.answers) for talker in crowd]
            assert max(told) - min(told) <= 2, "nobody waits while another is served again and again"
        await until(lambda: all(len(talker.answers) == 3 for talker in crowd))

    on_a_node(story)


@pytest.mark.parametrize("ask", ["wait", "state"])
@pytest.mark.shows("G5")
def test_what_waits_for_the_log_is_bounded(monkeypatch: pytest.MonkeyPatch, ask: str) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.REQUESTS_QUEUED_MAX", 50)

    async def story(node: LocalNode) -> None:
        greedy = await Talker().open(node, b"G" * 16)
        assert (await greedy.ask(acquire(b"g" * 16)))[0] == Status.OK
        go_on = hold_back(node, monkeypatch)
        operation = [int(Op.STATE), b"job", True] if ask == "state" else [int(Op.WAIT), 1000, acquire(b"g" * 16)]
        numbers = greedy.send(*[operation] * 300)
        await until(lambda: any(number in greedy.answers for number in numbers))
        refused = [greedy.answers[number] for number in numbers if number in greedy.answers]
        assert refused == [[int(Status.OVERLOADED), "REQUESTS_QUEUED_MAX"]] * len(refused)
        while not all(number in greedy.answers for number in numbers):
            assert node.server.batcher.queue.queued <= 100
            go_on()
            await turns()
        assert {greedy.answers[number][0] for number in numbers} == {Status.OK, Status.OVERLOADED}

    on_a_node(story)


@pytest.mark.shows("G5")
def test_who_will_be_refused_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.wait_handler.REFUSALS_QUEUED_MAX_BYTES", 100_000)

    async def story(node: LocalNode) -> None:
        holder, crowd = await Talker().open(node, b"h" * 16), await Talker().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        go_on = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number, metadata=bytes(4000)) for number in range(30)])
        await until(lambda: numbers[-1] in crowd.answers)
        go_on()
        await until(lambda: all(number in crowd.answers for number in numbers))
        refused = [crowd.answers[number] for number in numbers if crowd.answers[number][0] != Status.HELD]
        assert refused == [[int(Status.OVERLOADED), "REFUSALS_QUEUED_MAX_BYTES"]] * len(refused)
        assert 0 < len(refused) < 30
        assert node.server.waits._undecided_bytes == 0

    on_a_node(story)


@pytest.mark.shows("G5")
def test_refusals_that_come_due_together_are_worked_off_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    # One in a turn, however fast the machine is.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def story(node: LocalNode) -> None:
        holder, crowd = await Talker().open(node, b"h" * 16), await Talker().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        go_on = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number) for number in range(100)])
        await until(lambda: len(node.server.batcher._waiting_callbacks) == 100)
        await turns()
        told = [0]
        go_on()
        for _ in range(1000):
            await asyncio.sleep(0)
            told.append(sum(number in crowd.answers for number in numbers))
        assert max(now - before for before, now in itertools.pairwise(told)) <= 2
        assert told[-1] == 100
        assert {crowd.answers[number][0] for number in numbers} == {Status.HELD}

    on_a_node(story)


@pytest.mark.shows("G5")
def test_who_was_to_be_refused_is_told_when_the_reign_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def story(node: LocalNode) -> None:
        holder, crowd = await Talker().open(node, b"h" * 16), await Talker().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        holder.send([int(Op.WAIT), 60_000, acquire(b"w" * 16)])
        await turns()
        go_on = hold_back(node, monkeypatch)
        holder.send(acquire(b"o" * 16, name=b"other"))
        numbers = crowd.send(*[acquire(b"c%015d" % number) for number in range(50)])
        await until(lambda: len(node.server.batcher._waiting_callbacks) == 50)
        await turns()
        go_on()
        node.server.role_changed(False, 9, None)
        await until(lambda: all(number in crowd.answers for number in numbers))
        assert {crowd.answers[number][0] for number in numbers} == {Status.HELD, Status.NOT_LEADER}

    on_a_node(story)


@pytest.mark.shows("G5")
def test_what_sets_of_names_make_all_nodes_look_at_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """To refuse 64 full groups takes two milliseconds, and three thousand such requests fit in a batch."""
    monkeypatch.setattr("tenure.cluster.server.requests.SET_LOOKS_QUEUED_MAX", 100)

    async def story(node: LocalNode) -> None:
        greedy = await Talker().open(node, b"G" * 16)
        for number in range(40):
            assert (await greedy.ask(acquire(b"h%015d" % number, max_leaders=40)))[0] == Status.OK
        go_on = hold_back(node, monkeypatch)
        many = [
            [int(Op.ACQUIRE_ALL), b"s%015d" % number, [b"job", b"x"], 60_000, 40, 0, 0, b"t", b""]
            for number in range(5)
        ]
        numbers = greedy.send(*many)
        await until(lambda: numbers[-1] in greedy.answers)
        assert [number in greedy.answers for number in numbers] == [False, False, True, True, True]
        assert greedy.answers[numbers[-1]] == [int(Status.OVERLOADED), "SET_LOOKS_QUEUED_MAX"]
        go_on()
        await until(lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:2]] == [Status.HELD] * 2
        asked = greedy.send(many[0])[0]
        await turns()
        assert asked not in greedy.answers, "there is room again"
        go_on()
        await until(lambda: asked in greedy.answers)

    on_a_node(story)


@pytest.mark.shows("G5")
def test_a_batch_that_took_long_is_followed_by_smaller_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """To check a thousand holders costs a hundred times more than to check one."""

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

    async def story(node: LocalNode) -> None:
        table = Slow(node.server.table)
        monkeypatch.setattr(node.server, "table", table)
        talker = await Talker().open(node, b"T" * 16)
        check = [int(Op.CHECK), b"c" * 16, b"job", 1]

        async def ask_many() -> list[int]:
            table.sizes.clear()
            numbers = talker.send(*[check] * 2 * BATCH_MAX_OPS)
            await until(lambda: numbers[-1] in talker.answers)
            return table.sizes

        first, *others = await ask_many()
        assert first == BATCH_MAX_OPS
        assert max(others) * table.cost_s < 0.1
        for _ in range(10):
            await talker.ask(check)
        assert max(await ask_many()) * table.cost_s < 0.1, "that a few operations are quick says nothing of thousands"
        table.cost_s = 1e-7
        await ask_many()
        assert max(await ask_many()) == BATCH_MAX_OPS, "quick again, they are whole again"

    monkeypatch.setattr("tenure.core.runtime.env.boot_clock", lambda: Slow.now)
    on_a_node(story)


@pytest.mark.shows("G5")
def test_sessions_that_could_end_together_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node removes them in one batch. A million took 0.75 s."""
    monkeypatch.setattr("tenure.cluster.server.requests.SESSIONS_SERVED_MAX", 50)

    async def story(node: LocalNode) -> None:
        greedy, other = [await Talker().open(node, who * 16) for who in (b"G", b"O")]
        opened = [int(Op.SESSION_OPEN), 60_000, b"test:1"]
        go_on = hold_back(node, monkeypatch)
        numbers = greedy.send(*[opened] * 60)
        await until(lambda: numbers[-1] in greedy.answers)
        refusal = [int(Status.OVERLOADED), "SESSIONS_SERVED_MAX"]
        assert [greedy.answers.get(number) for number in numbers] == [None] * 50 + [refusal] * 10
        go_on()
        await until(lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:50]] == [Status.OK] * 50
        assert await other.ask(opened) == refusal
        # Whoever has one keeps it.
        renewed = greedy.send([int(Op.SESSION_RENEW), greedy.answers[numbers[0]][1]])[0]
        await turns()
        go_on()
        await until(lambda: renewed in greedy.answers)
        assert greedy.answers[renewed][0] == Status.OK

    on_a_node(story)


@pytest.mark.shows("G5")
def test_one_connection_leaves_sessions_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise one client could open all sessions, and no other client would get an auto-extended lease."""
    monkeypatch.setattr("tenure.cluster.server.requests.SESSIONS_PER_CONNECTION_MAX", 20)

    async def story(node: LocalNode) -> None:
        greedy, other = [await Talker().open(node, who * 16) for who in (b"G", b"O")]
        brief, long = ([int(Op.SESSION_OPEN), lease_ms, b"test:1"] for lease_ms in (30_000, 600_000))
        refusal = [int(Status.OVERLOADED), "SESSIONS_PER_CONNECTION_MAX"]
        with monkeypatch.context() as held:
            go_on = hold_back(node, held)
            numbers = greedy.send(*[brief] * 5, *[long] * 20)
            await until(lambda: numbers[-1] in greedy.answers)
            assert [greedy.answers.get(number) for number in numbers] == [None] * 20 + [refusal] * 5
            go_on()
            await until(lambda: all(number in greedy.answers for number in numbers))
        assert [greedy.answers[number][0] for number in numbers[:20]] == [Status.OK] * 20
        assert await greedy.ask(long) == refusal
        # What is over does not count.
        monkeypatch.setattr(node.server.cluster_clock, "_base_ms", 60_000)
        assert (await other.ask(long))[0] == Status.OK
        assert [(await greedy.ask(long))[0] for _ in range(6)] == [Status.OK] * 5 + [Status.OVERLOADED]

    on_a_node(story)


@pytest.mark.shows("G5")
def test_views_of_candidates_that_waited_for_the_log_are_told_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    # One in a turn, however fast the machine is.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def story(node: LocalNode) -> None:
        greedy = await Talker().open(node, b"G" * 16)
        await turns()
        monkeypatch.setattr(node.log, "has_fresh_majority", lambda: False)
        go_on = hold_back(node, monkeypatch)
        numbers = greedy.send(*[[int(Op.CANDIDATES), b"job"]] * 50)
        await until(lambda: node.server.batcher.queue.queued + len(node.server.batcher._tickets) >= 50)
        await turns()
        told = [0]
        for _ in range(1000):
            go_on()
            await asyncio.sleep(0)
            told.append(sum(number in greedy.answers for number in numbers))
        assert told[-1] == 50
        assert max(now - before for before, now in itertools.pairwise(told)) <= 2

    on_a_node(story)


@pytest.mark.shows("G5")
def test_who_waits_is_not_looked_at_for_what_frees_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a waiting set would be checked with all its names for every extension."""

    async def story(node: LocalNode) -> None:
        holder, other = await Talker().open(node, b"h" * 16), await Talker().open(node, b"o" * 16)
        names = [b"n%d" % number for number in range(5)]
        tokens = [(await holder.ask(acquire(b"h%015d" % at, name=name)))[1] for at, name in enumerate(names)]
        waiting = other.send(
            [int(Op.WAIT), 60_000, [int(Op.ACQUIRE_ALL), b"w" * 16, names, 60_000, 1, 0, 0, b"t", b""]]
        )
        await turns()
        looked: list[bytes] = []
        desk = node.server.waits
        stock = desk.free_in_s

        def asked(waiter: QueuedAcquire, name: bytes) -> float:
            looked.append(name)
            return stock(waiter, name)

        monkeypatch.setattr(desk, "free_in_s", asked)
        for at, name in enumerate(names):
            assert (await holder.ask([int(Op.EXTEND), b"h%015d" % at, name, tokens[at], 120_000]))[0] == Status.OK
        await turns()
        assert not looked
        for at, name in enumerate(names):
            assert (await holder.ask([int(Op.RELEASE), b"h%015d" % at, name, tokens[at], 0]))[0] == Status.OK
        await until(lambda: waiting[0] in other.answers)
        assert other.answers[waiting[0]][0] == Status.OK

    on_a_node(story)


@pytest.mark.shows("G5")
def test_a_group_that_is_revoked_is_told_to_each_client_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(node: LocalNode) -> None:
        greedy = await Talker().open(node, b"G" * 16)
        for number in range(20):
            assert (await greedy.ask(acquire(b"h%015d" % number, max_leaders=20)))[0] == Status.OK
        broadcast: list[bytes] = []
        stock = node.server.connections.broadcast

        def told(data: bytes) -> None:
            broadcast.append(data)
            stock(data)

        monkeypatch.setattr(node.server.connections, "broadcast", told)
        greedy.connection.hello = dataclasses.replace(greedy.connection.hello, role="admin")
        for session in node.server.connections._by_number.values():
            session.connection.hello = dataclasses.replace(session.connection.hello, role="admin")
        assert (await greedy.ask([int(Op.REVOKE), b"job", None, False]))[0] == Status.OK
        await turns()
        assert len(broadcast) == 1
        assert broadcast[0].count(b"job") == 20

    on_a_node(story)


@pytest.mark.shows("G5")
def test_what_left_with_its_connections_keeps_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.batcher.REQUESTS_QUEUED_MAX", 50)

    async def story(node: LocalNode) -> None:
        go_on = hold_back(node, monkeypatch)
        crowd, other = await Talker().open(node, b"C" * 16), await Talker().open(node, b"O" * 16)
        crowd.send([int(Op.CHECK), b"c" * 16, b"job", 1])
        await turns()
        crowd.send(*[acquire(b"c%015d" % number, name=b"job/%d" % number) for number in range(50)])
        await turns()
        crowd.connection.close("it has had enough")
        await turns()
        go_on()
        await turns()
        (number,) = other.send(acquire(b"o" * 16))
        await turns()
        go_on()
        await until(lambda: number in other.answers)
        assert other.answers[number][0] == Status.OK

    on_a_node(story)
