"""Follows a job's schedule: decides which time is due, creates its run, and records the times that are skipped.

A run is created only by a worker that holds the job's name and resources, and is about to execute it. So times that pass while those are
taken do not pile up as runs. The run is written before the cursor moves, so a crash loses no time.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from tenure.core.backend import Loss
from tenure.core.errors import VersionConflictError
from tenure.electors.context import AnyLease
from tenure.jobs import states
from tenure.jobs.attempt.claim import Worker
from tenure.jobs.codec import NewerFormat
from tenure.jobs.definition import Definition
from tenure.jobs.executor import LEASE_WAIT_S, Disposition, attempt, holding, is_for, why_not
from tenure.jobs.records import SKIPS_KEPT, Control, Cursor, Registration, Skip, SkipReason, StoredRun
from tenure.jobs.storage import JobStorage, slot
from tenure.jobs.times import Plan, ms_of, run_id

log = logging.getLogger(__name__)

# With ``catch_up="none"``, a time that no worker has started within this long, plus the jitter, is recorded as skipped.
MISSED_AFTER_MS: Final = 10_000
_FOR_EVER_MS: Final = 1 << 46


class Gap(NamedTuple):
    """The times after ``after_ms`` and up to ``until_ms`` must not run."""

    after_ms: int
    until_ms: int
    reason: SkipReason


class Decision(NamedTuple):
    """The time to run for, if any, where the cursor moves to, and the times that it passes without a run."""

    due_ms: int | None
    last_ms: int
    skipped: list[Skip]


class Tick(NamedTuple):
    """How a tick ended, and when the next one is due, in seconds since 1970. 0 means that more may be due already."""

    outcome: Disposition
    again_at: float


def gaps_of(control: Control, losses: Sequence[Loss]) -> list[Gap]:
    pauses = [Gap(each.start_ms - 1, each.end_ms or _FOR_EVER_MS, "paused") for each in control.pauses]
    # Any time that the cursor has not passed may have been caught up by the lost writes.
    return [*pauses, *(Gap(0, ms_of(loss.until), "lost_writes") for loss in losses)]


def decide(plan: Plan, last_ms: int, now_ms: int, gaps: Sequence[Gap], waiting_since_ms: int) -> Decision:
    """With ``catch_up="none"``, only a time after ``waiting_since_ms`` runs."""

    def gap_at(time_ms: int) -> Gap | None:
        return next((gap for gap in gaps if gap.after_ms < time_ms <= gap.until_ms), None)

    first = plan.after(last_ms)
    if first > now_ms:
        return Decision(None, last_ms, [])
    if plan.catch_up == "all":
        due = first
        while due <= now_ms and (gap := gap_at(due)):
            due = plan.after(min(gap.until_ms, now_ms))
    else:
        due = plan.newest(now_ms)
        while due > last_ms and (gap := gap_at(due)):
            due = plan.newest(max(gap.after_ms, last_ms))
    runs = last_ms < due <= now_ms and (plan.catch_up != "none" or due > waiting_since_ms)
    # Another worker may have been waiting for a time that this one has missed.
    patience_ms = plan.jitter_ms + MISSED_AFTER_MS if plan.catch_up == "none" else 0
    through_ms = due - 1 if runs else now_ms - patience_ms
    skipped: list[Skip] = []
    while first <= through_ms:
        gap = gap_at(first)
        ends = [gap.until_ms] if gap else [each.after_ms for each in gaps if each.after_ms >= first]
        skipped.append(Skip(first, plan.newest(min([through_ms, *ends])), gap.reason if gap else "missed"))
        first = plan.after(skipped[-1].last_ms)
    return Decision(due if runs else None, due if runs else skipped[-1].last_ms if skipped else last_ms, skipped)


async def register(job: Definition, storage: JobStorage, *, first: bool) -> None:
    """Enter the job into the list of all jobs, and start its cursor. ``first``: this process has just started the job."""
    wanted = job.registration
    # Beside a later release, this one still works on the runs that it can read.
    with contextlib.suppress(NewerFormat):
        before = await storage.read(Registration, job.name)
        storage.shared.was_durable |= before is not None and before.was_durable
        wanted.was_durable = not storage.may_lose_writes() or storage.shared.was_durable
        while (plan := job.plan) is not None:
            # A Raft client knows the server's clock only after this.
            losses = await storage.losses()
            found, now_ms = await storage.read(Cursor, job.name), ms_of(storage.now())
            cursor = replace(found) if found else _new_cursor(job, losses)
            changed = first and before is not None and before.times != wanted.times
            if changed and found and (before is None or before.times is None or (found.next_ms or 0) > now_ms):
                # Otherwise a job that moves from 2:00 to 3:00 would run again today. After a missed time, the new ones catch up.
                cursor.last_ms = max(cursor.last_ms, now_ms)
            cursor.next_ms = plan.after(cursor.last_ms)
            if cursor == found or await storage.write(job.name, cursor):
                _saw(job, cursor)
                break
        if before != wanted:
            await storage.register(wanted)


def _new_cursor(job: Definition, losses: Sequence[Loss]) -> Cursor:
    """Times count from the job's first start, or from where this process last saw a cursor that has been lost.

    Only the server's clock dates the start, because a worker whose clock is behind would make the job catch up on times before it.
    """
    storage = job.storage
    running_s = 0.0 if job.started_at is None else storage.monotonic() - job.started_at
    start_ms = ms_of(storage.now() - running_s)
    seen_ms = job.cursor_ms or start_ms
    if job.plan is None or job.cursor_ms is None or not any(ms_of(loss.until) >= seen_ms for loss in losses):
        # Another worker may have run later times, and without a known loss a schedule would not skip them.
        return Cursor(start_ms if job.single_attempt else min(seen_ms, start_ms))
    # The record of the last run is gone too, so nobody knows whether that run has finished.
    unknown = [Skip(seen_ms, seen_ms, "lost_writes")] if job.plan.newest(seen_ms) == seen_ms else []
    return Cursor(min(seen_ms, start_ms), skipped=unknown)


def _saw(job: Definition, cursor: Cursor) -> None:
    job.started_at, job.cursor_ms = None, cursor.last_ms


async def tick(job: Definition, worker: Worker, waiting_since_ms: int) -> Tick:
    """Create and execute the run for one due time or request, if there is one."""
    storage, plan = job.storage, job.plan
    assert plan is not None
    await storage.refresh_controls(worker.controls_age_s)
    cursor, run = await _next(job, waiting_since_ms)
    if run is None:
        again_ms = plan.after(ms_of(storage.earliest()))
        if plan.catch_up == "none" and (first_ms := plan.after(cursor.last_ms)) < again_ms and not _is_held_back(job):
            again_ms = min(again_ms, first_ms + plan.jitter_ms + MISSED_AFTER_MS)
        return Tick(Disposition("not_now"), again_ms / 1000)
    # Without catch-up, a time that has to wait for long is missed.
    wait_s = LEASE_WAIT_S if plan.catch_up == "none" else worker.resource_wait_s
    async with holding(job, job.resources, wait_s if job.queues else 0.0, run) as resources:
        if resources is None:
            return Tick(Disposition("blocked"), 0.0)
        try:
            return Tick(await _start(job, worker, resources, waiting_since_ms), 0.0)
        except VersionConflictError:
            return Tick(Disposition("taken"), 0.0)


def _is_held_back(job: Definition) -> bool:
    return job.storage.control(job.name).holds_back(job.version)


async def _next(job: Definition, waiting_since_ms: int) -> tuple[Cursor, StoredRun | None]:
    """Return the cursor as it was read, with the next run. If there is none, the cursor has been moved past the skipped times."""
    while True:
        cursor, decision, run = await _decide(job, waiting_since_ms)
        assert job.plan is not None
        # Another release may have stored the next time of its own schedule.
        current = cursor.revision and not decision.skipped and cursor.next_ms == job.plan.after(cursor.last_ms)
        if run is not None or current or await _advance(job, cursor, decision, None):
            return cursor, run


async def _decide(job: Definition, waiting_since_ms: int) -> tuple[Cursor, Decision, StoredRun | None]:
    storage, plan = job.storage, job.plan
    assert plan is not None
    found = await storage.read(Cursor, job.name)
    control, losses = storage.control(job.name), await storage.losses()
    cursor = found or _new_cursor(job, losses)
    if await _newest_was_lost(job, cursor, losses):
        cursor.last_ms, cursor.newest = cursor.last_ms - 1, None
    _saw(job, cursor)
    decision, run = Decision(None, cursor.last_ms, []), None
    if not _is_held_back(job):
        gaps = gaps_of(control, losses if job.single_attempt else ())
        decision = decide(plan, cursor.last_ms, ms_of(storage.earliest()), gaps, waiting_since_ms)
    if decision.due_ms is not None:
        run = job.new_run(run_id(decision.due_ms))
        run.due_ms = decision.due_ms
    elif control.requested_ms > cursor.followed_ms and not control.request_is_paused and job.version >= control.below:
        # Every worker chooses the same id, and it is never that of a scheduled time.
        due_ms = control.requested_ms + (plan.newest(control.requested_ms) == control.requested_ms)
        run = job.new_run(run_id(due_ms))
        run.due_ms, run.requested, run.bypassed_pause = due_ms, True, control.paused_since_ms
    if run is not None:
        run.unverified = True
        states.mark_suspect(run, losses)
    return cursor, decision, run


async def _newest_was_lost(job: Definition, cursor: Cursor, losses: Sequence[Loss]) -> bool:
    """A loss of writes between the creation of a run and the cursor's move erases only the run. Its time is then due again."""
    if cursor.newest != run_id(cursor.last_ms) or not any(ms_of(loss.until) >= cursor.last_ms for loss in losses):
        return False
    return await job.storage.peek(job.name, slot(cursor.newest)) is None


