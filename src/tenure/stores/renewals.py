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
        begin: starts the renewal of a lease on a later iteration of the loop.
    """

    def __init__(self, begin: Callable[[T], object], limit: Callable[[], int]) -> None:
        self._begin = begin
        self._limit = limit
        self._waiting: list[tuple[float, int, T]] = []
        self._running: dict[T, float] = {}
        self._numbers = itertools.count()

    def add(self, lease: T, deadline: float) -> None:
        heapq.heappush(self._waiting, (deadline, next(self._numbers), lease))
        self._fill()

    def make_room(self, lease: T) -> None:
        """Stop counting the renewal of a lease. Idempotent."""
        self._running.pop(lease, None)
        self._fill()

    def _fill(self) -> None:
        while self._waiting and self._has_room(self._waiting[0][0]):
            deadline, _, lease = heapq.heappop(self._waiting)
            self._running[lease] = deadline
            self._begin(lease)

    def _has_room(self, deadline: float) -> bool:
        limit = self._limit()
        return len(self._running) < limit or sorted(self._running.values())[limit - 1] > deadline
