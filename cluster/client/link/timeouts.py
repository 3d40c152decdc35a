"""Tracks the deadlines of a client's pending requests."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from tenure.cluster.client.link.request import Request
from tenure.cluster.platform.ports import Env
from tenure.runtime.env import Timer

# A timeout may be reported up to this much after the deadline, but never before it.
RESOLUTION_S: Final = 0.02


class Deadlines:
    """Groups request deadlines into coarse buckets that share one timer, which is cheaper than a timer per request."""

    def __init__(self, env: Env, overdue: Callable[[Request], None]) -> None:
        self._env = env
        self._overdue = overdue
        self._buckets: dict[int, dict[Request, None]] = {}
        self._timer: Timer | None = None
        self._armed_for = 0

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def set(self, request: Request, deadline: float) -> None:
        """Call ``overdue(request)`` once after ``deadline``. Calling this again replaces the deadline."""
        if request.bucket >= 0:
            self.drop(request)
        index = math.ceil(deadline / RESOLUTION_S)
        bucket = self._buckets.get(index)
        if bucket is None:
            bucket = self._buckets[index] = {}
            if self._timer is None or index < self._armed_for:
                self._arm(index)
        bucket[request] = None
        request.bucket = index

    def drop(self, request: Request) -> None:
        index = request.bucket
        if index < 0:
            return
        request.bucket = -1
        bucket = self._buckets[index]
        del bucket[request]
        if not bucket:
            del self._buckets[index]
            if not self._buckets and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def clear(self) -> list[Request]:
        requests = [request for bucket in self._buckets.values() for request in bucket]
        for request in requests:
            self.drop(request)
        return requests

    def _arm(self, index: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._armed_for = index
        self._timer = self._env.call_later(max(0.0, index * RESOLUTION_S - self._env.clock()), self._fire)

    def _fire(self) -> None:
        self._timer = None
        now = self._env.clock()
        for index in sorted(index for index in self._buckets if index * RESOLUTION_S <= now):
            for request in list(self._buckets.get(index, ())):
                if request.bucket == index:
                    self.drop(request)
                    self._overdue(request)
        # A callback above may have armed the timer for a new deadline although an earlier one is still pending.
        if self._buckets and (self._timer is None or min(self._buckets) < self._armed_for):
            self._arm(min(self._buckets))
