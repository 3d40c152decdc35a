"""A worker without threads or notifications that executes all due work when called. Used by ``JobDriver``."""

from __future__ import annotations

import math

from tenure.core.limits import LEASE_MAX_MS
from tenure.jobs import states, sweep
from tenure.jobs.attempt.claim import owner_of
from tenure.jobs.client import DirectWorker
from tenure.jobs.definition import Definition
from tenure.jobs.executor import work_on
from tenure.jobs.records import WorkerRecord
from tenure.jobs.storage import slot
from tenure.jobs.ticker import register, tick
from tenure.jobs.times import ms_of


class InlineWorker:
    """Executes one job's due runs on demand. ``attempts`` increases whenever it has made an attempt."""

    def __init__(self, job: Definition) -> None:
        self._job, self._storage = job, job.storage
        self.attempts = 0
        self._worker: DirectWorker | None = None
        self._advertised: str | None = None
        self._registered = False
        self._sweep_at = math.inf
        self._waiting_since_ms = ms_of(job.storage.earliest())
        job.started_at = job.storage.monotonic()

    async def start(self) -> DirectWorker:
        """Register the job and acquire a worker lease, unless that has already been done."""
        job, storage = self._job, self._storage
        if not self._registered:
            await register(job, storage, first=True)
            self._registered, self._sweep_at = True, await sweep.next_sweep_at(job, storage)
        if self._worker is None or self._worker.lease.confidence == "lost":
            self.stop()
            # Use the longest lease time, so that few renewals are needed when a test advances the clock.
            lease = await storage.acquire(storage.new_worker_name(), LEASE_MAX_MS / 1000)
            assert lease is not None
            lease.lost.on_set(lease._release_soon)
            self._worker = DirectWorker(lease)
            self._worker.controls_age_s = 0.0
            await storage.advertise(WorkerRecord(owner_of(lease), lease.node_id, {job.name: job.version}))
            previous, self._advertised = self._advertised, lease.name
            if previous is not None:
                await storage.remove_worker(previous)
        return self._worker

    def stop(self) -> None:
        """Release the worker lease, which also ends all of its claims."""
        if self._worker is not None:
            self._worker.lease._release_soon()
        self._worker = None

    async def work(self) -> float:
        """Execute runs until none is due, and return the Unix time at which the next one will be."""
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
        """Make one pass over the due work. Return None if an attempt was made, or else the next due time."""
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
