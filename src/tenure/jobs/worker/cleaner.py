"""Keeps the histories of a worker's jobs up to date, and deletes their old records."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from tenure.jobs import sweep
from tenure.jobs.definition import Definition
from tenure.jobs.worker.periodic import PeriodicTasks, log_retry
from tenure.jobs.worker.served import ServedJob

HISTORY_S: Final = 2.0
# How often the cleaner checks the backend's capacity and the clock.
CHECK_S: Final = 50.0
SWEEP_RETRY_S: Final = 15.0


class Cleaner:
    """Runs the history updates and the sweeps of ``jobs``, one job at a time."""

    def __init__(self, periodic_tasks: PeriodicTasks, jobs: Sequence[ServedJob]) -> None:
        self._storage = periodic_tasks.storage
        self._jobs = jobs
        self._historian = periodic_tasks.add(self._record_history)
        self.sweeper = periodic_tasks.add(self._sweep)
        self._check_capacity_at = 0.0

    def attempt_ended(self, job: Definition) -> None:
        self._historian.request(HISTORY_S)
        if sweep.needs_early_sweep(job):
            self.sweeper.request()

    async def _record_history(self) -> float:
        for name in sorted({served.job.name for served in self._jobs}):
            try:
                await self._storage.record_history(name)
            except Exception as error:
                log_retry(self._storage, name, error)
        return math.inf

    async def _sweep(self) -> float:
        storage = self._storage
        if storage.monotonic() >= self._check_capacity_at:
            self._check_capacity_at = storage.monotonic() + CHECK_S
            if storage.backend.limits_records and await storage.capacity_used() > sweep.EARLY_SWEEP_THRESHOLD:
                for served in self._jobs:
                    served.job.local.attempts_since_sweep = sweep.SHRINK_AFTER_ATTEMPTS
        for served in sorted(self._jobs, key=lambda each: each.sweep_at):
            if served.sweep_at <= storage.earliest() or sweep.needs_early_sweep(served.job):
                await self._sweep_one(served)
        return max(0.0, min([CHECK_S, *(served.sweep_at - storage.earliest() for served in self._jobs)]))

    async def _sweep_one(self, served: ServedJob) -> None:
        job = served.job
        storage = self._storage
        served.sweep_at = storage.earliest() + min(sweep.interval(job), SWEEP_RETRY_S)
        try:
            await sweep.sweep_if_due(job, storage)
            served.sweep_at = await sweep.next_sweep_at(job, storage)
        except Exception as error:
            log_retry(storage, job.name, error)
