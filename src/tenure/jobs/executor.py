"""Makes one attempt of a run: acquires its leases, claims it, calls the job's function and saves the outcome."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from tenure.core.errors import CoordinationError, UsageError, VersionConflictError
from tenure.core.lease_state import TIMED_OUT
from tenure.core.runtime import logs
from tenure.electors.context import AnyLease
from tenure.jobs import capacity, states
from tenure.jobs.attempt.calls import job_function
from tenure.jobs.attempt.claim import Claim, ClaimLost, EndAttempt, Worker
from tenure.jobs.attempt.loops import Loop
from tenure.jobs.attempt.supervisor import AttemptSupervisor, supervising
from tenure.jobs.codec import Unreadable
from tenure.jobs.definition import Definition
from tenure.jobs.logs import call_of
from tenure.jobs.records import Cursor, Owner, StoredRun
from tenure.jobs.storage import JobStorage, is_queued, run_lease_name, slot
from tenure.jobs.times import run_id
from tenure.observe.jobs import log_fields

log = logs.Logger(__name__)

# How long a worker waits for a run's leases before moving on to other work.
LEASE_WAIT_S: Final = 1.0
# While a run waits for its resources, it is read again at this interval to detect a cancellation.
WAITING_POLL_S: Final = 1.0
PROBE_LEASE_S: Final = 1.0
# From this attempt on, a run whose worker died is retried only after a backoff. Otherwise, a run that keeps crashing
# its worker would also use up the attempts of the other runs on that worker.
BACK_OFF_AFTER_DEATHS: Final = 3
BLOCKED: Final = (
    "this worker's lease was not renewed in time. Unless the backend was unreachable, a call may have blocked the "
    "process, such as C code that holds the GIL: increase lease_time, or make that call in a subprocess"
)
COPIED: Final = "the store is a copy, and this run may still be running in the original: retry it here, or cancel it"


class Disposition(NamedTuple):
    """The result of trying to claim a run.

    Attributes:
        kind: ``"attempted"`` if the worker made an attempt. ``"taken"`` if the run has changed or is held by ``owner``.
            ``"not_now"`` if it is not due, is paused or needs a newer job version. ``"blocked"`` if the job's resources
            are held elsewhere, so none of its runs can start.
        failed: the attempt left the run waiting for a retry or an operator.
        recovered: the attempt completed a run that had failed before.
    """

    kind: Literal["attempted", "taken", "not_now", "blocked"]
    owner: Owner | None = None
    failed: bool = False
    recovered: bool = False


async def has_ended(storage: JobStorage, owner: Owner) -> bool:
    """Return whether the owner's lease has definitely ended. This is checked by briefly acquiring that lease."""
    lease = await storage.acquire(owner.name, PROBE_LEASE_S)
    if lease is not None:
        await storage.release(lease)
    return lease is not None


@contextlib.asynccontextmanager
async def holding(
    job: Definition, names: Sequence[str], wait_time: float, run: StoredRun | None = None
) -> AsyncIterator[list[AnyLease] | None]:
    """Hold leases on all ``names`` during the block. Yields None if they cannot all be acquired.

    Waiting for one lease can keep other processes from acquiring the rest. The wait is therefore aborted when the job
    is closed, or when ``run`` is paused or modified.
    """
    storage = job.storage
    read_at = storage.monotonic()

    async def is_wanted() -> bool:
        nonlocal read_at
        if run is not None and run.revision and storage.monotonic() - read_at >= WAITING_POLL_S:
            read_at = storage.monotonic()
            with contextlib.suppress(CoordinationError):
                if (found := await storage.peek(run.job, slot(run.id))) is None or found.revision != run.revision:
                    return False
        return not job.stopping.is_set() and (run is None or may_claim(job, run))

    held = await storage.acquire_all(names, job.lease_time, wait_time, is_wanted)
    try:
        yield held
        for lease in reversed(held or ()):
            await job.storage.release(lease)
    finally:
        # A coroutine that is being closed must not await.
        for lease in held or ():
            with contextlib.suppress(UsageError):
                lease._release_soon()


