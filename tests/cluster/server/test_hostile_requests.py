"""A node keeps running and serving other clients when one client sends malicious requests."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import (
    CLIENTS_INPUT_MAX_BYTES,
    FRAME_MAX_BYTES,
    OUTPUT_BUFFER_MAX_BYTES,
    PAGES_QUEUED_MAX,
)
from tenure.cluster.protocol.operations import ARGUMENTS, FIELDS
from tenure.cluster.protocol.status import NodeStatus
from tests.cluster.server.support import RawClient, acquire, run_on_node, turns

U63, U64_MAX = 1 << 63, (1 << 64) - 1


def leases(after_slot: int = 0, limit: int = 1000) -> list[Any]:
    return [int(Op.LEASES), b"", b"", after_slot, limit]


@pytest.mark.parametrize("max_leaders", [U63, U64_MAX])
@pytest.mark.shows("I7")
def test_waiter_with_huge_max_leaders_does_not_block_queue(max_leaders: int) -> None:
    async def scenario(node: LocalNode) -> None:
        holder, evil, good = [await RawClient().open(node, who * 16) for who in (b"H", b"E", b"G")]
        held = await holder.ask(acquire(b"h" * 16))
        first = acquire(b"f" * 16)
        good.send([int(Op.WAIT), 60_000, first])
        (jammed,) = evil.send([int(Op.WAIT), 60_000, acquire(b"e" * 16, max_leaders=max_leaders)])
        await turns()
        assert await good.ask([int(Op.CANCEL), first[1]]) == [Status.OK]
        (waiting,) = good.send([int(Op.WAIT), 60_000, acquire(b"g" * 16)])
        await turns()
        assert await holder.ask([int(Op.RELEASE), b"h" * 16, b"job", held[1], 1]) == [Status.OK]
        await turns()
        assert evil.answers[jammed] == [Status.INVALID, 4]
        assert good.answers[waiting][0] == Status.OK

    run_on_node(scenario)


@pytest.mark.parametrize("after_slot", [U63, U64_MAX])
def test_listing_after_huge_slot_succeeds(after_slot: int) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        await raw.ask(acquire(b"t" * 16))
        answer = await raw.ask(leases(after_slot))
        assert answer[0] == Status.OK
        assert [row[0] for row in answer[2]] == [b"job"]

    run_on_node(scenario)


def example_of(argument: str) -> Any:
    field = FIELDS[argument]
    examples = {
        "uint": field.low, "bytes": b"x" * field.low, "name": b"job", "names": [b"job"], "queue": b"queue",
        "wants": [], "text": "a:1", "flag": False, "operation": acquire(b"w" * 16),
    }  # fmt: skip
    return examples[field.kind]


def with_each_integer_huge(operation: list[Any]) -> Iterator[list[Any]]:
    for at, argument in enumerate(operation[1:], 1):
        if type(argument) is int:
            variants: Iterable[Any] = (U63 - 1, U63, U64_MAX)
        else:
            variants = with_each_integer_huge(argument) if isinstance(argument, list) else ()
        for variant in variants:
            yield [*operation[:at], variant, *operation[at + 1 :]]


def test_no_integer_in_a_request_overflows() -> None:
    async def scenario(node: LocalNode) -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
        raw = await RawClient().open(node, b"T" * 16, "admin")
        await raw.ask(acquire(b"t" * 16))
        for code, arguments in ARGUMENTS.items():
            for operation in with_each_integer_huge([int(code), *map(example_of, arguments)]):
                (rid,) = raw.send(operation)
                # A request that waits may only fail when it is answered.
                await raw.ask([int(Op.RECORD_PUT), rid.to_bytes(16, "big"), b"key", b"", b"", 0, None, None])
                await raw.ask([int(Op.CANCEL), b"w" * 16])
                await turns()
                assert not errors, operation
                assert rid in raw.answers or code == Op.BACKUP, operation
        assert await raw.ask([int(Op.PING)]) == [Status.OK]

    run_on_node(scenario)


@pytest.mark.parametrize(("wait_s", "rows"), [(0.0, [0, 0, 5]), (60.0, [5])])
def test_listing_waits_a_limited_time_for_sorting(
    wait_s: float, rows: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.server.requests.SORT_WAIT_S", wait_s)

    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"T" * 16)
        raw.send(*[acquire(b"t" * 16, name=b"job-%d" % i) for i in range(600)])
        await raw.ask(acquire(b"t" * 16))
        pages = [await raw.ask(leases(limit=5)) for _ in rows]
        assert [(len(page[2]), page[3]) for page in pages] == [(count, True) for count in rows]

    run_on_node(scenario)


def test_late_request_on_replaced_connection_is_not_applied() -> None:
    async def scenario(node: LocalNode) -> None:
        old, new = [await RawClient().open(node, b"T" * 16) for _ in range(2)]
        assert await new.ask([int(Op.ABANDON), b"t" * 16, b"job"]) == [Status.OK]
        old.send(acquire(b"t" * 16))
        await turns()
        assert (await new.ask(leases()))[2] == []

    run_on_node(scenario)


def test_burst_of_listings_is_bounded_and_does_not_starve_others() -> None:
    async def scenario(node: LocalNode) -> None:
        greedy, other = [await RawClient().open(node, who * 16) for who in (b"G", b"O")]
        greedy.send(*[leases()] * (2 * PAGES_QUEUED_MAX))
        assert (await other.ask(acquire(b"o" * 16)))[0] == Status.OK
        read = [answer for answer in greedy.answers.values() if answer[0] == Status.OK]
        assert len(read) < PAGES_QUEUED_MAX // 2, "the other client must not wait for all page requests"
        for _ in range(10 * PAGES_QUEUED_MAX):
            if len(greedy.answers) == 2 * PAGES_QUEUED_MAX:
                break
            await asyncio.sleep(0)
        statuses = [answer[0] for answer in greedy.answers.values()]
        assert statuses.count(Status.OK) + statuses.count(Status.OVERLOADED) == 2 * PAGES_QUEUED_MAX
        assert statuses.count(Status.OVERLOADED) > 0
        greedy.send(*[leases()] * PAGES_QUEUED_MAX)
        await turns()
        greedy.connection.close()
        assert (await other.ask(leases()))[0] == Status.OK, "a disconnected client's requests must not block others"

    run_on_node(scenario)


def test_requests_are_dropped_once_connection_overflows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(node: LocalNode) -> None:
        asked = 0
        status = node.server.status

        def large_status() -> NodeStatus:
            nonlocal asked
            asked += 1
            return status()._replace(problem="x" * OUTPUT_BUFFER_MAX_BYTES)

        monkeypatch.setattr(node.server, "status", large_status)
        deaf = await RawClient().open(node, b"D" * 16)
        deaf.send(*[[int(Op.STATUS)]] * 100)
        await turns()
        assert deaf.ended
        assert asked == 1

    run_on_node(scenario)


def test_burst_of_requests_is_handled_in_slices_and_in_order() -> None:
    async def scenario(node: LocalNode) -> None:
        greedy, other = [await RawClient().open(node, who * 16) for who in (b"G", b"O")]
        numbers = greedy.send(*[[int(Op.STATUS)]] * 3000, [int(Op.WAIT), 60_000, acquire(b"g" * 16)])
        assert (await other.ask(acquire(b"o" * 16, name=b"other")))[0] == Status.OK
        assert len(greedy.answers) < 2000, "the other client is served before the burst is finished"
        # The WAIT request is not queued yet. ABANDON takes the fast path, but must still be handled after it.
        (abandoned,) = greedy.send([int(Op.ABANDON), b"g" * 16, b"job"])
        for _ in range(10_000):
            if abandoned in greedy.answers:
                break
            await asyncio.sleep(0)
        assert greedy.answers[abandoned] == [Status.OK]
        assert len([rid for rid in numbers if rid in greedy.answers]) == 3001
        assert (await other.ask(acquire(b"p" * 16)))[0] == Status.OK, "the abandoned request must not hold the lease"

    clock_reads = itertools.count()
    run_on_node(scenario, busy_s=lambda: next(clock_reads) * 1e-4)


def test_client_that_overflows_input_buffer_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        monkeypatch.setattr("tenure.cluster.server.connections.INPUT_BUFFER_MAX_BYTES", 1000)
        # Handle one request per event loop iteration, even on a fast machine.
        monkeypatch.setattr("tenure.cluster.server.connections.SLICE_S", 0.0)
        greedy = await RawClient().open(node, b"G" * 16)
        greedy.send(*[[int(Op.STATUS)]] * 3000)
        for _ in range(100):
            greedy.send(*[[int(Op.PING)]] * 10)
            await asyncio.sleep(0)
            if greedy.ended:
                break
        await turns()
        assert greedy.ended

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_buffered_input_is_parsed_one_chunk_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        # Handle one request per event loop iteration, even on a fast machine.
        monkeypatch.setattr("tenure.cluster.server.connections.SLICE_S", 0.0)
        greedy = await RawClient().open(node, b"G" * 16)
        (session,) = node.server.connections._by_number.values()
        greedy.send(*[[int(Op.STATUS)]] * 50)
        for _ in range(20):
            await asyncio.sleep(0)
            greedy.send(*[[int(Op.PING)]] * 100)
        apart = pieces = 0
        while len(greedy.answers) < 2050:
            await asyncio.sleep(0)
            apart, pieces = max(apart, len(session._frames)), max(pieces, len(session._unread))
        assert pieces > 10, "the input must have been buffered"
        assert apart <= 100, "small frames use far more memory once they are parsed"

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_incomplete_frames_are_bounded_across_all_clients() -> None:
    async def work(node: LocalNode) -> None:
        slow = [await RawClient().open(node, b"s%015d" % number) for number in range(60)]
        honest = await RawClient().open(node, b"honest honest...")
        for raw in slow:
            raw.connection.write(FRAME_MAX_BYTES.to_bytes(4, "big") + bytes(FRAME_MAX_BYTES - 1))
            await turns()
        held = sum(session.held() for session in node.server.connections._by_number.values())
        assert held <= CLIENTS_INPUT_MAX_BYTES
        assert sum("closed by the other side" in raw.ended for raw in slow) >= 8
        assert (await honest.ask(acquire(b"h" * 16)))[0] == Status.OK
        for raw in slow:
            raw.connection.close()
        await turns()
        assert node.server.connections.budget._total == 0

    run_on_node(work)


@pytest.mark.shows("G5")
@pytest.mark.parametrize(("limit", "value"), [("WAITERS_MAX", 20), ("WAITERS_MAX_BYTES", 100_000)])
def test_wait_queues_are_bounded(monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(f"tenure.cluster.server.waiting.wait_handler.{limit}", value)

    async def work(node: LocalNode) -> None:
        holder, crowd = await RawClient().open(node, b"h" * 16), await RawClient().open(node, b"c" * 16)
        assert (await holder.ask(acquire(b"h" * 16)))[0] == Status.OK
        waits = [[int(Op.WAIT), 60_000, acquire(b"w%015d" % number, metadata=bytes(4000))] for number in range(30)]
        numbers = crowd.send(*waits)
        await turns()
        refused = [crowd.answers[number] for number in numbers if number in crowd.answers]
        assert refused == [[int(Status.OVERLOADED), limit]] * len(refused)
        assert len(refused) == 30 - node.server.waits.queues.count > 0
        assert (await crowd.ask([int(Op.PING)])) == [int(Status.OK)]
        crowd.connection.close()
        await turns()
        assert node.server.waits.queues.weight == 0

    run_on_node(work)
