"""Event history and watches: gaps are reported, slow watchers block nothing, and memory use is bounded."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Event, Op, Status
from tenure.cluster.protocol.limits import EVENTS_KEPT_MAX_BYTES, EVENTS_PAGE_MAX, WATCHERS_MAX
from tenure.cluster.server import context as context_module
from tenure.cluster.server import server as server_module
from tenure.cluster.server.watches import watch_handler as watches_module
from tenure.cluster.server.watches.events import BATCH_COST_BYTES, SCAN_MAX, EventHistory
from tenure.cluster.server.watches.watch_handler import WatchHandler
from tests.cluster.server.support import RawClient, acquire, restore, run_on_node, turns


def event(name: bytes, kind: int = Event.GRANTED) -> bytes:
    return pack([int(kind), name, 0, 7, b"host:1", 0])


def watch(after: int | None, prefix: bytes = b"", *, watch_id: bytes = b"w" * 16, extended: bool = False) -> list[Any]:
    return [int(Op.WATCH), watch_id, prefix, after, extended]


def release(acq_id: bytes, token: int, name: bytes = b"job") -> list[Any]:
    return [int(Op.RELEASE), acq_id, name, token, 1]


# Event history.


def test_page_filters_by_number_and_prefix_across_batches() -> None:
    events = EventHistory(10)
    events.add(event(b"a/1") + event(b"b/1"), 12, 0)
    events.add(event(b"a/2"), 13, 0)
    events.add(event(b"a/2", Event.EXTENDED) + event(b"b/2"), 15, 0)
    assert [row[0] for row in events.page(9, b"", extended=True).rows] == [10, 11, 12, 13, 14]
    first, last, rows = events.page(10, b"a/", extended=False)
    assert (first, last, [row[:3] for row in rows]) == (11, 14, [[12, 1, b"a/2"]])
    assert events.page(14, b"", extended=False) == (15, 14, [])


def test_page_start_reveals_missing_events() -> None:
    events = EventHistory(10)
    events.add(event(b"a"), 11, 0)
    assert events.page(9, b"", extended=False).first == 10
    assert events.page(8, b"", extended=False).first == 10
    assert events.page(10, b"", extended=False)[:2] == (11, 10)
    assert events.page(11, b"", extended=False)[:2] == (11, 10), "an event number that does not exist yet"
    events.restart(500)
    assert events.page(10, b"", extended=False) == (500, 499, [])
    assert events._bytes == 0


def test_oldest_events_are_evicted_at_byte_limit() -> None:
    events = EventHistory(1)
    data = event(b"n" * 255) * 40
    room = EVENTS_KEPT_MAX_BYTES // (len(data) + BATCH_COST_BYTES)
    for _ in range(room):
        events.add(data, events.next + 40, 0)
    assert (events.first, events._bytes <= EVENTS_KEPT_MAX_BYTES) == (1, True)
    for number in range(3 * room):
        events.add(data, events.next + 40, 0)
        assert events._bytes <= EVENTS_KEPT_MAX_BYTES, number
    assert events.first > events.next - 40 * room
    assert events.page(0, b"", extended=False).first == events.first
    assert events.page(events.next - 2, b"", extended=False).rows[0][0] == events.next - 1
    # A single batch that exceeds the limit empties the history.
    events.add(data * (EVENTS_KEPT_MAX_BYTES // len(data) + 1), events.next + 7, 0)
    assert (events._bytes, events.first) == (0, events.next)


def test_page_size_and_scan_length_are_bounded() -> None:
    events = EventHistory(1)
    events.add(event(b"a") * (SCAN_MAX + 10), SCAN_MAX + 11, 0)
    page = events.page(0, b"a", extended=False)
    assert (page.last, len(page.rows)) == (EVENTS_PAGE_MAX, EVENTS_PAGE_MAX)
    assert events.page(0, b"b", extended=False) == (1, SCAN_MAX, [])
    assert events.page(SCAN_MAX, b"b", extended=False) == (SCAN_MAX + 1, SCAN_MAX + 10, [])


def test_events_use_wall_clock_of_their_epoch() -> None:
    events = EventHistory(1)
    # The node started from a snapshot taken after the epoch entry, so the wall clock time is unknown.
    events.add(event(b"replayed"), 2, 1_000)
    events.begin_epoch(1_500, 70_001_500)
    # A follower applies a batch late, and its own wall clock differs from the leader's.
    events.clock.compare(2_000, 80_002_500, leading=False)
    events.add(event(b"told"), 3, 2_000)
    # The Raft leader's wall clock jumps forward by an hour.
    events.begin_epoch(2_500, 70_002_500)
    events.clock.compare(4_000, 70_004_002, leading=True)
    events.clock.compare(5_000, 73_605_000, leading=True)
    events.add(event(b"set"), 4, 5_000)
    times = [tuple(row[-2:]) for row in events.page(0, b"", extended=True).rows]
    assert times == [(1_000, None), (2_000, 70_002_000), (5_000, 73_605_000)]


# Watches.


async def answered(raw: RawClient, rid: int) -> list[Any]:
    for _ in range(5000):
        if rid in raw.answers:
            return raw.answers[rid]
        await asyncio.sleep(0)
    raise AssertionError(f"no answer to {rid}")


@pytest.mark.shows("D9")
def test_watch_returns_matching_events_without_gaps() -> None:
    async def scenario(node: LocalNode) -> None:
        watcher, holder = await RawClient().open(node, b"W" * 16), await RawClient().open(node, b"H" * 16)
        status, first, last, rows = await watcher.ask(watch(None))
        assert (status, first, rows) == (Status.OK, last + 1, [])
        # These events occur between two watch requests.
        token = (await holder.ask(acquire(b"h" * 16)))[1]
        await holder.ask(acquire(b"h" * 16, name=b"other"))
        _, first, seen, rows = await watcher.ask(watch(last, b"job"))
        assert (first, [row[1:5] for row in rows]) == (last + 1, [[1, b"job", 0, token]])
        (rid,) = watcher.send(watch(seen, b"job"))
        await turns()
        assert (rid in watcher.answers, node.server.status().watchers) == (False, 1)
        await holder.ask(acquire(b"h" * 16, name=b"nothing of interest"[:7]))
        await turns()
        assert rid not in watcher.answers
        await holder.ask(release(b"h" * 16, token))
        _, first, _, rows = await answered(watcher, rid)
        assert (first > seen, [row[1:3] for row in rows]) == (True, [[Event.RELEASED, b"job"]])
        assert node.server.status().watchers == 0

    run_on_node(scenario)


def test_short_lease_expiry_is_not_delayed_by_longer_lease() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"W" * 16)
        await raw.ask(acquire(b"h" * 16))
        last = (await raw.ask(watch(None)))[2]
        await raw.ask([int(Op.ACQUIRE), b"s" * 16, b"short", 100, 1, 0, 0, b"test:1", b""])
        (rid,) = raw.send(watch(last + 1))
        await asyncio.sleep(3 * server_module.SWEEP_INTERVAL_S)
        assert rid in raw.answers, "the sweep is waiting for the longer lease to expire"
        assert [row[1:3] for row in raw.answers[rid][3]] == [[Event.EXPIRED, b"short"]]

    run_on_node(scenario)


def test_backlog_of_expired_leases_is_swept_promptly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sweep removes a limited number of leases, so the next sweep must follow without the usual delay."""
    monkeypatch.setattr(context_module, "LeaseTable", functools.partial(LeaseTable, sweep_max=2))

    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"W" * 16)
        for number in range(40):
            await raw.ask([int(Op.ACQUIRE), b"s%015d" % number, b"n%d" % number, 300, 1, 0, 0, b"test:1", b""])
        await asyncio.sleep(5)
        assert node.server.table.lease_count == 0, "at one sweep per second this would take 20 s"

    run_on_node(scenario)