async def work_on(
    job: Definition, worker: Worker, run_slot: str, entry: str, *, announced: bool = False
) -> Disposition:
    """Make one attempt of the run that a queue entry refers to, if this worker can claim it.

    Raises CoordinationError if the backend cannot be reached to check that.
    """
    storage = job.storage
    await storage.refresh_controls(worker.controls_age_s)
    try:
        run = await storage.load(job.name, run_slot)
    except Unreadable:
        # Skip the run so that it does not block the others. The health check reports unreadable records.
        return Disposition("not_now")
    if run is None or run.entry != entry:
        return Disposition("taken" if await storage.drop_entry(entry, run) else "not_now")
    if (refusal := await check_claimable(job, worker, run, announced=announced)) is not None:
        return refusal
    async with holding(job, job.resources, worker.resource_wait_s if job.queues else LEASE_WAIT_S, run) as resources:
        return Disposition("blocked") if resources is None else await attempt(job, worker, run, resources)


async def check_claimable(
    job: Definition, worker: Worker, run: StoredRun, *, announced: bool = False
) -> Disposition | None:
    """Return the reason why this worker cannot claim the run, or None if it can.

    The worker must not already be executing the run.
    """
    due, owner = states.ready_at(run), run.owner
    if due is None:
        return Disposition("taken")
    now = job.storage.earliest() if run.state == "scheduled" else job.storage.now()
    if due > now or not may_claim(job, run):
        return Disposition("not_now")
    if owner is not None and owner.name != worker.lease.name:
        alive = worker.is_alive(owner)
        if alive or (alive is None and not await has_ended(job.storage, owner)):
            return Disposition("taken", owner)
    if run.unverified:
        return await _verify_origin(job, run)
    # ``submit`` deletes its new run if an archived run has the same id, and notifies the workers only after that check.
    # If there was no notification, repeat the check, because the submitting process may be slow or may have crashed.
    checked = run.began is not None or (announced and run.revision == run.first_revision)
    return Disposition("taken") if not checked and await job.storage.withdraw_if_archived(run) else None


def may_claim(job: Definition, run: StoredRun) -> bool:
    """Return whether this worker's job version and the job's pause state allow claiming the run when it is due."""
    return run.version <= job.version and not _is_paused(job, run)


def _is_paused(job: Definition, run: StoredRun) -> bool:
    return job.storage.control(job.name).blocks_run(job.version, run.bypassed_pause)


async def _verify_origin(job: Definition, run: StoredRun) -> Disposition | None:
    """Discard a scheduled run, or the run that retries a failed loop item, if a stale worker recreated it.

    A worker that freezes just before creating a run can later recreate one that has long since been finished and
    deleted. This is detectable because the periodic cleanup deletes an item's run only after its parent run, and never
    deletes the newest scheduled run.
    """
    storage = job.storage
    if run.parent is not None:
        loop = await storage.peek(job.name, slot(run.parent))
        if loop is not None and loop.instance == run.instance:
            return None
    else:
        cursor = await storage.read(Cursor, job.name) or Cursor()
        if cursor.newest == run.id:
            return None
        if (run.due_ms or 0) > (cursor.followed_ms if run.requested else cursor.last_ms):
            # The worker that created the run has not advanced the schedule's cursor yet.
            return Disposition("not_now") if job.plan is not None else None
    await storage.discard(run)
    return Disposition("taken")


async def attempt(job: Definition, worker: Worker, run: StoredRun, resources: Sequence[AnyLease]) -> Disposition:
    """Claim a run that has passed ``check_claimable``, and execute one attempt."""
    storage, name = job.storage, run_lease_name(job.name, run.id)
    await storage.refresh_controls(worker.controls_age_s)
    if not job.accepts_work(direct=worker.in_callers_thread) or _is_paused(job, run):
        return Disposition("not_now")
    # When taking over, hold the run's lease, because the previous owner may be using it to fence a transaction. See
    # ``Claim.fencing_lease``.
    has_run_lease = worker.lease.name == name
    async with holding(job, [name] if run.owner is not None and not has_run_lease else [], LEASE_WAIT_S) as barrier:
        if barrier is None:
            return Disposition("not_now")
        if any(lease.confidence == "lost" for lease in (worker.lease, *resources)):
            return Disposition("not_now")
        run_lease = worker.lease if has_run_lease else next(iter(barrier), None)
        try:
            if not is_queued(run.entry):
                await storage.apply(run, states.requeued(run))
        except VersionConflictError:
            return Disposition("taken")
        claim = Claim(job, worker, run, resources, run_lease)
        worker.began(claim)
        try:
            return await _claim_and_execute(claim)
        finally:
            claim.close()
            worker.ended(claim)


