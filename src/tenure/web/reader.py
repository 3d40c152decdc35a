"""Reads the records of all jobs with a few listings, however many jobs there are."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, TypeVar

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import UsageError
from tenure.core.jobs.ledger import Ledger, Store
from tenure.core.jobs.registry import PREFIX, About, schedule_runs
from tenure.core.jobs.runs import Marker, RunRecord, Suspect
from tenure.core.jobs.schedules import RUNS_KEPT, Control, RunLog, ScheduledRun, control_key, log_key, ms_of, run_id
from tenure.core.values import Record

T = TypeVar("T")

# There may be very many finished runs. On average, no more of them are listed in a second.
MARKERS_PER_S: Final = 200
# Any client can write anything into a record.
UNREADABLE: Final = (UsageError, TypeError, ValueError, LookupError, AttributeError, OverflowError)


@dataclass
class Found:
    """The records of one job or schedule.

    Attributes:
        scheduled: the newest runs of anything but a job.
        open, ended: the runs of a job; of the ended ones only the newest.
        running_for: by id, the seconds since the present try of a run began.
        unreadable: why the rest is missing.
    """

    about: About
    control: Control = field(default_factory=Control)
    log: RunLog = field(default_factory=RunLog)
    requested: bool = False
    scheduled: tuple[ScheduledRun, ...] = ()
    open: list[RunRecord] = field(default_factory=list)
    ended: list[Marker] = field(default_factory=list)
    running_for: dict[str, float] = field(default_factory=dict)
    twice: list[Suspect] = field(default_factory=list)
    unreadable: str | None = None


class Reader:
    """It remembers the runs that have ended, since those do not change. Only one task may read at a time."""

    def __init__(self, coordinator: AsyncCoordinator) -> None:
        self._coordinator = coordinator
        self._store = Store(coordinator)
        # By job and id. None: there is no such marker.
        self._markers: defaultdict[str, dict[str, Marker | None]] = defaultdict(dict)
        self._next_listing = -math.inf
        # By key. Unchanged records are not parsed again.
        self._logs: dict[str, tuple[Record | None, RunLog]] = {}

    async def read(self) -> tuple[float, list[Found]]:
        """The time at which reading began, in seconds since 1970, and all that has registered."""
        now, records = self._store.now(), self._coordinator.records
        found = [Found(about) for _, about in await self._store.all(About, PREFIX) if isinstance(about.name, str)]
        if not found:
            return now, []
        schedules = {key: record for prefix in ("schedule:", "schedule/") async for key, record in records.list(prefix)}
        self._logs = {key: parsed for key, parsed in self._logs.items() if key in schedules}
        for each in found:
            with _noting(each):
                await self._read_times(each, schedules)
        if jobs := [each for each in found if each.about.kind == "job"]:
            await self._read_runs(jobs)
        return now, found

    async def _read_times(self, found: Found, schedules: dict[str, Record]) -> None:
        name = found.about.name
        record = schedules.get(key := log_key(name))
        if key not in self._logs or self._logs[key][0] != record:
            self._logs[key] = record, RunLog.read(name, record)
        found.log, found.control = self._logs[key][1], Control.read(name, schedules.get(control_key(name)))
        found.requested = found.control.run_after is not None and found.control.requests(name, record)
        if found.about.kind == "schedule" and any(run.outcome == "running" for run in found.log.runs):
            _, found.scheduled = await schedule_runs(self._store, name, record)
        elif found.about.kind != "job":
            found.scheduled = found.log.runs

    async def _read_runs(self, jobs: list[Found]) -> None:
        opened, twice = await self._by_job(RunRecord, "open"), await self._by_job(Suspect, "twice")
        runs = [run for of_job in opened.values() for run in of_job]
        asking, running = any(run.open_step() for run in runs), any(run.state == "running" for run in runs)
        verdicts = {key async for key, _ in self._coordinator.records.list("job/verdict/")} if asking else set()
        ages = {lease.name: lease.age async for lease in self._coordinator.leases("job/")} if running else {}
        await self._list_markers()
        for job in jobs:
            with _noting(job):
                ledger = Ledger(self._coordinator, job.about.name)
                job.twice, job.open = (
                    twice[ledger.name],
                    sorted(opened[ledger.name], key=lambda run: (run.created, run.id)),
                )
                # These may have ended since they were listed.
                unheld = [
                    run.id for run in job.open if run.state == "running" and ledger.lease_name(run.id) not in ages
                ]
                ledger.mark_answered(job.open, verdicts)
                ledger.mark_orphans(job.open, ages)
                await self._add_ended(job, ledger, unheld)
                job.running_for = {
                    run.id: ages[ledger.lease_name(run.id)] for run in job.open if run.state == "running"
                }

    async def _by_job(self, kind: type[T], folder: str) -> defaultdict[str, list[T]]:
        found = defaultdict(list)
        for key, value in await self._store.all(kind, f"job/{folder}/"):
            found[key.split("/")[2]].append(value)
        return found

    async def _list_markers(self) -> None:
        clock = self._coordinator.blocking.monotonic
        if clock() >= self._next_listing:
            listed = await self._by_job(Marker, "done")
            self._markers = defaultdict(
                dict, {name: {str(each.id): each for each in markers} for name, markers in listed.items()}
            )
            self._next_listing = clock() + sum(map(len, listed.values())) / MARKERS_PER_S

    async def _add_ended(self, job: Found, ledger: Ledger, unheld: list[str]) -> None:
        """Between two listings, a scheduled run is read by its id."""
        markers = self._markers[ledger.name]
        scheduled, opened = {run_id(ms_of(run.due)) for run in job.log.runs}, {run.id for run in job.open}
        for id in {*unheld, *(scheduled - opened - markers.keys())}:
            if (marker := await ledger.marker(id)) is not None or id not in opened:
                markers[id] = marker
        job.open = [run for run in job.open if (marker := markers.get(run.id)) is None or marker.birth != run.birth]
        job.ended = sorted(
            (each for each in markers.values() if each and each.parent is None), key=lambda each: each.at
        )[-RUNS_KEPT:]
        kept = scheduled | opened | {marker.id for marker in job.ended}
        self._markers[ledger.name] = {id: marker for id, marker in markers.items() if id in kept}


@contextlib.contextmanager
def _noting(found: Found) -> Iterator[None]:
    try:
        yield
    except UNREADABLE as error:
        found.unreadable = (
            error.detail if isinstance(error, UsageError) else "one of its records has a value of the wrong type"
        )
