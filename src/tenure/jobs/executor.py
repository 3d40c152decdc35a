"""One attempt of a run: check that it is free, take its leases, claim it, call the function, and save how that ended."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from tenure.core.errors import CoordinationError, UsageError, VersionConflictError
from tenure.core.lease_state import TIMED_OUT
from tenure.electors.context import AnyLease
from tenure.jobs import states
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

log = logging.getLogger(__name__)

# How long a worker waits in line for a run's leases before it looks for other work.
LEASE_WAIT_S: Final = 1.0
# A run that waits in line for its resources is read again this often, because it may have been cancelled.
WAITING_POLL_S: Final = 1.0
PROBE_LEASE_S: Final = 1.0
# From this many attempts on, a run whose worker has died waits for its backoff. That separates it from a run which kills workers.
BACK_OFF_AFTER_DEATHS: Final = 3
BLOCKED: Final = (
    "this worker's lease was not renewed in time. Unless the backend was unreachable, a call may have blocked the process, "
    "as C code that holds the GIL does: raise lease_time, or make that call in a subprocess"
)
COPIED: Final = "the store is a copy, and this run may be continuing in the original: retry it here, or cancel it"


class Disposition(NamedTuple):
    """What became of a run that a worker has considered.

    Attributes:
        kind: ``"attempted"``; ``"taken"``: it has moved on, or belongs to ``owner``; ``"not_now"``: it is not due, is paused or needs
            another version; ``"blocked"``: the job's resources are held, so that none of its runs can begin.
    """

    kind: Literal["attempted", "taken", "not_now", "blocked"]
    owner: Owner | None = None


async def has_ended(storage: JobStorage, owner: Owner) -> bool:
    """Whether a lease has certainly ended. The rules of leases decide that, by granting its name."""
    lease = await storage.acquire(owner.name, PROBE_LEASE_S)
    if lease is not None:
        await storage.release(lease)
    return lease is not None


@contextlib.asynccontextmanager
async def holding(
    job: Definition, names: Sequence[str], wait_time: float, run: StoredRun | None = None
) -> AsyncIterator[list[AnyLease] | None]:
    """Hold all of these names during the block. It gets None if one of them is taken.

    Waiting keeps others from the names that are free, so it ends when the job closes, or when ``run`` is paused or changed.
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
        return not job.stopping.is_set() and (run is None or is_for(job, run))

    held = await storage.acquire_all(names, job.lease_time, wait_time, is_wanted)
    try:
        yield held
        for lease in reversed(held or ()):
            await job.storage.release(lease)
    finally:
        # A coroutine that is being closed must not await.
        for lease in held or ():
            with contextlib.suppress(UsageError):
                lease.release_soon()


async def work_on(
    job: Definition, worker: Worker, run_slot: str, entry: str, *, announced: bool = False
) -> Disposition:
    """Make one attempt of the run that a queue entry points to, if it is free. Raises CoordinationError if that cannot be found out."""
    storage = job.storage
    await storage.refresh_controls(worker.controls_age_s)
    try:
        run = await storage.load(job.name, run_slot)
    except Unreadable:
        # It must not hold up the other runs. The health check reports it.
        return Disposition("not_now")
    if run is None or run.entry != entry:
        return Disposition("taken" if await storage.drop_entry(entry, run) else "not_now")
    if (refusal := await why_not(job, worker, run, announced=announced)) is not None:
        return refusal
    async with holding(job, job.resources, worker.resource_wait_s if job.queues else LEASE_WAIT_S, run) as resources:
        return Disposition("blocked") if resources is None else await attempt(job, worker, run, resources)


async def why_not(job: Definition, worker: Worker, run: StoredRun, *, announced: bool = False) -> Disposition | None:
    """Return None if this worker may claim the run. The caller must not be executing it already."""
    due, owner = states.ready_at(run), run.owner
    if due is None:
        return Disposition("taken")
    now = job.storage.earliest() if run.state == "scheduled" else job.storage.now()
    if due > now or not is_for(job, run):
        return Disposition("not_now")
    if owner is not None and owner.name != worker.lease.name:
        alive = worker.is_alive(owner)
        if alive or (alive is None and not await has_ended(job.storage, owner)):
            return Disposition("taken", owner)
    if run.unverified:
        return await _verify_origin(job, run)
    # A submitter withdraws a run whose id is in the archive, and announces only the others. But it may be slow, or have died.
    checked = run.began is not None or (announced and run.revision == run.first_revision)
    return Disposition("taken") if not checked and await job.storage.withdraw_if_archived(run) else None


