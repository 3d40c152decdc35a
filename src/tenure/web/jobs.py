"""Jobs and runs in the form that the dashboard and the metrics show. Whether a job has a problem is decided in ``jobs/health.py``.

Nothing here does I/O. Times are seconds since 1970.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from tenure.jobs import health
from tenure.jobs.records import HISTORY_LENGTH, Failure, StoredRun, Summary
from tenure.jobs.status import JobStatus
from tenure.jobs.values import item_text

# The order in which open runs are listed.
OPEN_STATES: Final = ("in_doubt", "failed", "retrying", "running", "waiting", "ready", "scheduled")


@dataclass(frozen=True, slots=True)
class RunView:
    """A run of any kind of job.

    Attributes:
        state: as in ``RunState``, or ``"retrying"`` for a run that waits after a failed attempt, or ``"sent"`` for Celery beat.
        running_for: seconds since its current attempt began.
        wake_at: when its next attempt is due.
        in_progress: the items that it is working on.
        items: how many items it has passed, if it is a loop.
        steps: each with ``name``, ``done``, ``item`` and ``result_missing``. One whose outcome is unknown also has ``key``, ``token``,
            ``node_id`` and ``sent``.
    """

    id: str
    state: str
    began: float | None
    ended: float | None
    node_id: str | None
    error: str | None = None
    traceback: str | None = None
    running_for: float | None = None
    created: float | None = None
    wake_at: float | None = None
    version: int | None = None
    attempts: int | None = None
    in_progress: Sequence[str] = ()
    items: int | None = None
    parent: str | None = None
    suspect_since: float | None = None
    failures: Sequence[Failure] = ()
    steps: Sequence[dict[str, Any]] = ()

    @property
    def took(self) -> float | None:
        return None if self.began is None or self.ended is None else max(0.0, self.ended - self.began)


def shown_state(run: StoredRun, now: float) -> str:
    """A scheduled run is part of the backlog only once it is due."""
    if run.state == "scheduled" and (run.wake_at or 0.0) <= now:
        return "ready"
    return "retrying" if run.state == "waiting" and run.failing_since is not None else run.state


def from_record(run: StoredRun, now: float) -> RunView:
    steps: list[dict[str, Any]] = [{"name": name, "done": True} for name in run.steps_done]
    for work in run.work:
        item = None if work.item is None else item_text(work.item)
        for name, step in work.steps.items():
            steps.append({"name": name, "done": step.done, "item": item, "result_missing": step.result_missing})
            for call in step.intents[-1:]:
                steps[-1].update(key=step.key, token=call.token, node_id=call.node_id, sent=call.sent)
    return RunView(
        run.id,
        shown_state(run, now),
        run.began,
        run.ended,
        run.node_id,
        run.error,
        run.traceback,
        running_for=max(0.0, now - (run.attempt_began or now)) if run.state == "running" else None,
        created=run.created,
        wake_at=run.wake_at,
        version=run.version,
        attempts=run.current.attempts,
        in_progress=[item_text(work.item) for work in run.work if work.item is not None and not run.finished],
        items=run.items if run.loop and run.parent is None else None,
        parent=run.parent,
        suspect_since=None if run.finished else run.suspect_since,
        failures=run.failures,
        steps=steps,
    )


def _from_summary(run: Summary) -> RunView:
    return RunView(run.id, run.state, run.began, run.ended, run.node_id, run.error, items=run.items or None)


@dataclass
class JobView:
    """What is derived from a job's records once for all viewers.

    Attributes:
        status: without its open runs, so that a backlog does not stay in memory.
        counts: the number of open runs in each of ``OPEN_STATES``.
        doubts: the number of runs in doubt about each step.
        oldest: when the oldest open run began, or became due if it has not begun. Runs that are not due yet do not count.
        next_due: when the first scheduled run is due.
        suspect: the number of open runs about which the store may have lost writes.
        urgent: the first open runs, in the order of ``OPEN_STATES``.
        running: the run whose current attempt is the oldest.
        recent: the most recent runs that have begun, newest first.
        outcomes: the same, except that a finished loop is represented by an item that it has split off and that is still open.
    """

    status: JobStatus
    findings: list[health.Diagnosis]
    counts: Counter[str] = field(default_factory=Counter)
    doubts: Counter[str] = field(default_factory=Counter)
    oldest: float | None = None
    next_due: float | None = None
    suspect: int = 0
    urgent: list[RunView] = field(default_factory=list)
    running: RunView | None = None
    recent: list[RunView] = field(default_factory=list)
    outcomes: list[RunView] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.status.name

    @property
    def label(self) -> str:
        """The kind of its most urgent problem, or else what it is doing. A retry is shown from the first failure."""
        if self.findings:
            return self.findings[0].kind
        if self.status.control.paused:
            return "running" if self.running else "paused"
        if self.counts["retrying"]:
            return "will_retry"
        return "running" if self.running else "ok" if self.recent else "new"

    @property
    def done(self) -> list[RunView]:
        return [run for run in self.recent if run.state == "done"]

    @property
    def usual(self) -> float | None:
        """The median duration of the recent runs that succeeded."""
        took = [run.took for run in self.done if run.took is not None]
        return statistics.median(took) if took else None


def summarize(statuses: Sequence[JobStatus], now: float, runs_max: int) -> list[JobView]:
    """The jobs with the most urgent problems come first, and the rest keep their order."""
    jobs = [_job(status, now, runs_max) for status in statuses]
    order = {kind: place for place, kind in enumerate(health.PROBLEM_KINDS)}
    return sorted(jobs, key=lambda job: order[job.findings[0].kind] if job.findings else len(order))


def _since(run: StoredRun) -> float:
    return (run.wake_at if run.state == "scheduled" else run.began) or run.created


def _job(status: JobStatus, now: float, runs_max: int) -> JobView:
    job = JobView(replace(status, open=[]), health.findings(status, now))
    job.counts = Counter(shown_state(run, now) for run in status.open)
    job.doubts = Counter(
        found[0] for run in status.open if run.state == "in_doubt" and (found := run.current.open_step())
    )
    times = [(shown_state(run, now) == "scheduled", _since(run)) for run in status.open]
    job.oldest = min((time for ahead, time in times if not ahead), default=None)
    job.next_due = min((time for ahead, time in times if ahead), default=None)
    job.suspect = sum(run.suspect_since is not None for run in status.open)
    urgent = sorted(
        status.open, key=lambda run: (OPEN_STATES.index(shown_state(run, now)), run.suspect_since is None, _since(run))
    )
    job.urgent = [from_record(run, now) for run in urgent[:runs_max]]
    if running := [run for run in status.open if run.state == "running"]:
        job.running = from_record(min(running, key=lambda run: run.attempt_began or now), now)
    begun = sorted((run for run in status.open if run.began and run.parent is None), key=lambda run: run.began or 0)
    recent = [*(from_record(run, now) for run in begun[-HISTORY_LENGTH:]), *map(_from_summary, status.history.runs)]
    job.recent = sorted(recent, key=lambda run: -(run.began or run.ended or 0))[:HISTORY_LENGTH]
    # The most urgent item of each loop is assigned last.
    items = {run.parent: run for run in reversed(urgent) if run.parent is not None}
    job.outcomes = [
        from_record(items[run.id], now) if run.state == "done" and run.id in items else run for run in job.recent
    ]
    return job