async def _claim_and_execute(claim: Claim) -> Disposition:
    job, run, storage = claim.job, claim.run, claim.storage
    took_over = run.state == "running"
    backs_off = took_over and run.current.attempts >= BACK_OFF_AFTER_DEATHS
    lost_attempt = states.is_exhausted(run, job.retry) or (backs_off and job.retry.first > 0)
    try:
        await claim.begin(counts=not lost_attempt)
    except VersionConflictError:
        claim.settled = True
        return Disposition("taken")
    try:
        # The store may have lost writes between the read and the claim.
        states.mark_suspect(run, await storage.losses())
        async with supervising(claim, loop=_is_loop(job, run)) as supervisor:
            ended = await _execute(supervisor, lost_attempt, took_over)
            if ended is None:
                await claim.end(states.completed())
            else:
                save = partial(claim.end, ended.transition, ended.logged_cause)
                await supervisor.notify_failure(run.current, ended, save)
    except ClaimLost as lost:
        # Only the Raft client can detect a stalled process. Other backends just report that the lease expired.
        hint = f" hint={BLOCKED}" if claim.worker_lease.lost.reason in TIMED_OUT else ""
        log.warning(
            "job.interrupted name=%s id=%s token=%d reason=%s%s", job.name, run.id, claim.token, lost, hint,
            extra=log_fields(call_of(run, run.current)),
        )  # fmt: skip
        if run.single_attempt and run.state == "done":
            await _report_late_success(claim)
        return Disposition("attempted")
    failed = not run.finished and run.state != "ready"
    with contextlib.suppress(CoordinationError):
        if not run.finished and run.current.open_step():
            # If the pending step's outcome was reported while this worker held the run, it was not applied, so check
            # again.
            await storage.wake_if_resolved(job.name, run.id)
        if run.finished and run.due_ms is not None:
            await storage.record_history(job.name)
        if failed:
            # Refresh the value that ``Backpressure`` reads.
            await capacity.usage(storage, capacity.FAILURE_BYTES)
    return Disposition("attempted", failed=failed, recovered=run.state == "done" and bool(run.failures))


async def _report_late_success(claim: Claim) -> None:
    """Mark a schedule's run as done if it succeeded after being recorded as failed because its lease was lost.

    This can happen during a database restart. Without the correction, an operator might repeat the run.
    """
    storage, own = claim.storage, claim.run
    run = await storage.peek(own.job, claim.slot)
    if run is not None and run.finished and (run.instance, run.state) == (own.instance, "failed"):
        await storage.apply(run, states.completed_late())
        await storage.record_history(own.job)


async def _execute(supervisor: AttemptSupervisor, lost_attempt: bool, took_over: bool) -> EndAttempt | None:
    """Execute the claimed run, and return the reason if the attempt ended early.

    If ``lost_attempt`` is true, the interrupted previous attempt is recorded as failed instead of being retried now.
    """
    job, run = supervisor.claim.job, supervisor.claim.run
    if (refusal := _refusal(job, run)) is not None:
        return EndAttempt(states.rejected(run, refusal))
    lost = (run.error or states.WORKER_LOST) if lost_attempt else None
    if _is_loop(job, run):
        ended = await Loop(supervisor, lost, took_over).run()
        # Stop the threads now, so that the framework integration closes the connections that the items shared.
        supervisor.pool.stop()
        await supervisor.pool.join()
        return ended
    return await supervisor.call(run.current, job_function(lost=lost))


def _is_loop(job: Definition, run: StoredRun) -> bool:
    return job.each is not None and run.parent is None


def _refusal(job: Definition, run: StoredRun) -> str | None:
    """Return an error message if it is unsafe to call the job's function for this run, or None."""
    if run.copied:
        return COPIED
    if run.single_attempt != job.single_attempt:
        was, now = ("a schedule", "a job") if run.single_attempt else ("a job", "a schedule")
        return (
            f"this run belongs to {was}, but {job.name!r} is now {now}: deploy the old code to finish it, or cancel it"
        )
    if run.single_attempt and run.suspect_since is not None:
        since = run_id(int(run.suspect_since) * 1000)
        return f"this run may have run already, because the store may have lost writes since {since}"
    if run.loop is None:
        run.loop = job.each is not None
    if (run.loop or run.parent is not None) != (job.each is not None):
        was, now = ("with", "has no each=") if job.each is None else ("without", "is a loop")
        return (
            f"this run was submitted {was} each=, but the job now {now}: deploy the old code to finish it, or cancel it"
        )
    return None
