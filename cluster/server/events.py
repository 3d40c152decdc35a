"""The newest events of the table, kept for watchers.

Every node keeps them, not only the raft leader, so that watchers can continue with the next leader.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from typing import Any, Final, NamedTuple

from tenure.cluster._wire import EventHistoryFields
from tenure.cluster.protocol.codes import Event
from tenure.cluster.protocol.limits import EVENTS_KEPT_MAX_BYTES, EVENTS_PAGE_MAX
from tenure.cluster.server.replies import events_of

# Memory for each batch of events, in addition to its bytes.
BATCH_COST_BYTES: Final = 256
# Decoded events that are kept for other watchers.
DECODED_MAX: Final = 20_000
# Events that are checked for one watcher at a time.
LOOK_MAX: Final = 5_000


CLOCK_SET_MS: Final = 1_000
"""The raft leader's clock was set if it differs by more than this from what it said before."""


class EpochClock:
    """How to get the wall-clock time of an event from its cluster time. For people: nothing is decided by it.

    ``offset_ms``: the difference between the two in one epoch. The raft leader says it in its epoch entry. None: that is not known here,
    because this node loaded a snapshot from after that entry.
    """

    __slots__ = ("offset_ms",)

    def __init__(self, offset_ms: int | None) -> None:
        self.offset_ms = offset_ms

    def compare(self, time_ms: int, wall_ms: int, *, leading: bool) -> None:
        """A batch of the present epoch, stamped ``time_ms``, was just applied."""
        offset, known = wall_ms - time_ms, self.offset_ms
        if known is None or (leading and abs(offset - known) > CLOCK_SET_MS):
            self.offset_ms = offset

    def wall_ms(self, time_ms: int) -> int | None:
        return None if self.offset_ms is None else time_ms + self.offset_ms


class Page(NamedTuple):
    """``rows`` are the wanted events among those from number ``first`` to ``last``."""

    first: int
    last: int
    rows: list[list[Any]]


class EventHistory(EventHistoryFields):
    """Events by number; the oldest are dropped first.

    Attributes:
        first: number of the oldest event here, or ``next`` if there is none.
        next: number of the next event.
        clock: of the present epoch.
    """

    def __init__(self, next_event: int) -> None:
        self._batches: list[tuple[int, bytes, int, EpochClock]] = []
        self._bytes = 0
        self._decoded: OrderedDict[int, list[list[Any]]] = OrderedDict()
        self._decoded_rows = 0
        self.first = self.next = next_event
        self.clock = EpochClock(None)

    def restart(self, next_event: int) -> None:
        """The state was replaced: events before ``next_event`` are unknown."""
        self._batches.clear()
        self._decoded.clear()
        self._bytes = self._decoded_rows = 0
        self.first = self.next = next_event

    def begin_epoch(self, time_ms: int, wall_ms: int) -> None:
        """``wall_ms``: by the clock of the new raft leader, when cluster time was ``time_ms``; 0: not known."""
        self.clock = EpochClock(wall_ms - time_ms if wall_ms else None)

    def add(self, events: bytes, next_event: int, time_ms: int) -> None:
        """Keep the events of a batch that was applied at cluster time ``time_ms``. Its last one has the number before ``next_event``."""
        self._batches.append((self.next, events, time_ms, self.clock))
        self._bytes += len(events) + BATCH_COST_BYTES
        self.next = next_event
        if self._bytes > EVENTS_KEPT_MAX_BYTES:
            self._trim()

    def _trim(self) -> None:
        """Drop many batches at once: removing one from the front of a list costs as much."""
        count = 0
        while count < len(self._batches) and self._bytes > EVENTS_KEPT_MAX_BYTES * 7 // 8:
            self._bytes -= len(self._batches[count][1]) + BATCH_COST_BYTES
            count += 1
        del self._batches[:count]
        self.first = self._batches[0][0] if self._batches else self.next

    def newest(self, first: int, max_bytes: int) -> list[tuple[int, bytes, int, EpochClock]]:
        """The batches from event ``first`` on, or as many of the last ones as fit. Each with its first number, time and clock."""
        at = len(self._batches)
        while at and self._batches[at - 1][0] >= first and max_bytes > 0:
            at -= 1
            max_bytes -= len(self._batches[at][1]) + BATCH_COST_BYTES
        return self._batches[at:]

    def page(self, after: int, prefix: bytes, *, extended: bool) -> Page:
        """Find up to EVENTS_PAGE_MAX events after a number, among at most LOOK_MAX.

        If ``first`` does not follow ``after``, the events between them are unknown. ``last`` is smaller than ``after`` if there never
        was such an event.
        """
        start = after + 1 if self.first <= after + 1 <= self.next else self.first if after < self.first else self.next
        rows: list[list[Any]] = []
        number, end = start, min(self.next, start + LOOK_MAX)
        at = bisect_left(self._batches, (start + 1,)) - 1
        while number < end and len(rows) < EVENTS_PAGE_MAX:
            base, _, time_ms, clock = self._batches[at]
            times = (time_ms, clock.wall_ms(time_ms))
            decoded = self._decode(at)
            for event in decoded[number - base : end - base]:
                if event[1].startswith(prefix) and (extended or event[0] != Event.EXTENDED):
                    rows.append([number, *event, *times])
                    if len(rows) == EVENTS_PAGE_MAX:
                        return Page(start, number, rows)
                number += 1
            at += 1
        return Page(start, number - 1, rows)

    def _decode(self, at: int) -> list[list[Any]]:
        base, data, *_ = self._batches[at]
        found = self._decoded.get(base)
        if found is None:
            found = self._decoded[base] = list(events_of(data))
            self._decoded_rows += len(found)
            while self._decoded_rows > DECODED_MAX and len(self._decoded) > 1:
                self._decoded_rows -= len(self._decoded.popitem(last=False)[1])
        else:
            self._decoded.move_to_end(base)
        return found
