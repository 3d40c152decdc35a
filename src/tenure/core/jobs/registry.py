"""The list of all jobs and schedules. Each writes ``job/about/NAME`` when it starts."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final, Literal

from tenure.core.errors import UsageError
from tenure.core.jobs.ledger import Ledger, Store, slot
from tenure.core.jobs.runs import Marker, RunRecord, RunState
from tenure.core.jobs.schedules import (
    Control,
    RunLog,
    ScheduledRun,
    at,
    change_control,
    control_key,
    log_key,
    ms_of,
    run_id,
)
from tenure.core.jobs.times import Plan, zone_of
from tenure.core.runtime.steps import settled
from tenure.core.values import Record

Kind = Literal["job", "schedule", "celery", "apscheduler"]
PREFIX: Final = "job/about/"


@dataclass(frozen=True, slots=True)
class JobState:
    """One piece of work, as all processes see it.

    Attributes:
        kind: ``"job"``, ``"schedule"`` for ``leader_scheduled``, ``"celery"`` for an entry of beat, or ``"apscheduler"``.
        times: when it runs, for people. None: a job that only runs what is submitted.
        next_run: None if it is paused, or has no further time.
        below: versions below this one are paused; 0 if there is no such pause.
        requested: ``run_now`` was called, and no run has begun since.
        version: of a job, in the process that registered last. A started job registers again every five minutes.
        runs: the newest 20 scheduled runs, newest first.
        open: the runs of a job that have not ended, oldest first. ``after`` is their progress.
        error: of the newest open run that has one. For other kinds, of the last run that failed.
    """

    name: str
    kind: Kind
    times: str | None
    next_run: datetime | None
    paused: bool
    below: int
    requested: bool
    version: int | None
    runs: tuple[ScheduledRun, ...]
    open: tuple[RunState, ...]
    error: str | None

    @property
    def stuck(self) -> list[RunState]:
        """The open runs that need a person: those in doubt, the failed ones, and those that a rollback has left without a process."""
        version = self.version or 0
        return [
            run
            for run in self.open
            if run.state in ("in_doubt", "failed") or (run.state != "running" and run.version > version)
        ]


@dataclass
class About:
    """What the process that registered last says about a job.

    Attributes:
        every_ms, cron, zone: the times of a job or a schedule. Other schedulers have only ``times``.
        owner: the name that another scheduler leads.
        since: when this was written, in seconds since 1970. Nobody expects a run for an earlier time.
    """

    name: str
    kind: Kind
    times: str | None = None
    every_ms: int | None = None
    cron: str | None = None
    zone: str = "UTC"
    version: int | None = None
    owner: str | None = None
    jitter_ms: int | None = None
    since: float | None = field(default=None, compare=False)

    @classmethod
    def of(cls, name: str, kind: Kind, plan: Plan | None, version: int | None = None) -> About:
        if plan is None:
            return cls(name, kind, version=version)
        times = f"{plan.cron} {plan.zone}" if plan.every_ms is None else f"every {plan.every_ms / 1000:.10g} s"
        return cls(
            name, kind, times, plan.every_ms, plan.cron, str(plan.zone), version, jitter_ms=plan.jitter_ms or None
        )

    def next_ms(self, now_ms: int) -> int | None:
        # This process may lack the extra or the time zone.
        with contextlib.suppress(UsageError):
            zone = zone_of(self.zone) if self.cron else zone_of("UTC")
            return Plan(self.every_ms and self.every_ms / 1000, self.cron, 0, "none", zone).after(now_ms)
        return None


def about_key(name: str) -> str:
    return PREFIX + slot(name)


async def register(store: Store, about: About) -> None:
    """Write ``about`` unless it stands there already."""
    if await store.read(About, about_key(about.name)) != about:
        await store.write(about_key(about.name), replace(about, since=store.now()))


async def begin_new_times(store: Store, about: About) -> None:
    """If ``about`` changes a job's times, let them count from now. Else a job that moves from 2:00 to 3:00 would run again for today.

    If one of the old times was missed, the new ones are caught up in its place.
    """
    name, now_ms = about.name, round(store.now() * 1000)
    old = await store.read(About, about_key(name))
    if old is None or about.times in (None, old.times):
        return
    last_ms = RunLog.read(name, await store.get(log_key(name))).last_ms
    resumed_ms = Control.read(name, await store.get(control_key(name))).resumed_ms
    if last_ms is not None and (old.times is None or (old.next_ms(max(last_ms, resumed_ms)) or 0) > now_ms):
        await change_control(store, name, lambda control, *_: replace(control, resumed_ms=now_ms))


async def open_runs(ledger: Ledger) -> list[RunRecord]:
    """The open runs of a job. One whose process is gone is ready."""
    runs = await ledger.open_runs()
    if any(run.state == "running" for run in runs):
        ledger.mark_orphans(
            runs, {lease.name async for lease in ledger.rows(ledger.coordinator.leases(f"job/{ledger.name}/"))}
        )
    return runs


async def state_of(store: Store, about: About) -> JobState:
    name = about.name
    control = Control.read(name, await store.get(control_key(name)))
    record = await store.get(log_key(name))
    log, opened = RunLog.read(name, record), []
    runs, error = log.runs, log.error
    if about.kind == "job":
        ledger = Ledger(store.coordinator, name)
        opened = await open_runs(ledger)
        by_id = {run.id: run for run in opened}
        runs = tuple(
            [_as_it_went(run, by_id.get(id := run_id(ms_of(run.due))) or await ledger.marker(id)) for run in log.runs]
        )
        error = next((run.error for run in reversed(opened) if run.error), None)
    elif about.kind == "schedule":
        record, runs = await schedule_runs(store, name, record)
    next_ms = None if control.paused else log.next_ms if about.owner else about.next_ms(round(store.now() * 1000))
    return JobState(
        name, about.kind, about.times, None if next_ms is None else at(next_ms), control.paused, control.below,
        control.requests(name, record), about.version, runs, tuple(run.shown(name) for run in opened), error,
    )  # fmt: skip


def _as_it_went(submitted: ScheduledRun, run: RunRecord | Marker | None) -> ScheduledRun:
    """A job's schedule only submits its runs. Their own records know the rest."""
    if run is None:
        return replace(submitted, ended=None, outcome="unknown")
    began = submitted.began if run.began is None else at(round(run.began * 1000))
    ended = at(round(run.at * 1000)) if isinstance(run, Marker) else None
    went = ScheduledRun(
        submitted.due,
        began,
        ended,
        "completed" if run.state == "done" else run.state,
        run.node_id or "",
        run.token or 0,
    )
    return went if isinstance(run, Marker) else replace(went, error=run.error)


async def schedule_runs(
    store: Store, name: str, record: Record | None
) -> tuple[Record | None, tuple[ScheduledRun, ...]]:
    """The newest record of a schedule, and its runs. The outcome of one whose process is gone is unknown."""
    while True:
        leader = (await settled(store.coordinator.state(name, consistent=True))).leader
        # A run may have begun or ended meanwhile.
        before, record = record, await store.get(log_key(name))
        if before == record:
            break
    token = leader.token if leader else 0
    runs = RunLog.read(name, record).runs
    return record, tuple(
        replace(run, outcome="unknown") if run.outcome == "running" and run.token != token else run for run in runs
    )
