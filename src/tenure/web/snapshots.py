"""Cached snapshots of the jobs, the leases and the backend's status, shared by all dashboard users."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, TypeVar

from tenure._coordinator import AsyncCoordinator
from tenure.core.errors import CoordinationError
from tenure.core.values import ClusterStatus, LeaseInfo
from tenure.jobs.status import RunFailure, read_failures, read_status
from tenure.jobs.storage import JobStorage
from tenure.web.holders import read_holders
from tenure.web.jobs import JobView, summarize
from tenure.web.responses import ROWS_MAX

T = TypeVar("T")

MIN_AGE_S: Final = 0.5
# On a store, a snapshot is cached for at least this many poll intervals.
MIN_AGE_POLL_INTERVALS: Final = 2
# Spend at most this fraction of the time on reading leases or jobs, by caching slow reads for longer.
TIME_FRACTION_MAX: Final = 0.1
# The upper limit for how long a snapshot is cached.
MAX_AGE_S: Final = 30.0
# If a read is too slow for a Prometheus scrape, the previous snapshot is served up to this age.
SCRAPE_MAX_AGE_S: Final = 180.0
TIMEOUT_S: Final = 1.0


class _Cache(Generic[T]):
    """A cached value that is refreshed on demand.

    The slower a read is, the longer its result is cached. ``share`` is the approximate maximum fraction of time to
    spend on reading.
    """

    def __init__(self, coordinator: AsyncCoordinator, read: Callable[[], Awaitable[T]], share: float) -> None:
        self._coordinator = coordinator
        self._clock = coordinator.blocking.monotonic
        self._read = read
        self._share = share
        self._reading: asyncio.Task[T] | None = None
        self.last: T | None = None
        self._valid_until = self._taken_at = self._expired_at = float("-inf")

    async def get(self, *, fresh: bool = False) -> T:
        if (last := self.last) is not None and not fresh and self._clock() < self._valid_until:
            return last
        reading = self._reading
        # Under WSGI, each request has its own event loop, so a task from another loop cannot be awaited.
        if reading is None or reading.done() or reading.get_loop() is not asyncio.get_running_loop():
            reading = self._reading = asyncio.create_task(self._refresh())
            # Retrieve the exception, because all waiting requests may be gone by the time the read fails.
            reading.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(reading)

    async def for_scrape(self, timeout_s: float) -> T | None:
        """Like ``get``, but if the read is slow, return the previous value, or None if that is too old."""
        try:
            return await asyncio.wait_for(self.get(), timeout_s)
        except asyncio.TimeoutError:
            return self.last if self.age_s() < SCRAPE_MAX_AGE_S else None

    def expire(self) -> None:
        """Invalidate the cache, including the result of a read that is already in flight."""
        self._valid_until = self._expired_at = self._clock()

    def age_s(self) -> float:
        return self._clock() - self._taken_at

    async def _refresh(self) -> T:
        began = self._clock()
        try:
            self.last = taken = await self._read()
        except Exception:
            self.last = None
            raise
        self._taken_at = self._clock()
        if began >= self._expired_at:
            min_age_s = max(MIN_AGE_S, MIN_AGE_POLL_INTERVALS * self._coordinator.promises.poll_interval)
            self._valid_until = self._taken_at + max(min_age_s, min(MAX_AGE_S, (self._taken_at - began) / self._share))
        return taken


class Snapshots:
    """The cached snapshots for one coordinator.

    Attributes:
        leases: all current leases, sorted by name and slot.
        jobs: the time at which the read started, and all jobs and schedules.
        holders: the current and past holders of each lease in ``names``.
        problems: the result of the health check.
        ready: whether the backend can grant leases.
    """

    def __init__(self, coordinator: AsyncCoordinator, names: Sequence[str] = ()) -> None:
        self._coordinator = coordinator
        self.storage = JobStorage(coordinator)
        self._status = _Cache(coordinator, lambda: coordinator.status(timeout=TIMEOUT_S), 1.0)
        self.ready = _Cache(coordinator, lambda: coordinator.ready(timeout=2 * TIMEOUT_S), 1.0)
        self.jobs = _Cache(coordinator, self._read_jobs, TIME_FRACTION_MAX)
        self.problems = _Cache(coordinator, coordinator.problems, TIME_FRACTION_MAX)
        self.leases = _Cache(coordinator, self._list, TIME_FRACTION_MAX)
        self.holders = _Cache(coordinator, lambda: read_holders(coordinator, names), TIME_FRACTION_MAX)
        self._failures: tuple[str, _Cache[list[RunFailure]]] | None = None

    def failures(self, name: str) -> _Cache[list[RunFailure]]:
        """Return the cache of a job's failures. To limit memory, only the last requested job is kept."""
        if (kept := self._failures) is None or kept[0] != name:
            kept = self._failures = (
                name,
                _Cache(self._coordinator, lambda: read_failures(self.storage, name), TIME_FRACTION_MAX),
            )
        return kept[1]

    async def status(self, *, fresh: bool = False) -> ClusterStatus | None:
        """Return the status of the Raft group, or None if the backend is not a Raft group."""
        return await self._status.get(fresh=fresh) if self._coordinator.promises.raft_group else None

    async def jobs_for_scrape(self, timeout_s: float) -> list[JobView] | None:
        """Return the jobs for a Prometheus scrape, or None if they cannot be read.

        If the read is slow, the previous snapshot is returned instead, but only while the backend is available.
        """
        try:
            found, ready = await asyncio.gather(self.jobs.for_scrape(timeout_s), self.ready.get())
        except CoordinationError:
            return None
        return found[1] if found is not None and ready else None

    async def _read_jobs(self) -> tuple[float, list[JobView]]:
        # Take the time before reading, so that a slow read does not make runs look overdue.
        now = self.storage.now()
        statuses = await read_status(self.storage)
        # Summarize in a thread, to avoid blocking the event loop, which may belong to the user's application.
        return now, await asyncio.to_thread(summarize, statuses, now, ROWS_MAX)

    async def _list(self) -> list[LeaseInfo]:
        return [lease async for lease in self._coordinator.leases()]
