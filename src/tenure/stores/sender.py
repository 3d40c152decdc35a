"""Batches requests to the store, and decides how many connections to use.

A process normally has one call in flight. Requests that arrive in the meantime form the next batch, so a lightly loaded
process needs only one connection. If that connection stays busy, because of load or because a call hangs, more
connections are used, up to the limit. One of them is reserved for lease renewals.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from tenure.runtime.call_loop import CallLoop
from tenure.runtime.env import Timer
from tenure.stores.rules.requests import StoreRequest
from tenure.stores.store import BATCH_MAX_REQUESTS, Read, Swap

BATCH_MAX_BYTES: Final = 1 << 20
# Additional connections are used once the first one has been continuously busy for at least ``BUSY_S`` seconds and at
# least ``BUSY_ROUND_TRIPS`` round trips.
BUSY_S: Final = 0.25
BUSY_ROUND_TRIPS: Final = 6
# Unless a call hangs, the writes of runs use an additional connection only once this many requests are waiting.
PARALLEL_BATCH_MIN: Final = BATCH_MAX_REQUESTS // 2
# A second connection helps if the first one hangs. If the second one hangs too, more would only add load to a store
# that is already struggling.
STALLED_CALLS: Final = 2
# Additional connections are closed after they have been unused for this long.
TRIM_AFTER_S: Final = 1.0
# After a call that fails or takes longer than ``SLOW_CALL_S``, the store counts as slow until it responds quickly, or
# for at most ``SLOW_STORE_S`` seconds.
SLOW_CALL_S: Final = 1.0
SLOW_STORE_S: Final = 10.0


class RequestOwner(Protocol):
    """The task that a request belongs to. See ``Task`` for the attributes."""

    urgent: bool
    background: bool
    retrying: bool
    stuck_after_s: float

    def delivered(self, pending: PendingRequest, answer: Any) -> None: ...


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request that is queued or in flight.

    Attributes:
        until: the time at which the request times out.
        sent: whether the request was passed to the adapter, and may therefore take effect.
        dropped: whether the owner has abandoned the request.
    """

    owner: RequestOwner
    request: StoreRequest
    until: float
    sent: bool = False
    sent_at: float = 0.0
    dropped: bool = False


def _retry_position(queue: deque[PendingRequest]) -> int:
    """Return the queue position for the request of a task whose last swap was rejected.

    At the back of a long queue, the next swap would be stale again by the time it is sent, so the task might never
    succeed. Retries therefore go near the front, where they alternate with other requests so that neither kind starves.
    """
    for place, (before, after) in enumerate(itertools.pairwise(queue), 1):
        if not (before.owner.retrying or after.owner.retrying):
            return place
    return len(queue)