async def _start(job: Definition, worker: Worker, resources: Sequence[AnyLease], waiting_since_ms: int) -> Disposition:
    storage = job.storage
    # A scheduled time can be followed by a pause at any moment, so this does not rely on a notification.
    await storage.refresh_controls()
    cursor, decision, run = await _decide(job, waiting_since_ms)
    if run is None or job.stopping.is_set():
        return Disposition("taken")
    previous = None if cursor.newest is None else await storage.load(job.name, slot(cursor.newest))
    if previous is not None and previous.finished:
        # Its worker may have died before it could add the run to the history.
        storage.note_for_history(previous)
    elif previous is not None and states.is_slowed_down(previous) and is_for(job, previous):
        return Disposition("not_now")
    elif previous is not None and previous.state in ("ready", "running"):
        refusal = await why_not(job, worker, previous)
        if refusal is None and previous.wake_at is None:
            return await attempt(job, worker, previous, resources)
        if refusal is None or refusal.owner is not None:
            # It has let its items go first, or its worker's lease has not ended yet.
            return Disposition("not_now")
        if previous.unverified:
            # Only the newest run can be verified.
            previous.unverified = False
            await storage.save(previous)
    created = await storage.create(run, notify=False)
    if not await _advance(job, cursor, decision, run):
        return Disposition("taken")
    found = run if created else await storage.load(job.name, slot(run.id))
    if found is None:
        return Disposition("taken")
    return (None if created else await why_not(job, worker, found)) or await attempt(job, worker, found, resources)


async def _advance(job: Definition, cursor: Cursor, decision: Decision, run: StoredRun | None) -> bool:
    """Move the cursor. Returns False if another worker has changed it."""
    assert job.plan is not None
    for skip in decision.skipped:
        last = cursor.skipped[-1] if cursor.skipped else None
        if last is not None and last.reason == skip.reason and job.plan.after(last.last_ms) == skip.first_ms:
            last.last_ms = skip.last_ms
        else:
            cursor.skipped = [*cursor.skipped, replace(skip)][-SKIPS_KEPT:]
    cursor.last_ms, cursor.next_ms = decision.last_ms, job.plan.after(decision.last_ms)
    if run is not None:
        cursor.newest = run.id
        cursor.followed_ms = (run.due_ms or 0) if run.requested else cursor.followed_ms
    if not await job.storage.write(job.name, cursor):
        return False
    _saw(job, cursor)
    for skip in decision.skipped:
        first, last_id = run_id(skip.first_ms), run_id(skip.last_ms)
        log.warning("job.skipped name=%s first=%s last=%s reason=%s", job.name, first, last_id, skip.reason)
    return True
