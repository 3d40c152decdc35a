"""Reservations, waiting lists and the limits of index requests, with real clients and a node in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.local import LocalConnector, LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import POSITION_BYTES, RECORDS_MAX_BYTES, RECORDS_PAGE_MAX_BYTES
from tenure.cluster.server.waiting.waiting_lists import ANSWER_S
from tenure.core.backend import Write
from tenure.core.index import (
    NUMBER_MAX,
    RESERVATION_S,
    TAKE_MAX,
    WAITING_S,
    WANT_QUEUES_MAX,
    WANTS_MAX,
    Position,
    Taken,
    Want,
)
from tests.cluster.client.support import World, simulate
from tests.cluster.server.support import BIG, RawClient, committed, run_on_node

WANT = Want("list", (("q", NUMBER_MAX),), 0, 1)
MOMENT_S = 0.01


class Worker:
    def __init__(self, world: World, node: LocalNode) -> None:
        self.backend = RaftBackend(LocalConnector(node), env=world.env)
        self.woken: list[str] = []
        self.backend.subscribe(lambda name: self.woken.append(name) if name else None)

    async def put(self, key: str, value: bytes = b"", queue: str = "q") -> None:
        write = Write(key.encode(), value, None, None, position=Position(queue, 0, 0, "list"))
        await self.backend.run_async(self.backend.write_record(write, 5.0))

    async def take(self, *wants: Want) -> list[Taken]:
        return await self.backend.run_async(self.backend.take(wants or [WANT], 5.0))


def with_workers(count: int, scenario: Callable[..., Awaitable[None]]) -> None:
    """Run ``scenario(world, node, *workers)``. The workers have joined the waiting list in this order."""

    async def run(world: World) -> None:
        node = LocalNode(world.env)
        workers = [Worker(world, node) for _ in range(count)]
        for worker in workers:
            await worker.take()
        await scenario(world, node, *workers)
        for worker in workers:
            await worker.backend.shutdown.close_async(0)
        node.close()

    simulate(run)


@pytest.mark.parametrize("answers", [True, False])
def test_next_client_is_woken_only_if_the_first_does_not_answer(answers: bool) -> None:
    async def scenario(world: World, node: LocalNode, first: Worker, last: Worker) -> None:
        await first.put("k")
        await world.advance(ANSWER_S - MOMENT_S)
        assert (first.woken, last.woken) == ([], ["list"])
        if answers:
            await last.take()
        await world.advance(2 * MOMENT_S)
        assert (first.woken, last.woken) == ([] if answers else ["list"], ["list"])

    with_workers(2, scenario)


def test_closed_connection_is_skipped_immediately() -> None:
    async def scenario(world: World, node: LocalNode, first: Worker, last: Worker) -> None:
        await last.backend.shutdown.close_async(0)
        await first.put("k")
        await world.advance(MOMENT_S)
        assert first.woken == ["list"]

    with_workers(2, scenario)


def test_place_on_a_waiting_list_expires() -> None:
    async def scenario(world: World, node: LocalNode, renewed: Worker, silent: Worker) -> None:
        await world.advance(WAITING_S / 2)
        await renewed.take()
        await world.advance(WAITING_S / 2 + MOMENT_S)
        await silent.put("k")
        await world.advance(2 * ANSWER_S)
        assert (renewed.woken, silent.woken) == (["list"], [])

    with_workers(2, scenario)


def test_oldest_place_is_dropped_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.waiting.waiting_lists.WAITING_PLACES_MAX", 2)

    async def scenario(world: World, node: LocalNode, *workers: Worker) -> None:
        await workers[0].put("k")
        await world.advance(4 * ANSWER_S)
        assert [worker.woken for worker in workers] == [[], ["list"], ["list"]]

    with_workers(3, scenario)


def test_reservation_needs_no_log_entry_and_expires() -> None:
    async def scenario(world: World, node: LocalNode, worker: Worker) -> None:
        await worker.put("k")
        before = committed(node)
        taken = await worker.take()
        await world.advance(RESERVATION_S - MOMENT_S)
        assert not (await worker.take())[0].records
        await world.advance(2 * MOMENT_S)
        assert (await worker.take(), len(taken[0].records), committed(node)) == (taken, 1, before)

    with_workers(1, scenario)


def test_reservations_and_the_work_of_skipping_them_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.index_handler.RESERVATIONS_MAX", 2)

    async def scenario(world: World, node: LocalNode, worker: Worker) -> None:
        for key in "abc":
            await worker.put(key)
        await worker.take(WANT._replace(limit=3))
        first, second, third = await worker.take(WANT, WANT, WANT)
        assert [key for key, _ in first.records] == ["a"]
        assert (second, third) == (Taken([]), Taken([], 0))

    with_workers(1, scenario)


def test_reply_to_a_take_is_limited_in_size() -> None:
    async def scenario(world: World, node: LocalNode, worker: Worker) -> None:
        fitting = RECORDS_PAGE_MAX_BYTES // len(BIG)
        for number in range(fitting + 1):
            await worker.put(f"k{number}", BIG)
        await worker.put("other", queue="other")
        cut, other = await worker.take(WANT._replace(limit=TAKE_MAX), Want("", (("other", 0),), 0, 1))
        assert (len(cut.records), cut.next_in_s, other) == (fitting, 0, Taken([], 0))

    with_workers(1, scenario)


def test_queue_sizes_are_fetched_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.server.index_handler.QUEUES_PAGE_MAX", 2)

    async def scenario(world: World, node: LocalNode, worker: Worker) -> None:
        for name in "abcde":
            await worker.put(name, BIG, name)
        sizes = await worker.backend.run_async(worker.backend.queue_sizes("", 5.0))
        assert sizes == dict.fromkeys("abcde", (1, 0, (2 + len(BIG) + POSITION_BYTES) / RECORDS_MAX_BYTES))

    with_workers(1, scenario)


def take(**changed: Any) -> list[Any]:
    want = {"name": b"list", "queues": [[b"q", 0]], "level": 0, "limit": 1, "wait": True} | changed
    return [int(Op.TAKE), [list(want.values())]]


@pytest.mark.parametrize(
    "operation",
    [
        [int(Op.TAKE), b""],
        [int(Op.TAKE), [0]],
        [int(Op.TAKE), take()[1] * (WANTS_MAX + 1)],
        take(more=0),
        take(name="list"),
        take(name=b"n" * 129),
        take(queues=b""),
        take(queues=[[b"q", 0]] * (WANT_QUEUES_MAX + 1)),
        take(queues=[[b"q"]]),
        take(queues=[[b"", 0]]),
        take(queues=[[b"q", -1]]),
        take(queues=[[b"q", NUMBER_MAX + 1]]),
        take(level=1.0),
        take(limit=TAKE_MAX + 1),
        take(wait=1),
        [int(Op.INDEXED), b"", b"", -1, b"", 1],
        [int(Op.QUEUES), b"p" * 256, b""],
        [int(Op.RECORD_PUT_INDEXED), b"w" * 16, b"key", b"", b"", 0, 0, b"", b"", 0, None, None],
        [int(Op.RECORD_PUT_INDEXED), b"w" * 16, b"key", b"", b"q", 0, 0, b"a b", b"", 0, None, None],
    ],
)
@pytest.mark.shows("G5")
def test_malformed_index_request_is_rejected(operation: list[Any]) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        assert (await raw.ask(operation))[0] == Status.BAD_REQUEST
        assert (await raw.ask(take()))[0] == Status.OK
        assert await raw.ask([int(Op.INDEXED), b"", b"\xff", 2**64 - 1, b"\xff", 2**64 - 1]) == [Status.OK, [], False]

    run_on_node(scenario)
