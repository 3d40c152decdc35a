"""APScheduler 4 (a pre-release): wrap the data store that your processes share, and each job fires in one of them.

All processes use the store under one identity. So the next leader finds the schedules and jobs that the last one had taken. A record tells
it which of these jobs were started: each start is written down under the lease's token first.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from contextlib import AsyncExitStack, suppress
from datetime import datetime, timedelta, timezone
from hashlib import sha256
from typing import Any, Final

from apscheduler import JobAdded, JobOutcome, JobResult, SchedulerStopped
from apscheduler.abc import DataStore

from tenure.aio_latch import AsyncLeaderLatch
from tenure.cluster.client import AsyncCoordinator, AsyncLease, Coordinator
from tenure.cluster.errors import CoordinationError
from tenure.options import ElectionOptions

__all__ = ["LeaderDataStore"]

log = logging.getLogger(__name__)

CLAIM_TIMEOUT_S: Final = 1.0
# The store must not take a job back by its own clock: it would count the job as running twice.
FOREVER: Final = timedelta(days=3650)
# A record outlives its job, because a former leader that was paused may still add a copy of the job.
KEEP_S: Final = 3600.0
SWEEP_EVERY_S: Final = 60.0


class _OneAtATime:
    """A data store whose calls do not overlap.

    The SQLAlchemy store reads rows after it has returned their connection to the pool. With SQLite, a write on it can then deadlock.
    """

    def __init__(self, store: Any) -> None:
        self._store = store
        self._lock = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            async with self._lock:
                return await found(*args, **kwargs)

        return call if inspect.iscoroutinefunction(found) else found


class LeaderDataStore:
    """A data store that gives schedules and jobs only to the process that leads. Use it with ``Scheduler`` or ``AsyncScheduler``.

    Args:
        store: the data store that all processes share.
        coordinator: blocking or asyncio. Close it after the scheduler.
        leader_name: the name that is led: one for all schedulers that share the store.
        leader_options: by default a lease of 3 s. That is how long jobs wait after the leader's machine has died.
        refresh: seconds after which the leader looks for schedules and jobs that other processes have added.
    """

    def __init__(
        self,
        store: Any,
        *,
        coordinator: Coordinator | AsyncCoordinator,
        leader_name: str = "apscheduler4",
        leader_options: ElectionOptions | None = None,
        refresh: float = 1.0,
    ) -> None:
        self._store = _OneAtATime(store)
        self._coordinator = coordinator if isinstance(coordinator, AsyncCoordinator) else coordinator.aio
        self._name = leader_name
        self._options = leader_options or ElectionOptions(lease_time=3.0)
        self._refresh = timedelta(seconds=refresh)
        self._latch: AsyncLeaderLatch | None = None
        self._running: set[object] = set()
        # The job and the token of a write that got no reply. If it was applied, nobody has started that job.
        self._unsure: tuple[object, int] | None = None
        self._swept_s = 0.0
        self._tasks: dict[str, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    @property
    def is_leader(self) -> bool:
        """Whether this process runs the jobs now."""
        return self._lease is not None

    @property
    def _lease(self) -> AsyncLease | None:
        return None if self._latch is None else self._latch.lease

    async def start(self, exit_stack: AsyncExitStack, event_broker: Any, logger: logging.Logger) -> None:
        await self._store.start(exit_stack, event_broker, logger)
        self._events = event_broker
        exit_stack.push_async_callback(self._resign)
        exit_stack.enter_context(event_broker.subscribe(lambda event: self._resign(), {SchedulerStopped}))

    async def _resign(self) -> None:
        latch, self._latch = self._latch, None
        self._running.clear()
        if latch is not None:
            await latch.close()

    async def acquire_schedules(self, scheduler_id: str, lease_duration: timedelta, limit: int) -> Any:
        """Wait until this process leads. Only a running scheduler calls this, so a process that only adds jobs never leads."""
        if self._latch is None:
            self._latch = AsyncLeaderLatch(self._coordinator, self._options)
            await self._latch.start(self._name)
        if not await self._latch.wait():
            return []
        with suppress(CoordinationError):
            await self._sweep()
        # The scheduler looks for jobs only after an event.
        for job in (await self._waiting())[:1]:
            await self._events.publish_local(JobAdded(job_id=job.id, task_id=job.task_id, schedule_id=job.schedule_id))
        return await self._store.acquire_schedules(self._name, lease_duration, limit)

    async def release_schedules(self, scheduler_id: str, results: Any) -> None:
        await self._store.release_schedules(self._name, results)

    async def get_next_schedule_run_time(self) -> datetime:
        latest = _now() + self._refresh
        due = await self._store.get_next_schedule_run_time() if self.is_leader else None
        return min(due or latest, latest)

    async def acquire_jobs(self, scheduler_id: str, lease_duration: timedelta, limit: int | None = None) -> list[Any]:
        """The jobs that this process may start, also those that an earlier leader had taken and not started."""
        lease = self._lease
        if lease is None:
            return []
        await self._store.acquire_jobs(self._name, FOREVER, limit)
        claimed = []
        try:
            for job in [job for job in await self._waiting() if job.acquired_by == self._name][:limit]:
                task = await self._store.get_task(job.task_id)
                if await self._claim(job, lease):
                    self._tasks[job.task_id] = task
                    self._running.add(job.id)
                    claimed.append(job)
                else:
                    await self.release_job(scheduler_id, job, JobResult.from_job(job, JobOutcome.abandoned))
        except CoordinationError as error:
            # The job stays in the store, for this process or for the next that leads.
            log.warning("apscheduler.postponed name=%s reason=%s", self._name, error)
        return claimed

    async def get_task(self, task_id: str) -> Any:
        """The scheduler calls this between a job's record and its start, when a kill loses the job. So the task was read before."""
        return self._tasks.pop(task_id, None) or await self._store.get_task(task_id)

    async def release_job(self, scheduler_id: str, job: Any, result: Any) -> None:
        # Another leader may have given the job up. The store must not count its end twice.
        if await self._store.get_jobs([job.id]):
            await self._store.release_job(scheduler_id, job, result)
        self._running.discard(job.id)

    async def _waiting(self) -> list[Any]:
        """The jobs in the store that do not run here, oldest first."""
        # A job may end while the store is read.
        running = set(self._running)
        return sorted((job for job in await self._store.get_jobs() if job.id not in running), key=lambda job: job.created_at)

    async def _claim(self, job: Any, lease: AsyncLease) -> bool:
        """Write down that the job starts now. False if it has started before, or another job for the same time of its schedule has."""
        records, key = self._coordinator.records, self._key(job.schedule_id or job.id)
        due = (job.original_scheduled_time or job.created_at).timestamp()
        record = await records.get(key, timeout=CLAIM_TIMEOUT_S)
        if record is not None and json.loads(record.value)["due"] >= due and self._unsure != (job.id, record.token):
            # Only the leader may give a job up: it may be running in the next one.
            lease.check()
            return False
        self._unsure = job.id, lease.token
        await records.put(key, json.dumps({"due": due, "at": _now().timestamp()}).encode(), lease=lease, timeout=CLAIM_TIMEOUT_S)
        self._unsure = None
        return True

    async def _sweep(self) -> None:
        """Delete old records of schedules and jobs that are over: the nodes keep a limited number."""
        now_s = _now().timestamp()
        if abs(now_s - self._swept_s) < SWEEP_EVERY_S:
            return
        self._swept_s = now_s
        used = {self._key(schedule.id) for schedule in await self._store.get_schedules() if schedule.next_fire_time}
        used |= {self._key(job.schedule_id or job.id) for job in await self._store.get_jobs()}
        records = self._coordinator.records
        async for key, record in records.list(f"{self._name}/started/", timeout=CLAIM_TIMEOUT_S):
            if key not in used and json.loads(record.value)["at"] < now_s - KEEP_S:
                await records.delete(key, lease=self._lease, expected_version=record.version, timeout=CLAIM_TIMEOUT_S)

    def _key(self, identifier: object) -> str:
        return f"{self._name}/started/{sha256(str(identifier).encode()).hexdigest()[:32]}"


DataStore.register(LeaderDataStore)


def _now() -> datetime:
    return datetime.now(timezone.utc)