@pytest.mark.shows("D9")
def test_sweep_rejected_during_leadership_transfer_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"W" * 16)
        last = (await raw.ask(watch(None)))[2]
        propose = node.log.propose
        refused: list[bytes] = []

        def refuse_a_sweep(command: bytes) -> int | None:
            if refused or not command.endswith(pack([int(Op.TICK)])):
                return propose(command)
            refused.append(command)
            return None

        monkeypatch.setattr(node.log, "propose", refuse_a_sweep)
        await raw.ask([int(Op.ACQUIRE), b"s" * 16, b"short", 100, 1, 0, 0, b"test:1", b""])
        (rid,) = raw.send(watch(last + 1))
        await asyncio.sleep(3 * server_module.SWEEP_INTERVAL_S)
        assert rid in raw.answers, "the sweep was not retried"
        assert [row[1:3] for row in raw.answers[rid][3]] == [[Event.EXPIRED, b"short"]]
        assert len(refused) == 1

    run_on_node(scenario)


class Loop:
    """A fake ``Env`` for watches, in which each clock read takes a tenth of a time slice."""

    def __init__(self) -> None:
        self.now = 0.0
        self.soon: list[Any] = []

    def clock(self) -> float:
        self.now += watches_module.SLICE_S / 10
        return self.now

    def call_soon(self, work: Any) -> None:
        self.soon.append(work)

    def turn(self) -> bool:
        soon, self.soon = self.soon, []
        for work in soon:
            work()
        return bool(soon)


