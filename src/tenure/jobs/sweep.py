"""Housekeeping: deletes what is older than a job's retention, repairs its queue, and moves delayed runs into the queue."""

from __future__ import annotations

import contextlib
import math
from typing import Final, NamedTuple

from tenure.core.errors import VersionConflictError
from tenure.jobs import states
from tenure.jobs.codec import Unreadable
from tenure.jobs.definition import Definition
from tenure.jobs.records import HISTORY_LENGTH, Cursor, Entry, StoredRun, Swept
from tenure.jobs.storage import PENDING_S, SOON_S, JobStorage, slot

SWEEPS_PER_RETENTION: Final = 24
SWEEP_MIN_S: Final = 1.0
# A repair that has begun and is not complete after this long is begun again.
RETRY_S: Final = 15.0
# On a backend with little room, a job keeps the details of so many finished runs. The older ones go to the archive.
DETAILS_KEPT: Final = 1000
# Beyond the newest runs, a job keeps so many that have had a failure, for its retention. Of equal failures it keeps one for each hour.
FAILED_RUNS_KEPT: Final = 500
ARCHIVE_AFTER_ATTEMPTS: Final = 500
# Above this share of the room, every job is swept early, because new runs will soon be refused.
CROWDED_AT: Final = 0.5
# A loop's items are certainly in a listing that begins this long after the loop has ended.
SETTLED_S: Final = 5.0


def interval(job: Definition) -> float:
    """Seconds between two sweeps. A frequent schedule would leave many runs within a fraction of the retention."""
    frequent = HISTORY_LENGTH * job.plan.every_ms / 1000 if job.plan and job.plan.every_ms else math.inf
    return max(min(job.retention / SWEEPS_PER_RETENTION, frequent), SWEEP_MIN_S)


def is_crowded(storage: JobStorage, attempts: int) -> bool:
    """Whether a worker that has made so many attempts since its last sweep should sweep early."""
    return storage.backend.limits_records and attempts >= ARCHIVE_AFTER_ATTEMPTS


async def next_turn(job: Definition, storage: JobStorage) -> float:
    """When the next sweep is due. A new job has nothing to sweep yet."""
    now = storage.earliest()
    if (last := await storage.read(Swept, job.name)) is None:
        await storage.write(job.name, last := Swept(now))
    return min(min(last.at, now) + interval(job), _repair_turn(await _repair_due(storage, last), last, now))


async def _repair_due(storage: JobStorage, last: Swept) -> float:
    """A loss of writes can leave an open run without its entry, because the two are written one after the other.

    So a job is swept right after a loss, and again when the writes that were then in progress must have arrived.
    """
    times = [loss.until + delay_s for loss in await storage.losses() for delay_s in (0.0, PENDING_S)]
    return min((each for each in times if each > last.repaired), default=math.inf)


def _repair_turn(due: float, last: Swept, now: float) -> float:
    """Another worker may be in the middle of it."""
    return last.at + RETRY_S if due <= last.at <= now else due


async def sweep_if_due(job: Definition, storage: JobStorage, *, early: bool = False) -> None:
    """Sweep, unless another process has done so lately. A record holds the time of the last sweep, so short scripts take turns too."""
    last, now = await storage.read(Swept, job.name) or Swept(0.0), storage.earliest()
    due = await _repair_due(storage, last)
    if now < _repair_turn(due, last, now) and abs(now - last.at) < (SWEEP_MIN_S if early else 0.99 * interval(job)):
        return
    last.at, repairs = now, due <= now
    if await storage.write(job.name, last):
        await sweep(job, storage)
        while repairs and not job.stopping.is_set():
            last = await storage.read(Swept, job.name) or Swept(now)
            last.repaired = max(last.repaired, now)
            repairs = not await storage.write(job.name, last)


async def sweep(job: Definition, storage: JobStorage) -> None:
    """Both the worker's clock and the server's must say that something is old enough."""
    began = storage.earliest()
    before = began - job.retention
    found = await _survey(job, storage, before)
    loops = set(found.loops)

    async def delete(unwanted: tuple[StoredRun, bool]) -> None:
        run, archives = unwanted
        unsettled = run.items_split and (run.instance in found.open_instances or (run.ended or 0) > began - SETTLED_S)
        if job.stopping.is_set() or unsettled or (run.parent is not None and run.instance in loops):
            return
        if archives:
            await storage.archive(run)
        if await storage.discard(run) and run.parent is None:
            loops.discard(run.instance)

    # An item's run is deleted only after its loop's: see ``_verify_origin``.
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


class _Survey(NamedTuple):
    """One pass over a job's runs.

    Attributes:
        unwanted: the finished runs to delete, each with whether the archive must remember it.
        loops: the instances of the loops that have split items off.
        entries: the ids of the open runs, by the keys of their entries.
    """

    unwanted: list[tuple[StoredRun, bool]]
    loops: set[str]
    open_instances: set[str]
    entries: dict[str, str]


async def _survey(job: Definition, storage: JobStorage, before: float) -> _Survey:
    found = _Survey([], set(), set(), {})
    scheduled: list[StoredRun] = []
    recent: list[StoredRun] = []
    # Read first, so that the cursor has certainly passed the runs that are deleted.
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
    """Leave out the runs that people need in order to see a failure. ``runs`` is sorted, oldest first."""
    first: dict[tuple[str, float], str] = {}
    for run in runs:
        if run.failures and (run.ended or 0.0) >= before:
            first.setdefault((run.traceback or run.failures[-1].error, run.failures[-1].at // 3600), run.id)
    kept = set(list(first.values())[-FAILED_RUNS_KEPT:])
    return [run for run in runs if run.id not in kept]


async def _repair_entries(job: Definition, storage: JobStorage, named: dict[str, str]) -> None:
    """Delete the entries that no run names, and write those that are missing. Only crashes and lost writes leave either."""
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
    """Move the entries of runs that will be due soon to the queue. Any worker does this for all jobs."""
    horizon = storage.now() + SOON_S - 1.0

    async def move(entry: Entry) -> None:
        with contextlib.suppress(Unreadable, VersionConflictError):
            run = await storage.load(entry.run.job, slot(entry.run.id))
            if run is None or run.entry != entry.key:
                await storage.drop_entry(entry.key, run)
            else:
                await storage.apply(run, states.requeued(run))

    async for entries, _ in storage.later():
        await storage.for_each([each for each in entries if (each.run.wake_at or 0.0) <= horizon], move)
        if entries and storage.is_beyond(entries[-1].key, horizon):
            return