class Sender:
    """Schedules one process's requests onto the available connections. It runs on the I/O thread.

    Args:
        dispatch: a function that sends a batch to the store in one call. It must always call ``finished`` afterwards,
            even on failure.
        trim: a function that closes the connections that are no longer needed.

    Attributes:
        limit: the maximum number of concurrent calls.
        round_trip_s: an estimate of how long a call takes.
    """

    def __init__(
        self,
        loop: CallLoop,
        dispatch: Callable[[list[PendingRequest]], object],
        trim: Callable[[], object],
        batches: bool,
    ) -> None:
        self._loop = loop
        self._dispatch = dispatch
        self._trim = trim
        self._batches = batches
        self.limit = 1
        self._urgent: deque[PendingRequest] = deque()
        self._ordinary: deque[PendingRequest] = deque()
        # Each call in flight is represented by the first request of its batch.
        self._in_flight: set[PendingRequest] = set()
        self._busy_since = 0.0
        self._answered_at = self.round_trip_s = 0.0
        self._slow_until = float("inf")
        self._paused = False
        self._timer: tuple[float, Timer] | None = None
        self._parallel_at: float | None = None

    @property
    def batches(self) -> bool:
        """Whether one call can carry several requests."""
        return self._batches

    def add(self, *batch: PendingRequest) -> None:
        if not (self._in_flight or self._paused):
            self._busy_since = self._loop.clock()
        owner = batch[0].owner
        queue = self._urgent if owner.urgent else self._ordinary
        for pending in batch:
            queue.insert(_retry_position(queue) if owner.retrying else len(queue), pending)
        if self._prefers_batch(batch[0].request):
            # Let the writes of runs that end or begin together share a call.
            self._loop.post(self._pump)
        else:
            self._pump()

    def _prefers_batch(self, request: StoreRequest) -> bool:
        """Return whether this is the write of a run, for which fewer commits matter more than one round trip."""
        return self._batches and isinstance(request, Swap) and bool(request.new and request.new.position)

    def finished(self, batch: list[PendingRequest], answers: list[Any]) -> None:
        """Deliver the responses to their tasks. The requests that those tasks make next are batched together."""
        self._in_flight.remove(batch[0])
        now = self._loop.clock()
        if self._in_flight and self._parallel_at is not None:
            self._parallel_at = now
        failed = isinstance(answers[0], Exception)
        self._slow_until = now + SLOW_STORE_S if failed or now - batch[0].sent_at > SLOW_CALL_S else now
        if not failed:
            self._answered_at = now
            # The estimate falls quickly but rises slowly, so that one slow call is not mistaken for network latency.
            self.round_trip_s = min(now - batch[0].sent_at, self.round_trip_s * 1.5 + 0.005)
        self._paused = True
        try:
            for pending, answer in zip(batch, answers, strict=True):
                if not pending.dropped:
                    pending.owner.delivered(pending, answer)
        finally:
            self._paused = False
        self._pump(idle=False)

    def _pump(self, *, idle: bool = True) -> None:
        """Start the calls that may start. Unless ``idle``, the first one gets a connection that was just in use."""
        if self._paused:
            return
        for queue in (self._urgent, self._ordinary):
            while queue:
                if queue[0].dropped:
                    queue.popleft()
                elif self._may_start(queue):
                    self._start(queue, idle)
                    idle = True
                else:
                    break

    def _may_start(self, queue: deque[PendingRequest]) -> bool:
        owner = queue[0].owner
        in_flight = self._in_flight
        if not in_flight:
            return True
        if len(in_flight) >= self.limit:
            return False
        if not owner.urgent and sum(not pending.owner.urgent for pending in in_flight) >= self.limit - 1:
            return False
        busy_s = max(BUSY_S, BUSY_ROUND_TRIPS * self.round_trip_s)
        if not owner.urgent and len(in_flight) >= STALLED_CALLS and self._answered_at < self._loop.clock() - busy_s:
            return False
        since = self._busy_since
        if self._prefers_batch(queue[0].request) and len(queue) < PARALLEL_BATCH_MIN:
            since = min(pending.sent_at for pending in in_flight)
        at = since + (min(busy_s, owner.stuck_after_s) if owner.urgent else busy_s)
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

    def _start(self, queue: deque[PendingRequest], idle: bool) -> None:
        batch = self._take(queue)
        now = self._loop.clock()
        if self._in_flight:
            if self._parallel_at is None:
                self._loop.call_later(TRIM_AFTER_S, self._trim_if_quiet)
            self._parallel_at = now
        self._in_flight.add(batch[0])
        # A firewall may have silently dropped the idle connections. A timeout makes the adapter close them all, so keep
        # half of the time for the task's retry. A slow store needs all of the time instead, and the timeout of a
        # background task, such as a renewal, already leaves room for retries.
        may_be_dropped = idle and self._slow_until <= now
        for pending in batch:
            pending.sent = True
            pending.sent_at = now
            if may_be_dropped and not pending.owner.background:
                pending.until = min(pending.until, max(now + SLOW_CALL_S, (now + pending.until) / 2))
        self._dispatch(batch)

    def _take(self, queue: deque[PendingRequest]) -> list[PendingRequest]:
        """Remove the first request from the queue, along with as many others as can be batched with it."""
        if not self._batches or len(queue) == 1 or not isinstance(queue[0].request, (Read, Swap)):
            first = queue.popleft()
            # Move this task's remaining requests to the back, so that it does not starve other tasks.
            queue.rotate(-sum(1 for _ in itertools.takewhile(lambda pending: pending.owner is first.owner, queue)))
            return [first]
        batch: list[PendingRequest] = []
        later: list[PendingRequest] = []
        swapped: set[str] = set()
        size = 0
        while queue and len(batch) + len(later) < BATCH_MAX_REQUESTS and size < BATCH_MAX_BYTES:
            pending = queue.popleft()
            request = pending.request
            if pending.dropped:
                continue
            if isinstance(request, Swap) and request.key not in swapped:
                swapped.add(request.key)
                size += len(request.new.value) if request.new else 0
                batch.append(pending)
            else:
                (batch if isinstance(request, Read) else later).append(pending)
        queue.extendleft(reversed(later))
        return batch

    def _trim_if_quiet(self) -> None:
        assert self._parallel_at is not None
        wait_s = self._parallel_at + TRIM_AFTER_S - self._loop.clock()
        # Wait until no call is in flight, because trimming cannot close a connection that is in use.
        if wait_s > 0 or self._in_flight:
            self._loop.call_later(max(wait_s, TRIM_AFTER_S / 10), self._trim_if_quiet)
        else:
            self._parallel_at = None
            self._trim()