class WatchHarness:
    """A ``WatchHandler`` that records the replies it sends."""

    def __init__(self) -> None:
        self.loop = Loop()
        self.events = EventHistory(1)
        self.replies: dict[int, list[Any]] = {}
        self.watches = WatchHandler(self.loop, self.events, self._reply)  # type: ignore[arg-type]
        self.scans = 0
        page = self.events.page

        def counted(*args: Any, **kwargs: Any) -> Any:
            self.scans += 1
            return page(*args, **kwargs)

        self.events.page = counted  # type: ignore[method-assign]

    def _reply(self, number: int, rid: int, answer: bytes) -> None:
        self.replies[rid] = unpack(answer)

    def ask(self, rid: int, prefix: bytes, *, after: int = 0) -> bytes | None:
        return self.watches.watch(1, rid, *watch(after, prefix, watch_id=rid.to_bytes(16, "big"))[1:])

    def happen(self, name: bytes) -> None:
        self.events.add(event(name), self.events.next + 1, 0)
        self.watches.events_added()


def test_watches_on_same_prefix_share_one_scan_and_are_answered_in_slices() -> None:
    handler = WatchHarness()
    for rid in range(1, 101):
        assert handler.ask(rid, b"mine/") is None
    handler.scans = 0
    handler.happen(b"yours/1")
    while handler.loop.turn():
        pass
    assert (handler.scans, handler.replies) == (1, {})
    handler.happen(b"mine/1")
    turns_taken = 0
    while handler.loop.turn():
        turns_taken += 1
    assert (handler.scans, turns_taken >= 10) == (2, True)
    assert list(handler.replies) == list(range(1, 101))
    assert all(answer[:3] == [Status.OK, 1, 2] for answer in handler.replies.values())
    assert len(handler.watches) == 0


def test_new_watch_does_not_repeat_or_hide_pending_events() -> None:
    handler = WatchHarness()
    assert handler.ask(1, b"mine/") is None
    handler.happen(b"mine/1")
    handler.happen(b"yours/1")
    # A second watch arrives before the event loop has dispatched these events.
    assert handler.ask(2, b"mine/", after=2) is None
    handler.happen(b"mine/2")
    while handler.loop.turn():
        pass
    assert {rid: (answer[1], [row[2] for row in answer[3]]) for rid, answer in handler.replies.items()} == {
        1: (1, [b"mine/1"]),
        2: (3, [b"mine/2"]),
    }