def is_for(job: Definition, run: StoredRun) -> bool:
    """Whether this version of the job may claim the run when it is due."""
    return run.version <= job.version and not _is_paused(job, run)


def _is_paused(job: Definition, run: StoredRun) -> bool:
    return job.storage.control(job.name).holds_back(job.version, run.bypassed_pause)


async def _verify_origin(job: Definition, run: StoredRun) -> Disposition | None:
    """A worker that freezes just before it creates a run can bring back one that has long been finished and deleted. Discard that.

    A sweep deletes an item's run only after its loop's, and never deletes the newest scheduled run.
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
            # The ticker has not recorded it yet.
            return Disposition("not_now") if job.plan is not None else None
    await storage.discard(run)
    return Disposition("taken")


async def attempt(job: Definition, worker: Worker, run: StoredRun, resources: Sequence[AnyLease]) -> Disposition:
    """Claim a run that ``why_not`` has passed, and take it as far as it goes."""
    storage, name = job.storage, run_lease_name(job.name, run.id)
    await storage.refresh_controls(worker.controls_age_s)
    if job.stopping.is_set() or job.abandoned.is_full or _is_paused(job, run):
        return Disposition("not_now")
    # The previous owner may have fenced a transaction with the run's own lease: see ``Claim.fencing_lease``.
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
    backs_off = took_over and not _is_loop(job, run) and run.current.attempts >= BACK_OFF_AFTER_DEATHS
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
        # Only the Raft client can tell that the process stood still. On a store, the lease just expires.
        hint = f" hint={BLOCKED}" if claim.worker_lease.lost.reason in TIMED_OUT else ""
        log.warning(
            "job.interrupted name=%s id=%s token=%d reason=%s%s", job.name, run.id, claim.token, lost, hint,
            extra=log_fields(call_of(run, run.current)),
        )  # fmt: skip
        if run.single_attempt and run.state == "done":
            await _report_late_success(claim)
        return Disposition("attempted")
    with contextlib.suppress(CoordinationError):
        if not run.finished and run.current.open_step():
            # A resolution that arrived during the attempt could not wake the run.
            await storage.wake_if_resolved(job.name, run.id)
        if run.finished and run.due_ms is not None:
            await storage.record_history(job.name)
    return Disposition("attempted")


async def _report_late_success(claim: Claim) -> None:
    """Otherwise an operator might repeat a schedule's run that has succeeded, for example during a restart of the database."""
    storage, own = claim.storage, claim.run
    run = await storage.peek(own.job, claim.slot)
    if run is not None and run.finished and (run.instance, run.state) == (own.instance, "failed"):
        await storage.apply(run, states.completed_late())
        await storage.record_history(own.job)


async def _execute(supervisor: AttemptSupervisor, lost_attempt: bool, took_over: bool) -> EndAttempt | None:
    """``lost_attempt``: the previous attempt counts as failed, and the function is not called for it again now."""
    job, run = supervisor.claim.job, supervisor.claim.run
    if (refusal := _refusal(job, run)) is not None:
        return EndAttempt(states.rejected(run, refusal))
    lost = (run.error or states.WORKER_LOST) if lost_attempt else None
    if _is_loop(job, run):
        ended = await Loop(supervisor, lost, took_over).run()
        # A framework closes the connections that the items have shared.
        supervisor.lanes.stop()
        await supervisor.lanes.join()
        return ended
    return await supervisor.call(run.current, job_function(lost=lost))


def _is_loop(job: Definition, run: StoredRun) -> bool:
    return job.each is not None and run.parent is None


def _refusal(job: Definition, run: StoredRun) -> str | None:
    """Why this release must not call its function for the run at all."""
    if run.copied:
        return COPIED
    if run.single_attempt != job.single_attempt:
        was, now = ("a schedule", "a job") if run.single_attempt else ("a job", "a schedule")
        return (
            f"this run belongs to {was}, but {job.name!r} is now {now}: deploy the old code to finish it, or cancel it"
        )
    if run.single_attempt and run.suspect_since is not None:
        return f"it may have run already, because the store may have lost writes since {run_id(int(run.suspect_since) * 1000)}"
    if run.loop is None:
        run.loop = job.each is not None
    if (run.loop or run.parent is not None) != (job.each is not None):
        was, now = ("with", "has none") if job.each is None else ("without", "is a loop")
        return (
            f"this run was submitted {was} each=, but the job now {now}: deploy the old code to finish it, or cancel it"
        )
    return None
