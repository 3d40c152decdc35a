"""What the raft group looked like a moment ago, read once for everybody who looks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import UsageError
from tenure.core.jobs.registry import JobState
from tenure.core.jobs.runs import Doubt
from tenure.core.values import ClusterStatus, LeaseInfo

T = TypeVar("T")

LEAST_AGE_S: Final = 0.5
# Reading the leases takes at most this part of the time, however many there are.
SHARE: Final = 0.1
TIMEOUT_S: Final = 1.0


class _Picture(Generic[T]):
    """One thing that is read again when somebody asks and it is too old. Reading takes at most the part ``share`` of the time."""

    def __init__(self, clock: Callable[[], float], read: Callable[[], Awaitable[T]], share: float) -> None:
        self._clock = clock
        self._read = read
        self._share = share
        self._reading: asyncio.Task[T] | None = None
        self._value: T | None = None
        self._good_until = self.taken_at = float("-inf")

    async def get(self, *, fresh: bool) -> T:
        if self._value is not None and not fresh and self._clock() < self._good_until:
            return self._value
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._take())
        return await asyncio.shield(self._reading)

    async def _take(self) -> T:
        began = self._clock()
        value = await self._read()
        self.taken_at = self._clock()
        self._good_until = self.taken_at + max(LEAST_AGE_S, (self.taken_at - began) / self._share)
        self._value = value
        return value


class Snapshots:
    """Status and leases of one raft group."""

    def __init__(self, coordinator: AsyncCoordinator) -> None:
        self._coordinator = coordinator
        self._clock = coordinator.blocking.monotonic
        self._status = _Picture(self._clock, lambda: coordinator.status(timeout=TIMEOUT_S), 1.0)
        self._jobs = _Picture(self._clock, self._read_jobs, SHARE)
        self._leases = _Picture(self._clock, self._list, SHARE)

    async def status(self, *, fresh: bool = False) -> ClusterStatus | None:
        """None on a store."""
        return await self._status.get(fresh=fresh) if self._coordinator.promises.raft_group else None

    async def leases(self, *, fresh: bool = False) -> list[LeaseInfo]:
        """Every live lease, by name and slot."""
        return await self._leases.get(fresh=fresh)

    async def jobs(self, *, fresh: bool = False) -> tuple[list[JobState], list[Doubt]]:
        """All jobs and schedules, and the calls that may have happened twice."""
        return await self._jobs.get(fresh=fresh)

    async def _read_jobs(self) -> tuple[list[JobState], list[Doubt]]:
        jobs, found = self._coordinator.jobs, []
        for name in await jobs.names():
            # Any client can write anything into a record.
            with contextlib.suppress(UsageError):
                found.append(await jobs.state(name))
        return found, await jobs.twice()

    def age_s(self) -> float:
        """How old the list of leases is."""
        return self._clock() - self._leases.taken_at

    async def _list(self) -> list[LeaseInfo]:
        return [lease async for lease in self._coordinator.leases()]
