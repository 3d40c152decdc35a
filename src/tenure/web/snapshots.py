"""Recent pictures of the jobs, the leases and the Raft group, which all viewers share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, TypeVar

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import CoordinationError
from tenure.core.values import ClusterStatus, LeaseInfo
from tenure.jobs.status import RunFailure, read_failures, read_status
from tenure.jobs.storage import JobStorage
from tenure.web.answers import ROWS_MAX
from tenure.web.holders import read_holders
from tenure.web.jobs import JobView, summarize

T = TypeVar("T")

LEAST_AGE_S: Final = 0.5
# On a store, a picture lasts for this many of its poll intervals.
POLLS: Final = 2
# Reading the leases or the jobs takes at most this part of the time, however many there are.
SHARE: Final = 0.1
# However, no picture is used for longer than this before it is read again.
MOST_AGE_S: Final = 30.0
# If reading the jobs takes longer than a scrape can wait, the previous picture is used up to this age.
SCRAPED_AGE_S: Final = 180.0
TIMEOUT_S: Final = 1.0


class _Picture(Generic[T]):
    """One thing that is read again when somebody asks and it is too old. Reading takes at most the part ``share`` of the time."""

    def __init__(self, coordinator: AsyncCoordinator, read: Callable[[], Awaitable[T]], share: float) -> None:
        self._coordinator = coordinator
        self._clock = coordinator.blocking.monotonic
        self._read = read
        self._share = share
        self._reading: asyncio.Task[T] | None = None
        self.last: T | None = None
        self._good_until = self._taken_at = self._expired_at = float("-inf")

    async def get(self, *, fresh: bool = False) -> T:
        if (last := self.last) is not None and not fresh and self._clock() < self._good_until:
            return last
        reading = self._reading
        # Under WSGI, each request has an event loop of its own.
        if reading is None or reading.done() or reading.get_loop() is not asyncio.get_running_loop():
            reading = self._reading = asyncio.create_task(self._take())
            # Whoever has asked may be gone when it fails.
            reading.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(reading)

    def expire(self) -> None:
        """Something has changed, which a reading that is under way may not have seen."""
        self._good_until = self._expired_at = self._clock()

    def age_s(self) -> float:
        return self._clock() - self._taken_at

    async def _take(self) -> T:
        began = self._clock()
        try:
            self.last = taken = await self._read()
        except Exception:
            self.last = None
            raise
        self._taken_at = self._clock()
        if began >= self._expired_at:
            least = max(LEAST_AGE_S, POLLS * self._coordinator.promises.poll_interval)
            self._good_until = self._taken_at + max(least, min(MOST_AGE_S, (self._taken_at - began) / self._share))
        return taken


class Snapshots:
    """The pictures of one coordinator.

    Attributes:
        leases: every live lease, by name and slot.
        jobs: all jobs and schedules, and the time at which reading them began.
        holders: the current and former holders of each of ``names``.
        ready: whether the backend can grant leases.
    """

    def __init__(self, coordinator: AsyncCoordinator, names: Sequence[str] = ()) -> None:
        self._coordinator = coordinator
        self.storage = JobStorage(coordinator)
        self._status = _Picture(coordinator, lambda: coordinator.status(timeout=TIMEOUT_S), 1.0)
        self.ready = _Picture(coordinator, lambda: coordinator.ready(timeout=2 * TIMEOUT_S), 1.0)
        self.jobs = _Picture(coordinator, self._read_jobs, SHARE)
        self.leases = _Picture(coordinator, self._list, SHARE)
        self.holders = _Picture(coordinator, lambda: read_holders(coordinator, names), SHARE)
        self._failures: tuple[str, _Picture[list[RunFailure]]] | None = None

    def failures(self, name: str) -> _Picture[list[RunFailure]]:
        """Only those of the job that was last asked for stay in memory."""
        if (kept := self._failures) is None or kept[0] != name:
            kept = self._failures = name, _Picture(self._coordinator, lambda: read_failures(self.storage, name), SHARE)
        return kept[1]

    async def status(self, *, fresh: bool = False) -> ClusterStatus | None:
        """None on a store."""
        return await self._status.get(fresh=fresh) if self._coordinator.promises.raft_group else None

    async def jobs_for_scrape(self, timeout_s: float) -> list[JobView] | None:
        """None if the jobs cannot be read. An earlier picture stands in for a slow reading, but never during an outage."""

        async def read() -> tuple[float, list[JobView]] | None:
            try:
                return await asyncio.wait_for(self.jobs.get(), timeout_s)
            except asyncio.TimeoutError:
                return self.jobs.last if self.jobs.age_s() < SCRAPED_AGE_S else None

        try:
            found, ready = await asyncio.gather(read(), self.ready.get())
        except CoordinationError:
            return None
        return found[1] if found is not None and ready else None

    async def _read_jobs(self) -> tuple[float, list[JobView]]:
        # Work that is done while a long listing is read must not look late.
        now = self.storage.now()
        statuses = await read_status(self.storage)
        # The event loop may be that of the user's application.
        return now, await asyncio.to_thread(summarize, statuses, now, ROWS_MAX)

    async def _list(self) -> list[LeaseInfo]:
        return [lease async for lease in self._coordinator.leases()]
