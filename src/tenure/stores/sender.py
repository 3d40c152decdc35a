"""Decides which requests travel together, and how many connections are in use.

A process normally has one call to the store in progress, and whatever arrives meanwhile waits and forms the next batch. So a process
that is mostly idle needs one connection. When that connection has been busy for a while, because of load or because a call hangs, more
are used, up to the limit. One of those is reserved for renewals.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from tenure.core.runtime.call_loop import CallLoop
from tenure.core.runtime.env import Timer
from tenure.stores.rules.requests import StoreRequest
from tenure.stores.store import BATCH_MAX_REQUESTS, Read, Swap

BATCH_MAX_BYTES: Final = 1 << 20
# More connections are used when one has been busy for this long without a break, and for at least so many round trips.
BUSY_S: Final = 0.25
BUSY_ROUND_TRIPS: Final = 6
# A second connection helps if the first one hangs. If that one gets no answer either, more would only add to the store's trouble.
STALLED_CALLS: Final = 2
# They are closed when they have not been needed for this long.
TRIM_AFTER_S: Final = 1.0


class RequestOwner(Protocol):
    """The task that a request belongs to. See ``Task`` for the attributes."""

    urgent: bool
    retrying: bool
    patience_s: float

    def delivered(self, job: PendingRequest, answer: Any) -> None: ...


@dataclass(slots=True, eq=False)
class PendingRequest:
    """One request on its way to the store.

    Attributes:
        until: when its owner stops waiting.
        sent: it was handed to the store, so it may take effect.
        dropped: its owner no longer wants it.
    """

    owner: RequestOwner
    request: StoreRequest
    until: float
    sent: bool = False
    sent_at: float = 0.0
    dropped: bool = False


def _place_of_retry(queue: deque[PendingRequest]) -> int:
    """Return where to insert the request of a task whose swap was refused.

    At the end of a long queue, the next swap would be out of date again before it is sent, so the task might never succeed. Retries
    therefore go to the front, where they alternate with the other requests so that they cannot starve them.
    """
    for place, (before, after) in enumerate(itertools.pairwise(queue), 1):
        if not (before.owner.retrying or after.owner.retrying):
            return place
    return len(queue)


class Sender:
    """The requests of one process that wait for a connection or are in flight. It runs on the I/O thread.

    Args:
        carry: sends jobs in one call to the store, and then calls ``finished``, whatever happens.
        trim: closes the connections that are no longer needed.

    Attributes:
        limit: how many calls may be in progress.
        round_trip_s: how long a call usually takes.
    """

    def __init__(
        self, loop: CallLoop, carry: Callable[[list[PendingRequest]], object], trim: Callable[[], object], batches: bool
    ) -> None:
        self._loop = loop
        self._carry = carry
        self._trim = trim
        self._batches = batches
        self.limit = 1
        self._urgent: deque[PendingRequest] = deque()
        self._ordinary: deque[PendingRequest] = deque()
        # The first job of each call in progress.
        self._flights: set[PendingRequest] = set()
        self._busy_since = 0.0
        self._answered_at = self.round_trip_s = 0.0
        self._held = False
        self._timer: tuple[float, Timer] | None = None
        self._parallel_at: float | None = None

    def add(self, *jobs: PendingRequest) -> None:
        if not (self._flights or self._held):
            self._busy_since = self._loop.clock()
        owner = jobs[0].owner
        queue = self._urgent if owner.urgent else self._ordinary
        for job in jobs:
            queue.insert(_place_of_retry(queue) if owner.retrying else len(queue), job)
        self._pump()

    def finished(self, jobs: list[PendingRequest], answers: list[Any]) -> None:
        """Hand the answers to their owners. The requests that these make next go into one batch."""
        self._flights.remove(jobs[0])
        now = self._loop.clock()
        if self._flights and self._parallel_at is not None:
            self._parallel_at = now
        if not isinstance(answers[0], Exception):
            self._answered_at = now
            # This follows a faster answer quickly and a slower one slowly, so that one slow call does not count as distance.
            self.round_trip_s = min(now - jobs[0].sent_at, self.round_trip_s * 1.5 + 0.005)
        self._held = True
        try:
            for job, answer in zip(jobs, answers, strict=True):
                if not job.dropped:
                    job.owner.delivered(job, answer)
        finally:
            self._held = False
        self._pump()

    def _pump(self) -> None:
        if self._held:
            return
        for queue in (self._urgent, self._ordinary):
            while queue:
                if queue[0].dropped:
                    queue.popleft()
                elif self._may_start(queue[0].owner):
                    self._start(queue)
                else:
                    break

    def _may_start(self, owner: RequestOwner) -> bool:
        flights = self._flights
        if not flights:
            return True
        if len(flights) >= self.limit:
            return False
        if not owner.urgent and sum(not job.owner.urgent for job in flights) >= self.limit - 1:
            return False
        busy_s = max(BUSY_S, BUSY_ROUND_TRIPS * self.round_trip_s)
        if not owner.urgent and len(flights) >= STALLED_CALLS and self._answered_at < self._loop.clock() - busy_s:
            return False
        at = self._busy_since + (min(busy_s, owner.patience_s) if owner.urgent else busy_s)
        if (wait_s := at - self._loop.clock()) <= 0:
            return True
        if self._timer is None or at < self._timer[0]:
            if self._timer is not None:
                self._timer[1].cancel()
            self._timer = (at, self._loop.call_later(wait_s + 0.001, self._waited))
        return False

    def _waited(self) -> None:
        self._timer = None
        self._pump()

    def _start(self, queue: deque[PendingRequest]) -> None:
        jobs, now = self._take(queue), self._loop.clock()
        if self._flights:
            if self._parallel_at is None:
                self._loop.call_later(TRIM_AFTER_S, self._trim_if_quiet)
            self._parallel_at = now
        self._flights.add(jobs[0])
        for job in jobs:
            job.sent, job.sent_at = True, now
        self._carry(jobs)

    def _take(self, queue: deque[PendingRequest]) -> list[PendingRequest]:
        """Take the first job, and as many of the next ones as may share its batch."""
        if not self._batches or len(queue) == 1 or not isinstance(queue[0].request, (Read, Swap)):
            first = queue.popleft()
            # A task with many requests takes turns with the others.
            queue.rotate(-sum(1 for _ in itertools.takewhile(lambda job: job.owner is first.owner, queue)))
            return [first]
        jobs: list[PendingRequest] = []
        later: list[PendingRequest] = []
        swapped: set[str] = set()
        size = 0
        while queue and len(jobs) + len(later) < BATCH_MAX_REQUESTS and size < BATCH_MAX_BYTES:
            job = queue.popleft()
            request = job.request
            if job.dropped:
                continue
            if isinstance(request, Swap) and request.key not in swapped:
                swapped.add(request.key)
                size += len(request.new.value) if request.new else 0
                jobs.append(job)
            else:
                (jobs if isinstance(request, Read) else later).append(job)
        queue.extendleft(reversed(later))
        return jobs

    def _trim_if_quiet(self) -> None:
        assert self._parallel_at is not None
        wait_s = self._parallel_at + TRIM_AFTER_S - self._loop.clock()
        # A connection that is in use during the trim would stay open beside the idle one.
        if wait_s > 0 or self._flights:
            self._loop.call_later(max(wait_s, TRIM_AFTER_S / 10), self._trim_if_quiet)
        else:
            self._parallel_at = None
            self._trim()
