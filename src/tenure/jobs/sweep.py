"""Periodic cleanup: deletes runs past their retention, repairs the queue and enqueues delayed runs when due."""

from __future__ import annotations

import contextlib
import math
from dataclasses import replace
from typing import Final, NamedTuple

from tenure.core.errors import VersionConflictError
from tenure.jobs import states
from tenure.jobs.codec import Unreadable
from tenure.jobs.definition import Definition
from tenure.jobs.records import HISTORY_LENGTH, Cursor, Entry, StoredRun, Swept
from tenure.jobs.storage import DUE_SOON_S, PENDING_S, JobStorage, slot

SWEEPS_PER_RETENTION: Final = 24
SWEEP_MIN_S: Final = 1.0
# A repair that has not completed after this long is started again.
RETRY_S: Final = 15.0
# On a backend with limited capacity, full records are kept for this many finished runs per job. Older runs are
# archived.
DETAILS_KEPT: Final = 1000
# Up to this many older runs with a failed attempt are also kept until their retention expires. Only one run per hour is
# kept for each distinct error.
FAILED_RUNS_KEPT: Final = 500
ARCHIVE_AFTER_ATTEMPTS: Final = 500
# When this fraction of the backend's capacity is used, all jobs are swept early, before new runs are rejected.
EARLY_SWEEP_THRESHOLD: Final = 0.5
# A loop retries its failed items as separate runs. This long after the loop has finished, all of those runs are visible
# in a listing.
SETTLED_S: Final = 5.0


def interval(job: Definition) -> float:
    """Return the seconds between sweeps. A frequent schedule is swept more often, because it creates many runs."""
    frequent = HISTORY_LENGTH * job.plan.every_ms / 1000 if job.plan and job.plan.every_ms else math.inf
    return max(min(job.retention / SWEEPS_PER_RETENTION, frequent), SWEEP_MIN_S)


def needs_early_sweep(storage: JobStorage, attempts: int) -> bool:
    """Return whether to sweep early, given the number of attempts that this worker has made since its last sweep."""
    return storage.backend.limits_records and attempts >= ARCHIVE_AFTER_ATTEMPTS


async def next_sweep_at(job: Definition, storage: JobStorage) -> float:
    """Return when the next sweep is due. For a new job, that is one interval from now."""
    now = storage.earliest()
    if (last := await storage.read(Swept, job.name)) is None:
        await storage.write(job.name, last := Swept(now))
    return min(min(last.at, now) + interval(job), _repair_start_at(await _repair_due(storage, last), last, now))


async def _repair_due(storage: JobStorage, last: Swept) -> float:
    """Return when the queue next needs to be repaired, or infinity.

    A run and its queue entry are written separately, so lost writes can leave a run without an entry. The job is
    therefore swept right after a loss, and again once all writes that were in flight must have arrived.
    """
    times = [loss.until + delay_s for loss in await storage.losses() for delay_s in (0.0, PENDING_S)]
    return min((each for each in times if each > last.repaired), default=math.inf)


def _repair_start_at(due: float, last: Swept, now: float) -> float:
    """Return when to start the repair, postponing it if another worker may be performing it right now."""
    return last.at + RETRY_S if due <= last.at <= now else due


async def sweep_if_due(job: Definition, storage: JobStorage, *, early: bool = False) -> None:
    """Sweep the job unless any process has done so recently. The time of the last sweep is stored in the backend."""
    last, now = await storage.read(Swept, job.name) or Swept(0.0), storage.earliest()
    due = await _repair_due(storage, last)
    if now < _repair_start_at(due, last, now) and abs(now - last.at) < (SWEEP_MIN_S if early else 0.99 * interval(job)):
        return
    last.at, repairs = now, due <= now
    if await storage.write(job.name, last):
        await sweep(job, storage)
        while repairs and not job.stopping.is_set():
            last = await storage.read(Swept, job.name) or Swept(now)
            last.repaired = max(last.repaired, now)
            repairs = not await storage.write(job.name, last)


