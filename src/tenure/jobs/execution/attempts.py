"""The ways in which a worker starts attempts. All of this runs on the I/O thread."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tenure.core.index import Want
from tenure.electors.context import AnyLease
from tenure.jobs.attempt.claim import LEASE_WAIT_S, Claim, Worker
from tenure.jobs.attempt.runners import Runner
from tenure.jobs.definition import Definition
from tenure.jobs.execution.executor import Disposition, check_claimable, claim_run, execute, holding
from tenure.jobs.execution.resources import RECHECK_S, attempt_with_own_resources, postpone
from tenure.jobs.execution.slots import Slot
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import readable_runs

# How often a worker that waits for a job's leases checks whether it still has a run to execute.
WAITING_POLL_S: Final = 2.0


async def attempt(
    job: Definition,
    worker: Worker,
    runner: Runner,
    run: StoredRun,
    resources: Sequence[AnyLease] = (),
    slot: Slot | None = None,
) -> Disposition:
    """Make one attempt of a run that is new or has just been read, if this worker can claim it.

    Raises CoordinationError if the backend cannot be reached to check that. ``slot`` is freed as soon as the function
    has succeeded. Only a first attempt is claimed before its slot is granted.
    """
    if slot is not None and run.work.attempt and not await slot.wait():
        return Disposition("not_now")
    if run.revision and (refusal := await check_claimable(job, worker, run)) is not None:
        return refusal
    ahead = slot is not None and not slot.granted
    if not isinstance(claim := await claim_run(job, worker, run, resources, ahead=ahead), Claim):
        return claim
    try:
        await execute(claim, runner, slot, ahead=ahead)
    finally:
        claim.close()
    return Disposition("attempted")


async def attempt_with_resources(job: Definition, worker: Worker, runner: Runner) -> Disposition:
    """Acquire the job's leases, and then execute its next run.

    Only the holder of the leases takes runs from the queue, so they start in order, whichever worker that is.
    """
    await job.io.refresh_controls(worker.controls_age_s)
    wait_s = worker.resource_wait_s if job.options.shares_resources else LEASE_WAIT_S
    async with holding(job, job.options.resources, 0.0 if worker.direct else wait_s, _is_still_due(job)) as held:
        if held is None:
            return Disposition("blocked")
        if not (due := job.due_queues()):
            return Disposition("idle")
        (taken,) = await job.io.take([Want("", due, job.options.version, 1)])
        for run in readable_runs(taken.records):
            if job.options.resources_of is None:
                outcome = await attempt(job, worker, runner, run, held)
            elif (outcome := await attempt_with_own_resources(job, worker, runner, run)).busy:
                await postpone(job, run, outcome.busy, RECHECK_S)
                outcome = Disposition("taken")
            return outcome._replace(again_in_s=taken.next_in_s)
    # An unreadable run stays reserved for a moment, so the next holder gets the run behind it.
    return Disposition("taken") if taken.records else Disposition("idle", again_in_s=taken.next_in_s)


def _is_still_due(job: Definition) -> Callable[[], Awaitable[bool]]:
    """Return a check for a waiting worker, because the runs may be paused, cancelled or executed elsewhere."""
    storage = job.io
    control = storage.control(job.name)
    asked_at = storage.monotonic()

    async def check() -> bool:
        nonlocal asked_at
        if storage.monotonic() - asked_at >= WAITING_POLL_S:
            asked_at = storage.monotonic()
            (taken,) = await storage.take([Want("", job.due_queues(), job.options.version, 0)])
            if taken.next_in_s > 0:
                return False
        return storage.control(job.name) == control

    return check
