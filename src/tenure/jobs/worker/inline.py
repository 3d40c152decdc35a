"""A worker without threads or notifications, which does everything that is due when it is called. ``JobDriver`` is built on it."""

from __future__ import annotations

import math

from tenure.core.limits import LEASE_MAX_MS
from tenure.jobs import states, sweep
from tenure.jobs.attempt.claim import owner_of
from tenure.jobs.client import Caller
from tenure.jobs.definition import Definition
from tenure.jobs.executor import work_on
from tenure.jobs.records import WorkerRecord
from tenure.jobs.storage import slot
from tenure.jobs.ticker import register, tick
from tenure.jobs.times import ms_of


class InlineWorker:
    """``attempts`` rises whenever it has made an attempt."""

    def __init__(self, job: Definition) -> None:
        self._job, self._storage = job, job.storage
        self.attempts = 0
        self._caller: Caller | None = None
        self._advertised: str | None = None
        self._registered = False
        self._sweep_at = math.inf
        self._waiting_since_ms = ms_of(job.storage.earliest())
        job.started_at = job.storage.monotonic()

    async def start(self) -> Caller:
        """Register the job and take a lease, unless that has happened already."""
        job, storage = self._job, self._storage
        if not self._registered:
            await register(job, storage, first=True)
            self._registered, self._sweep_at = True, await sweep.next_turn(job, storage)
        if self._caller is None or self._caller.lease.confidence == "lost":
            self.stop()
            # A long lease needs few renewals while a test moves the clock.
            lease = await storage.acquire(storage.new_worker_name(), LEASE_MAX_MS / 1000)
            assert lease is not None
            lease.lost.on_set(lease.release_soon)
            self._caller = Caller(lease)
            self._caller.controls_age_s = 0.0
            await storage.advertise(WorkerRecord(owner_of(lease), lease.node_id, {job.name: job.version}))
            previous, self._advertised = self._advertised, lease.name
            if previous is not None:
                await storage.remove_worker(previous)
        return self._caller

    def stop(self) -> None:
        """Give up the lease, and with it every claim."""
        if self._caller is not None:
            self._caller.lease.release_soon()
        self._caller = None

    async def work(self) -> float:
        """Work until nothing is due. Returns when something will be, in seconds since 1970."""
        try:
            await self.start()
            while (next_at := await self._once()) is None:
                self.attempts += 1
        except BaseException:
            self.stop()
            raise
        job, storage = self._job, self._storage
        await storage.record_history(job.name)
        if storage.earliest() >= self._sweep_at:
            self._sweep_at = storage.earliest() + sweep.interval(job)
            await sweep.sweep_if_due(job, storage)
        return next_at

    async def _once(self) -> float | None:
        """Returns None if anything has changed."""
        job, storage = self._job, self._storage
        next_at, changed = math.inf, False
        for entry in sorted(
            await storage.open_entries(job.name), key=lambda entry: entry.run.wake_at or entry.run.created
        ):
            if (due := states.ready_at(entry.run)) is not None and due > storage.now():
                next_at = min(next_at, due)
            elif due is not None and not job.stopping.is_set():
                changed |= (await work_on(job, await self.start(), slot(entry.run.id), entry.key)).kind == "attempted"
        if job.plan is not None and not changed and not job.stopping.is_set():
            outcome, again_at = await tick(job, await self.start(), self._waiting_since_ms)
            changed = outcome.kind == "attempted"
            if outcome.kind in ("attempted", "blocked"):
                self._waiting_since_ms = ms_of(storage.earliest())
            next_at = min(next_at, again_at or job.plan.after(ms_of(storage.earliest())) / 1000)
        return None if changed else next_at
