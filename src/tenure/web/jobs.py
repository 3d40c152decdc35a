"""Did the jobs run? Judges their records, for the page and for Prometheus. Nothing here does I/O. Times are seconds since 1970."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, get_args

from tenure.core.jobs.registry import About
from tenure.core.jobs.runs import Item, Marker, RunRecord
from tenure.core.jobs.schedules import RUNS_KEPT, ScheduledRun, ms_of, run_id
from tenure.core.jobs.times import AHEAD_MS
from tenure.web import words
from tenure.web.reader import UNREADABLE, Found

# The most urgent comes first.
Kind = Literal["failed", "overdue", "in_doubt", "twice", "too_long"]
TROUBLES: Final[tuple[Kind, ...]] = get_args(Kind)
FAILURES: Final = ("failed", "retrying", "unknown")

# Enough for a failover.
LATE_S: Final = 30.0
# A run takes too long after this multiple of the longest recent one, but not within a minute.
LONG_FACTOR: Final = 3
LONG_LEAST_S: Final = 60.0
LONG_WITHOUT_HISTORY_S: Final = 6 * 3600.0


@dataclass(frozen=True, slots=True)
class Run:
    """A run of any kind of job.

    Attributes:
        state: that of ``RunState``, or ``"retrying"`` for a run that waits after an error, ``"unknown"`` or ``"sent"``.
        running_for: seconds since its present try began.
        wake: when it tries again.
        failures: the newest tries that went wrong, each with ``at``, ``node_id`` and ``error``.
        steps: each with ``name`` and ``done``. The call of an open one has ``key``, ``token``, ``node_id`` and ``sent``.
    """

    id: str
    state: str
    began: float | None
    ended: float | None
    node_id: str | None
    error: str | None = None
    running_for: float | None = None
    created: float | None = None
    wake: float | None = None
    version: int | None = None
    tries: int | None = None
    item: Item | None = None
    items: int | None = None
    parent: str | None = None
    failures: Sequence[dict[str, Any]] = ()
    steps: Sequence[dict[str, Any]] = ()

    @property
    def took(self) -> float | None:
        return None if self.began is None or self.ended is None else max(0.0, self.ended - self.began)


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that needs a person. ``count`` runs have it, and ``run`` is one of them."""

    kind: Kind
    since: float | None
    count: int = 1
    run: Run | None = None
    text: str | None = None


@dataclass
class Job:
    """One row of the page.

    Attributes:
        recent: the newest runs that have begun, newest first.
        usual, longest: seconds that those of them took that are done.
        usual_items: how many items the last finished loop had.
    """

    name: str
    kind: str
    times: str
    written: str | None = None
    version: int | None = None
    paused: bool = False
    below: int = 0
    requested: bool = False
    next_run: float | None = None
    recent: list[Run] = field(default_factory=list)
    open: list[Run] = field(default_factory=list)
    usual: float | None = None
    longest: float | None = None
    usual_items: int | None = None
    troubles: list[Trouble] = field(default_factory=list)

    @property
    def running(self) -> list[Run]:
        """The longest first."""
        return sorted(
            (run for run in self.open or self.recent if run.state == "running"), key=lambda run: -(run.running_for or 0)
        )

    @property
    def outcomes(self) -> list[Run]:
        """``recent``, but an item that a finished loop has left open stands for that loop. A failed item counts most."""
        items = sorted(
            (run for run in self.open if run.parent), key=lambda run: (run.state in FAILURES, run.state == "in_doubt")
        )
        left = {run.parent: run for run in items}
        return [left.get(run.id, run) if run.state == "done" else run for run in self.recent]

    @property
    def status(self) -> str:
        if self.troubles:
            return self.troubles[0].kind
        return "running" if self.running else "paused" if self.paused else "ok" if self.recent else "new"

    @property
    def counts(self) -> Counter[str]:
        return Counter(run.state for run in self.open)


def judge(now: float, found: Sequence[Found]) -> list[Job]:
    """Those that need a person first, then by name."""
    jobs = [_readable(each, now) for each in found]
    return sorted(
        jobs, key=lambda job: (TROUBLES.index(job.troubles[0].kind) if job.troubles else len(TROUBLES), job.name)
    )


def _readable(found: Found, now: float) -> Job:
    why = found.unreadable
    try:
        if why is None:
            return _job(found, now)
    except UNREADABLE:
        why = "one of its records has a value of the wrong type"
    return Job(
        found.about.name,
        str(found.about.kind),
        "Unknown",
        troubles=[Trouble("failed", None, text=f"It cannot be read: {why}.")],
    )


def _job(found: Found, now: float) -> Job:
    about, control = found.about, found.control
    job = Job(
        about.name,
        about.kind,
        words.times(about),
        about.times,
        about.version,
        control.paused,
        control.below,
        found.requested,
    )
    next_ms = None if control.paused else found.log.next_ms if about.owner else about.next_ms(round(now * 1000))
    job.next_run = None if next_ms is None else next_ms / 1000
    job.open = [_open(run, found.running_for.get(run.id)) for run in found.open]
    begun = [run for run in (*job.open, *map(_ended, found.ended)) if run.parent is None and (run.began or run.ended)]
    begun.sort(key=lambda run: -(run.began or run.ended or 0))
    job.recent = begun[:RUNS_KEPT] or [_scheduled(run, now) for run in found.scheduled]
    done = [run for run in job.recent if run.state == "done"]
    if took := [run.took for run in done if run.took is not None]:
        job.usual, job.longest = statistics.median(took), max(took)
    job.usual_items = done[0].items if done else None
    job.troubles = [
        *_failed(job, found),
        *_ahead(found, now),
        *_overdue(job, found, now),
        *_doubts(job, found),
        *_too_long(job, now),
    ]
    return job


