"""A worker without threads or notifications that executes all due work when called. Used by ``JobDriver``."""

from __future__ import annotations

import math

from tenure.core.index import Want
from tenure.core.limits import LEASE_MAX_MS
from tenure.jobs import sweep
from tenure.jobs.attempt.claim import AttemptListener, Worker, owner_of
from tenure.jobs.attempt.rescue import rescue_all
from tenure.jobs.attempt.runners import Runner
from tenure.jobs.definition import Definition
from tenure.jobs.execution import direct
from tenure.jobs.execution.attempts import attempt_with_resources
from tenure.jobs.execution.resources import attempt_with_own_resources
from tenure.jobs.execution.ticker import register, tick
from tenure.jobs.model.records import WorkerRecord
from tenure.jobs.model.times import ms_of
from tenure.jobs.storage import capacity, queues


class InlineWorker:
    """Executes one job's due runs on demand. ``attempts`` increases whenever it has made an attempt."""

    def __init__(self, job: Definition, listener: AttemptListener | None = None) -> None:
        self._listener = listener or AttemptListener()
        self._job = job
        self._storage = job.io
        self.attempts = 0
        self._worker: Worker | None = None
        self._record: WorkerRecord | None = None
        self._registered = False
        self._sweep_at = math.inf
        self._waiting_since_ms = ms_of(job.storage.earliest())
        job.local.started_at = job.storage.monotonic()

    async def start(self) -> None:
        """Register the job and acquire a worker lease."""
        await direct.call(self._job, lambda runner: self._join())

    async def _join(self) -> Worker:
        job = self._job
        storage = self._storage
        if not self._registered:
            await register(job, storage, first=True)
            self._sweep_at = await sweep.next_sweep_at(job, storage)
            self._registered = True
        if self._worker is None or self._worker.lease.confidence == "lost":
            self.stop()
            # Use the longest lease time, so that few renewals are needed when a test advances the clock.
            lease = await storage.acquire(storage.new_worker_name(), LEASE_MAX_MS / 1000)
            assert lease is not None
            lease.lost.on_set(lease._release_soon)
            self._worker = Worker(lease, direct=True, listener=self._listener)
        await self._advertise(self._worker)
        return self._worker

    async def _advertise(self, worker: Worker) -> None:
        """Update the worker's record, and delete that of its previous lease."""
        job = self._job
        record = WorkerRecord(owner_of(worker.lease), worker.lease.node_id, {job.name: job.options.version})
        record.slowed = [job.name] if job.local.breaker.is_open else []
        if record != (previous := self._record):
            await self._storage.advertise(record)
            self._record = record
            if previous is not None and previous.lease != record.lease:
                await self._storage.remove_worker(previous.lease.name)

    def stop(self) -> None:
        """Release the worker lease, which also ends all of its claims."""
        if self._worker is not None:
            self._worker.lease._release_soon()
        self._worker = None

    async def work(self) -> float:
        """Execute runs until none is due, and return the Unix time at which the next one will be."""
        try:
            return await direct.call(self._job, self._work)
        except BaseException:
            self.stop()
            raise

    async def _work(self, runner: Runner) -> float:
        job = self._job
        storage = self._storage
        while (next_at := await self._once(await self._join(), runner)) is None:
            self.attempts += 1
        await storage.record_history(job.name)
        if storage.earliest() >= self._sweep_at:
            self._sweep_at = storage.earliest() + sweep.interval(job)
            await sweep.sweep_if_due(job, storage)
        return next_at

    async def _attempt_waiting(self, worker: Worker, runner: Runner) -> bool:
        """Attempt the oldest run whose resource has become free, and return whether there was one."""
        waiting = [run async for run in self._storage.runs(queues.of_state("waiting", self._job.name)) if run.wait]
        busy: set[str] = set()
        for run in sorted(waiting, key=lambda run: run.created):
            if run.wait is not None and run.wait.name not in busy:
                outcome = await attempt_with_own_resources(self._job, worker, runner, run)
                if outcome.kind == "attempted":
                    return True
                busy.add(outcome.busy)
        return False

    async def _once(self, worker: Worker, runner: Runner) -> float | None:
        """Start whatever is due first. Return None if a run has changed, or else the next due time."""
        job = self._job
        storage = self._storage
        if job.local.stopping.is_set():
            return math.inf
        if pause_s := job.local.breaker.pause_s(storage.monotonic()):
            return storage.now() + pause_s
        await storage.refresh_controls()
        await rescue_all(storage, worker, queues.of_state("running", job.name))
        await capacity.recheck(storage)
        if job.options.resources_of is not None and await self._attempt_waiting(worker, runner):
            return None
        (taken,) = await storage.take([Want("", job.due_queues(), job.options.version, 0)])
        if (wait_s := taken.next_in_s) <= 0:
            outcome = await attempt_with_resources(job, worker, runner)
            if outcome.kind in ("attempted", "taken"):
                return None
            wait_s = outcome.again_in_s
        next_at = storage.now() + wait_s
        if job.options.plan is not None:
            outcome, again_at = await tick(job, worker, runner, self._waiting_since_ms)
            if outcome.kind in ("attempted", "blocked"):
                self._waiting_since_ms = ms_of(storage.earliest())
            if outcome.kind in ("attempted", "taken"):
                return None
            next_at = min(next_at, again_at or job.options.plan.after(ms_of(storage.earliest())) / 1000)
        return next_at