def test_events_for_canceled_watch_are_discarded() -> None:
    handler = WatchHarness()
    assert handler.ask(1, b"") is None
    assert handler.watches.watch(1, 2, *watch(0, watch_id=b"w" * 16)[1:]) is None
    handler.happen(b"a")
    handler.watches.cancel(1, b"w" * 16)
    assert handler.replies.pop(2) == [Status.CANCELLED]
    assert handler.watches.watch(1, 3, *watch(1, watch_id=b"w" * 16)[1:]) is None
    while handler.loop.turn():
        pass
    assert list(handler.replies) == [1]
    handler.watches.drop_connection(1)
    assert len(handler.watches) == 0


def test_canceled_and_disconnected_watches_are_removed() -> None:
    async def scenario(node: LocalNode) -> None:
        watcher = await RawClient().open(node, b"W" * 16)
        last = (await watcher.ask(watch(None)))[2]
        one, two = watcher.send(watch(last, watch_id=b"1" * 16), watch(last, watch_id=b"2" * 16))
        refused = await watcher.ask(watch(last, watch_id=b"2" * 16))
        assert refused[0] == Status.BAD_REQUEST
        assert await watcher.ask([int(Op.CANCEL), b"1" * 16]) == [Status.OK]
        assert (await answered(watcher, one), two in watcher.answers) == ([Status.CANCELLED], False)
        watcher.connection.close("gone")
        await turns()
        assert node.server.status().watchers == 0

    run_on_node(scenario)


def test_number_of_watchers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    assert WATCHERS_MAX > 3
    monkeypatch.setattr(watches_module, "WATCHERS_MAX", 3)

    async def scenario(node: LocalNode) -> None:
        watcher = await RawClient().open(node, b"W" * 16)
        last = (await watcher.ask(watch(None)))[2]
        watcher.send(*(watch(last, watch_id=bytes([number]) * 16) for number in range(3)))
        assert await watcher.ask(watch(last)) == [Status.OVERLOADED, "WATCHERS_MAX"]
        assert node.server.status().refused == {"WATCHERS_MAX": 1}
        await watcher.ask([int(Op.CANCEL), bytes([1]) * 16])
        (rid,) = watcher.send(watch(last))
        await turns()
        assert (rid in watcher.answers, node.server.status().watchers) == (False, 3)

    run_on_node(scenario)


def test_watchers_are_redirected_on_stepdown() -> None:
    async def scenario(node: LocalNode) -> None:
        watcher = await RawClient().open(node, b"W" * 16)
        last = (await watcher.ask(watch(None)))[2]
        (rid,) = watcher.send(watch(last))
        await turns()
        node.server.role_changed(False, 2, "elsewhere:1")
        assert (await answered(watcher, rid))[:2] == [Status.NOT_LEADER, "elsewhere:1"]

    run_on_node(scenario)


def test_snapshot_restore_is_reported_as_gap() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"W" * 16)
        last = (await raw.ask(watch(None)))[2]
        await raw.ask(acquire(b"h" * 16))
        await raw.ask(acquire(b"h" * 16, name=b"other"))
        restore(node.server, node.server.table.snapshot())
        assert await raw.ask(watch(last)) == [Status.OK, last + 3, last + 2, []]
        # A watcher that had seen every event gets no gap.
        (rid,) = raw.send(watch(last + 2))
        await turns()
        assert rid not in raw.answers

    run_on_node(scenario)


def test_new_group_starts_with_high_event_numbers_and_reports_gap() -> None:
    async def scenario(node: LocalNode) -> None:
        raw = await RawClient().open(node, b"W" * 16)
        last = (await raw.ask(watch(None)))[2]
        assert last > 1 << 50
        assert await raw.ask(watch(0)) == [Status.OK, last + 1, last, []]
        assert await raw.ask(watch(last + 9)) == [Status.OK, last + 1, last, []]

    run_on_node(scenario)
