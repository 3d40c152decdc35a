"""Implements ``job.run``, which works in processes that have not started the job."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Final

from tenure.core.errors import CoordinationError
from tenure.electors.context import AnyLease
from tenure.jobs import status, sweep
from tenure.jobs.attempt.claim import Claim, owner_of
from tenure.jobs.closing import ActiveJob
from tenure.jobs.definition import Definition
from tenure.jobs.executor import LEASE_WAIT_S, attempt, check_claimable, holding
from tenure.jobs.records import Owner
from tenure.jobs.status import RunState
from tenure.jobs.storage import run_lease_name, slot
from tenure.jobs.submission import Submitter
from tenure.jobs.values import RunId

# ``job.run`` receives no notifications, so it checks for a pause at this interval.
CONTROLS_MAX_AGE_S: Final = 0.5
DRAIN_POLL_S: Final = 0.1
HISTORY_S: Final = 2.0


class DirectWorker:
    """A ``Worker`` that executes runs without a dispatcher, as ``job.run`` does. Its claim ends with its lease."""

    controls_age_s = CONTROLS_MAX_AGE_S
    resource_wait_s = LEASE_WAIT_S
    in_callers_thread = True

    def __init__(self, lease: AnyLease) -> None:
        self.lease = lease

    def is_alive(self, owner: Owner) -> bool | None:
        return None

    def began(self, claim: Claim) -> None:
        pass

    def ended(self, claim: Claim) -> None:
        pass


class Client:
    """Directly executes runs of one job. Safe to use from any thread or task."""

    def __init__(self, job: Definition) -> None:
        self._job, self._storage = job, job.storage
        self.submitter = Submitter(job)
        self._history_at = self._sweep_at = -math.inf
        self._attempts = 0

    async def run(self, id: RunId, args: Sequence[object]) -> RunState:
        """Submit a run and make one attempt, unless it is not due or another worker holds it."""
        backend, stopping = self._storage.backend, self._job.stopping
        active = ActiveJob(self._job)
        try:
            while True:
                while self._job.waits_for_drain(direct=True) and not stopping.is_set():
                    await self._storage.sleep(DRAIN_POLL_S)
                notified = backend.drain_period()
                state = await self._run(id, args)
                # If a drain has interrupted the attempt, continue afterwards, because the job may have no worker.
                if state.state != "ready" or backend.drain_period() == notified or stopping.is_set():
                    return state
        finally:
            active.forget()

    async def _run(self, id: RunId, args: Sequence[object]) -> RunState:
        job, storage, new = self._job, self._storage, await self.submitter.prepare(id, args)
        id = new.id
        await storage.refresh_controls()
        async with (
            holding(job, [run_lease_name(job.name, id)], 0.0) as own,
            holding(job, job.resources if own else (), 0.0) as resources,
        ):
            worker = DirectWorker(own[0]) if own and resources is not None else None
            if worker and not storage.control(job.name).blocks_run(job.version):
                # Create the run with this process as its owner, so that no worker claims it first.
                new.owner = owner_of(worker.lease)
            if not await self.submitter.create(new):
                await storage.wake_if_resolved(job.name, id)
            if (
                worker
                and (run := await storage.load(job.name, slot(id)))
                and not await check_claimable(job, worker, run)
            ):
                await attempt(job, worker, run, resources or ())
        with contextlib.suppress(CoordinationError):
            await self._maintain()
        return await status.read_run(storage, job.name, id) or status.run_state(new)

    async def _maintain(self) -> None:
        """Periodically update the history and delete old records, since a job used only from scripts has no worker."""
        job, storage, now = self._job, self._storage, self._storage.monotonic()
        self._attempts += 1
        if now >= self._history_at:
            self._history_at = now + HISTORY_S
            await storage.record_history(job.name)
        if (early := sweep.needs_early_sweep(storage, self._attempts)) or now >= self._sweep_at:
            self._sweep_at, self._attempts = now + sweep.interval(job), 0
            await sweep.sweep_if_due(job, storage, early=early)
