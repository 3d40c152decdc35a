"""The lease table's recent events, kept for watchers.

Followers keep them too, so that watchers can resume from the same event after the Raft leader changes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from typing import Any, Final, NamedTuple

from tenure.cluster._wire import EventHistoryFields
from tenure.cluster.protocol.codes import Event
from tenure.cluster.protocol.limits import EVENTS_KEPT_MAX_BYTES, EVENTS_PAGE_MAX
from tenure.cluster.server.replies import events_of

# Memory overhead of a batch of events, in addition to its payload.
BATCH_COST_BYTES: Final = 256
# Maximum number of decoded events that are cached for other watchers.
DECODED_MAX: Final = 20_000
# Maximum number of events scanned for one watcher in one step.
SCAN_MAX: Final = 5_000


CLOCK_SET_MS: Final = 1_000
"""The Raft leader's wall clock is assumed to have been adjusted if its offset changes by more than this."""


class EpochClock:
    """Converts an event's cluster time to wall-clock time. The result is only used for display.

    ``offset_ms`` is the difference between the two clocks during one epoch, taken from the Raft leader's epoch entry.
    It is None if this node loaded a snapshot from after that entry.
    """

    __slots__ = ("offset_ms",)

    def __init__(self, offset_ms: int | None) -> None:
        self.offset_ms = offset_ms

    def compare(self, time_ms: int, wall_ms: int, *, leading: bool) -> None:
        """Update the offset if it is unknown or the leader's wall clock was adjusted. Called after applying a batch.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        offset = wall_ms - time_ms
        known = self.offset_ms
        if known is None or (leading and abs(offset - known) > CLOCK_SET_MS):
            self.offset_ms = offset

    def wall_ms(self, time_ms: int) -> int | None:
        return None if self.offset_ms is None else time_ms + self.offset_ms


class Page(NamedTuple):
    """A scanned range of event numbers, ``first`` to ``last``, and the events in it that match the filter."""

    first: int
    last: int
    rows: list[list[Any]]


class EventHistory(EventHistoryFields):
    """A bounded history of numbered events. The oldest events are dropped first.

    Attributes:
        first: the number of the oldest retained event, or ``next`` if there is none.
        next: the number of the next event.
        clock: the ``EpochClock`` of the current epoch.
    """

    def __init__(self, next_event: int) -> None:
        self._batches: list[tuple[int, bytes, int, EpochClock]] = []
        self._bytes = 0
        self._decoded: OrderedDict[int, list[list[Any]]] = OrderedDict()
        self._decoded_rows = 0
        self.first = self.next = next_event
        self.clock = EpochClock(None)

    def restart(self, next_event: int) -> None:
        """Clear the history after the state was replaced, and continue from ``next_event``."""
        self._batches.clear()
        self._decoded.clear()
        self._bytes = self._decoded_rows = 0
        self.first = self.next = next_event

    def begin_epoch(self, time_ms: int, wall_ms: int) -> None:
        """Start a new epoch.

        ``wall_ms`` is the new leader's wall-clock time at cluster time ``time_ms``, or 0 if it is unknown.
        """
        self.clock = EpochClock(wall_ms - time_ms if wall_ms else None)

    def add(self, events: bytes, next_event: int, time_ms: int) -> None:
        """Store the events of a batch applied at cluster time ``time_ms``. ``next_event`` is the next unused number.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        self._batches.append((self.next, events, time_ms, self.clock))
        self._bytes += len(events) + BATCH_COST_BYTES
        self.next = next_event
        if self._bytes > EVENTS_KEPT_MAX_BYTES:
            self._trim()

    def _trim(self) -> None:
        """Drop many old batches in one step, because deleting from the front of a list has to move all other items."""
        count = 0
        while count < len(self._batches) and self._bytes > EVENTS_KEPT_MAX_BYTES * 7 // 8:
            self._bytes -= len(self._batches[count][1]) + BATCH_COST_BYTES
            count += 1
        del self._batches[:count]
        self.first = self._batches[0][0] if self._batches else self.next

    def newest(self, first: int, max_bytes: int) -> list[tuple[int, bytes, int, EpochClock]]:
        """Return the batches from event ``first`` on, limited to the most recent ones that fit in ``max_bytes``.

        Each batch is a tuple of its first event number, its events, its cluster time and its clock.
        """
        at = len(self._batches)
        while at and self._batches[at - 1][0] >= first and max_bytes > 0:
            at -= 1
            max_bytes -= len(self._batches[at][1]) + BATCH_COST_BYTES
        return self._batches[at:]

    def page(self, after: int, prefix: bytes, *, extended: bool) -> Page:
        """Return up to EVENTS_PAGE_MAX matching events after ``after``, scanning at most ``SCAN_MAX`` events.

        If the page's ``first`` is not ``after + 1``, the events in between are no longer available. Its ``last`` is
        less than ``after`` if that event number has not been reached yet.
        """
        start = after + 1 if self.first <= after + 1 <= self.next else self.first if after < self.first else self.next
        rows: list[list[Any]] = []
        number = start
        end = min(self.next, start + SCAN_MAX)
        at = bisect_left(self._batches, (start + 1,)) - 1
        while number < end and len(rows) < EVENTS_PAGE_MAX:
            base, _, time_ms, clock = self._batches[at]
            times = (time_ms, clock.wall_ms(time_ms))
            for event in self._decode(at)[number - base : end - base]:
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