async def sweep(job: Definition, storage: JobStorage) -> None:
    """Delete a job's expired records and repair its queue. A record must be expired by both local and server time."""
    began = storage.earliest()
    before = began - job.retention
    found = await _scan(job, storage, before)
    loops = set(found.loops)

    async def delete(unwanted: tuple[StoredRun, bool]) -> None:
        run, archives = unwanted
        unsettled = run.items_split and (run.instance in found.open_instances or (run.ended or 0) > began - SETTLED_S)
        if job.stopping.is_set() or unsettled:
            return
        if run.parent is not None and run.instance in loops:
            # The record must outlive its loop, but a long loop could fill the backend with the details.
            if run.failures:
                with contextlib.suppress(VersionConflictError):
                    await storage.save(replace(run, failures=[], traceback=None))
            return
        if archives:
            await storage.archive(run)
        if await storage.discard(run) and run.parent is None:
            loops.discard(run.instance)

    # Delete a loop before the runs created for its items, because ``_verify_origin`` relies on that order.
    await storage.for_each([each for each in found.unwanted if each[0].parent is None], delete)
    await storage.for_each([each for each in found.unwanted if each[0].parent is not None], delete)
    if job.stopping.is_set():
        return
    await _repair_entries(job, storage, found.entries)
    await storage.expire_resolutions(job.name, before, found.open_instances)
    for duplicate in await storage.duplicates(job.name):
        if duplicate.listed < before:
            await storage.delete_duplicate(duplicate)
    if storage.backend.limits_records:
        await storage.expire_archive(job.name, before)


class _ScanResult(NamedTuple):
    """The result of scanning all runs of a job.

    Attributes:
        unwanted: the finished runs to delete, each with a flag for whether its id must be archived.
        loops: the instance ids of the loops that have created separate runs to retry failed items.
        entries: the ids of the unfinished runs, keyed by queue entry.
    """

    unwanted: list[tuple[StoredRun, bool]]
    loops: set[str]
    open_instances: set[str]
    entries: dict[str, str]


async def _scan(job: Definition, storage: JobStorage, before: float) -> _ScanResult:
    found = _ScanResult([], set(), set(), {})
    scheduled: list[StoredRun] = []
    recent: list[StoredRun] = []
    # Read the schedule's position first, so that only runs scheduled up to that position are deleted.
    cursor = await storage.read(Cursor, job.name) or Cursor()
    async for run in storage.runs(job.name):
        if run.items_split:
            found.loops.add(run.instance)
        if run.ended is None:
            found.open_instances.add(run.instance)
            found.entries[run.entry or ""] = run.id
        elif run.due_ms is not None and run.parent is None:
            passed = run.due_ms <= (cursor.followed_ms if run.requested else cursor.last_ms)
            scheduled += [run] if run.id != cursor.newest and passed else []
        elif run.ended < before:
            found.unwanted.append((run, False))
        elif storage.backend.limits_records:
            recent.append(run)
    scheduled.sort(key=lambda run: run.due_ms or 0)
    recent.sort(key=lambda run: run.ended or 0.0)
    found.unwanted.extend((run, False) for run in _without_failures(scheduled[: -(HISTORY_LENGTH - 1)], before))
    found.unwanted.extend((run, run.parent is None) for run in _without_failures(recent[:-DETAILS_KEPT], before))
    return found


def _without_failures(runs: list[StoredRun], before: float) -> list[StoredRun]:
    """Return ``runs``, which must be sorted oldest first, without those that are kept as examples of a failure."""
    first: dict[tuple[str, float], str] = {}
    for run in runs:
        if run.failures and (run.ended or 0.0) >= before:
            first.setdefault((run.traceback or run.failures[-1].error, run.failures[-1].at // 3600), run.id)
    kept = set(list(first.values())[-FAILED_RUNS_KEPT:])
    return [run for run in runs if run.id not in kept]


async def _repair_entries(job: Definition, storage: JobStorage, named: dict[str, str]) -> None:
    """Delete orphaned queue entries and recreate missing ones. Both only occur after crashes or lost writes."""
    listed = {entry.key: entry.run.id for entry in await storage.open_entries(job.name)}
    for key in sorted(listed.keys() ^ named.keys()):
        try:
            run = await storage.peek(job.name, slot(listed.get(key) or named[key]))
        except Unreadable:
            continue
        if run is not None and run.entry == key:
            if key not in listed:
                await storage.write_entry(run)
        elif key in listed:
            await storage.drop_entry(key, run, watch=False)


async def promote(storage: JobStorage) -> None:
    """Move runs that will be due soon into the queue. Any worker can do this for all jobs."""
    horizon = storage.now() + DUE_SOON_S - 1.0

    async def move(entry: Entry) -> None:
        with contextlib.suppress(Unreadable, VersionConflictError):
            run = await storage.load(entry.run.job, slot(entry.run.id))
            if run is None or run.entry != entry.key:
                await storage.drop_entry(entry.key, run)
            else:
                await storage.apply(run, states.requeued(run))

    async for entries, _ in storage.later():
        await storage.for_each([each for each in entries if (each.run.wake_at or 0.0) <= horizon], move)
        if entries and storage.is_due_after(entries[-1].key, horizon):
            return