def _clean(error: str | None) -> str | None:
    return error and words.without_passwords(error)


def _failures(run: RunRecord | Marker) -> list[dict[str, Any]]:
    return [
        {"at": float(at), "node_id": node_id, "error": _clean(error)} for at, node_id, error, *_ in run.failures or ()
    ]


def _open(run: RunRecord, running_for: float | None) -> Run:
    steps = [
        {"name": name, "done": step.done, **({"key": step.key, **vars(step.intents[-1])} if step.intents else {})}
        for name, step in run.steps.items()
    ]
    state = "retrying" if run.state == "waiting" and run.error else str(run.state)
    return Run(
        run.id, state, run.began, None, run.node_id, _clean(run.error), running_for, float(run.created), run.wake, run.version, run.tries,
        run.item, run.items, run.parent, _failures(run), steps,
    )  # fmt: skip


def _ended(marker: Marker) -> Run:
    run = Run(
        marker.id, marker.state, marker.began, marker.at, marker.node_id, version=marker.version, items=marker.items
    )
    return replace(run, failures=_failures(marker), steps=[{"name": name, "done": True} for name in marker.steps or ()])


def _scheduled(run: ScheduledRun, now: float) -> Run:
    began, state = run.began.timestamp(), "done" if run.outcome == "completed" else run.outcome
    ended, running_for = (
        run.ended.timestamp() if run.ended else None,
        max(0.0, now - began) if state == "running" else None,
    )
    return Run(run_id(ms_of(run.due)), state, began, ended, run.node_id, _clean(run.error), running_for)


def _failed(job: Job, found: Found) -> Iterator[Trouble]:
    """A job fails until its runs are done or cancelled. Anything else fails until a later run goes well."""
    if job.kind == "job":
        bad = [
            run
            for run in job.open
            if run.state in FAILURES or (run.state == "running" and run.error and run.tries != 1)
        ]
        if bad:
            yield Trouble("failed", min(run.began or run.created or 0 for run in bad), len(bad), bad[-1])
        return
    ended = [run for run in job.recent if run.state != "running"]
    count = next((place for place, run in enumerate(ended) if run.state not in FAILURES), len(ended))
    if count:
        # An earlier release wrote down only the last error.
        run = (
            replace(ended[0], error=ended[0].error or _clean(found.log.error))
            if ended[0].state == "failed"
            else ended[0]
        )
        yield Trouble("failed", ended[count - 1].began, count, run)


def _ahead(found: Found, now: float) -> Iterator[Trouble]:
    """Such a job is never overdue, although nobody runs it."""
    if (last_ms := found.log.last_ms or 0) - now * 1000 > AHEAD_MS:
        text = f"A process whose clock was ahead has run it for {run_id(last_ms)}. Nobody runs it before then. Set the clocks."
        yield Trouble("failed", None, text=text)


def _expected(about: About, found: Found) -> float | None:
    """The first time that nobody has run for."""
    if about.owner:
        return None if found.log.next_ms is None else found.log.next_ms / 1000
    after_ms = max(found.log.last_ms or 0, found.control.resumed_ms, round((about.since or 0) * 1000))
    next_ms = about.next_ms(after_ms) if after_ms else None
    return None if next_ms is None else next_ms / 1000


def _overdue(job: Job, found: Found, now: float) -> Iterator[Trouble]:
    if job.paused:
        return
    if stranded := [run for run in job.open if run.state == "ready" and (run.version or 0) > (job.version or 0)]:
        text = (
            f"It waits for a process with version {stranded[0].version}. The newest process has version {job.version}."
        )
        yield Trouble("overdue", stranded[0].created, len(stranded), stranded[0], text)
    elif job.running:
        return
    elif (expected := _expected(found.about, found)) is not None and now - expected > LATE_S + (
        found.about.jitter_ms or 0
    ) / 1000:
        yield Trouble("overdue", expected, text="No process has started it.")
    elif now - max(found.control.resumed_ms / 1000, *(run.ended or 0 for run in job.recent), 0) > LATE_S:
        late = [
            run
            for run in job.open
            if run.state in ("ready", "waiting", "retrying") and now - _ready_since(run) > LATE_S
        ]
        if late:
            yield Trouble("overdue", _ready_since(late[0]), len(late), late[0], "No process works on it.")


def _ready_since(run: Run) -> float:
    return run.wake or run.created or 0


def _doubts(job: Job, found: Found) -> Iterator[Trouble]:
    if doubts := [run for run in job.open if run.state == "in_doubt"]:
        yield Trouble(
            "in_doubt", next((step["sent"] for step in doubts[0].steps if "sent" in step), None), len(doubts), doubts[0]
        )
    if found.twice:
        call = max(found.twice, key=lambda each: each.sent)
        text = (
            f"Step “{call.step}” of run {call.id} may have happened twice. {call.node_id} sent it with key {call.key}."
        )
        yield Trouble("twice", call.sent, len(found.twice), text=text)


def _too_long(job: Job, now: float) -> Iterator[Trouble]:
    limit = LONG_WITHOUT_HISTORY_S if job.longest is None else max(LONG_LEAST_S, LONG_FACTOR * job.longest)
    if slow := [run for run in job.running if (run.running_for or 0) > limit]:
        yield Trouble("too_long", now - (slow[0].running_for or 0), len(slow), slow[0])
