"""Decides when each renewal that is due begins.

The timers of thousands of leases can fire together. If all those renewals began at once, they would block the I/O
thread, time out while they wait for a connection, and be repeated until the leases are lost.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class RenewalQueue(Generic[T]):
    """Lets a renewal begin while fewer than ``limit()`` are running for leases that expire no later than its own.

    So a short lease never waits for the renewals of longer ones, which may hang for longer than it lasts.

    Args:
        begin: starts the renewals of some leases on a later iteration of the loop.
        schedule: calls a function now, or after a moment in which more renewals can become due. Its second
            argument says that renewals are waiting for room, and so should not wait any longer.
    """

    def __init__(
        self,
        begin: Callable[[list[T]], object],
        limit: Callable[[], int],
        schedule: Callable[[Callable[[], None], bool], object],
    ) -> None:
        self._begin = begin
        self._limit = limit
        self._schedule = schedule
        self._is_scheduled = False
        self._waiting: list[tuple[float, int, T]] = []
        self._running: dict[T, float] = {}
        self._numbers = itertools.count()

    def add(self, lease: T, deadline: float) -> None:
        heapq.heappush(self._waiting, (deadline, next(self._numbers), lease))
        self._fill_soon(is_backlog=False)

    def make_room(self, lease: T) -> None:
        """Stop counting the renewal of a lease. Idempotent."""
        self._running.pop(lease, None)
        self._fill_soon(is_backlog=True)

    def _fill_soon(self, *, is_backlog: bool) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._schedule(self._fill, is_backlog)

    def _fill(self) -> None:
        self._is_scheduled = False
        leases = []
        while self._waiting and self._has_room(self._waiting[0][0]):
            deadline, _, lease = heapq.heappop(self._waiting)
            self._running[lease] = deadline
            leases.append(lease)
        self._begin(leases)

    def _has_room(self, deadline: float) -> bool:
        limit = self._limit()
        return len(self._running) < limit or sorted(self._running.values())[limit - 1] > deadline
