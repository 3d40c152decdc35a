"""The records that jobs store. Nothing here does I/O.

Times are seconds since 1970, except where a name ends in ``_ms``. ``storage/keys.py`` has the keys, and ``states.py`` has the rules
by which a run changes.
"""

from __future__ import annotations

import re
import traceback
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from tenure.jobs.codec import NOT_STORED, Part, Stored
from tenure.jobs.values import Item

State = Literal["scheduled", "ready", "running", "waiting", "in_doubt", "failed", "done", "cancelled"]
Kind = Literal["job", "schedule", "celery", "apscheduler"]
SkipReason = Literal["paused", "missed", "lost_writes"]

RESULT_MAX_BYTES: Final = 4096
# A ``key_ttl`` of ``math.inf`` is stored as this, because JSON has no infinity.
FOR_EVER_S: Final = 316_224_000_000
ERROR_MAX_CHARACTERS: Final = 300
TRACEBACK_MAX_CHARACTERS: Final = 3000
HISTORY_LENGTH: Final = 20
SKIPS_KEPT: Final = 50
PAUSES_KEPT: Final = 50
_ENGINE: Final = ("tenure.jobs.", "tenure.core.runtime.")

_PASSWORD: Final = re.compile(
    r"(://[^\s:/@]*:)\S+(?=@)|((?:password|passwd|pwd|secret|token|key)=)[^\s&;'\"]+", re.IGNORECASE
)
# A message may have been truncated in the middle of a password.
_CUT_PASSWORD: Final = re.compile(r"(://[^\s:/@]*:)(?!\d+(?:\W|$))[^\s@]+$")


def error_text(text: str) -> str:
    """Make an error message fit for storing: limit its length, and remove passwords, because it may quote a database URL."""
    text = _PASSWORD.sub(lambda found: f"{found[1] or found[2]}***", text[: 4 * ERROR_MAX_CHARACTERS])
    return _CUT_PASSWORD.sub(r"\1***", text[:ERROR_MAX_CHARACTERS]).encode(errors="replace").decode()


def describe(error: BaseException) -> str:
    try:
        return error_text(f"{type(error).__name__}: {error}")
    except Exception:
        return type(error).__name__


def traceback_of(error: BaseException) -> str:
    """The innermost frames with their files, lines and functions. It contains neither source code nor values.

    The job engine's own frames are omitted, unless there are no others.
    """
    every = list(traceback.walk_tb(error.__traceback__))
    others = [each for each in every if not str(each[0].f_globals.get("__name__")).startswith(_ENGINE)]
    frames = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
        for frame, line in others or every
    ]
    text = "".join(frames).encode("ascii", "replace").decode()[-TRACEBACK_MAX_CHARACTERS:]
    return text[text.find('  File "') :] if frames else ""


# Runs.


@dataclass
class Owner(Part):
    """The lease under which a run is claimed. The claim ends with the lease."""

    name: str
    token: int


@dataclass
class Intent(Part):
    """Written before a step makes its call. ``token`` identifies the call."""

    token: int
    node_id: str
    sent: float


@dataclass
class Step(Part):
    """One step of a run, or of an item.

    Attributes:
        version: of the job that last called the step.
        new_keys: how often an operator has asked for another idempotency key.
        intents: the calls whose outcome is unknown, oldest first.
        key_ttl: the shortest lifetime of the key that any of these calls assumed.
        noticed: when a later attempt first looked the newest of them up.
        result_missing: the step is done, but its result could not be stored.
        first_sent: when its first call was made, if its result is missing and a call with the same key may get it again.
        checked_until: the step has already accounted for possible losses of writes up to this time.
    """

    key: str
    version: int
    new_keys: int = 0
    intents: list[Intent] = field(default_factory=list)
    key_ttl: float = 0.0
    noticed: float | None = None
    done: bool = False
    result: Any = None
    result_missing: bool = False
    first_sent: float | None = None
    checked_until: float = 0.0

    def finish(self, resolution: Resolution) -> None:
        if resolution.result_missing and resolution.by == "worker" and 0 < self.key_ttl < FOR_EVER_S:
            self.first_sent = self.intents[0].sent
        self.done, self.intents, self.noticed = True, [], None
        self.result, self.result_missing = resolution.result, resolution.result_missing


@dataclass
class Work(Part):
    """One call of the job's function, through all its attempts: a plain run, or one item of a loop.

    Attributes:
        attempts: how many attempts have begun since the last progress. ``max_attempts`` limits this number.
        attempt: how many have begun in all.
        progress_at: when an item last made progress, if other items run beside it.
    """

    item: Item | None = None
    steps: dict[str, Step] = field(default_factory=dict)
    attempts: int = 0
    attempt: int = 0
    progress_at: float | None = None
    # It takes part in comparisons, because work that equals the default is not stored.
    unknown: dict[str, Any] | None = field(default=None, kw_only=True, metadata=NOT_STORED)

    def open_step(self) -> tuple[str, Step] | None:
        """The step whose outcome is unknown. There is at most one, because no other step begins until it is settled."""
        return next(((name, step) for name, step in self.steps.items() if step.intents), None)


@dataclass
class Failure(Part):
    at: float
    error: str
    node_id: str | None = None
    traceback: str | None = None


@dataclass
class StoredRun(Stored):
    """A run, from its submission until the end of its retention. Every write expects the previous version.

    Attributes:
        instance: random. It distinguishes this run from an earlier one with the same id. Items that are split off inherit it.
        version: the highest version of the job that has touched the run.
        entry: the key of the queue entry through which workers find it. None once it has finished.
        first_revision: the version at which the record was created. It is filled in when the record is first read.
        loop: whether the job had ``each`` when the run was submitted. None: the next worker decides.
        single_attempt: it belongs to a schedule.
        due_ms: the time of a scheduled run.
        outbox_written: when the outbox row was written from which a worker has created it.
        requested: it was created by ``run_now``.
        bypassed_pause: the start of the pause that such a run ignores.
        parent: the id of the loop that this item was split off from.
        unverified: a worker created it from a schedule or a loop, and nobody has checked yet that this worker was still entitled to.
        wake_at: when a scheduled or waiting run is due, or a run in doubt repeats its lookup.
        work: what is in progress, and never empty. A loop has an element for each of its items in progress, in ascending order.
            A cancelled run keeps the steps that it had begun, without their results.
        after: the highest item that has ended. Lower ones may still be in ``work``.
        split: an item that the loop has given up, and whose own record may not exist yet.
        misses: how many items in a row were split off.
        items, items_split: how many items the loop has passed, and how many of them it has split off.
        began, attempt_began, ended: when its first and its latest attempt began, and when it finished.
        node_id, token: who made the latest attempt.
        failing_since: when the first attempt since the last progress failed.
        failures: the most recent failed attempts, oldest first.
        steps_done: the names of the first steps of a finished run.
        suspect_since: the store may have lost writes about this run from this time on.
        checked_until: possible losses up to this time are already reflected in ``suspect_since``.
        copied: the record is part of a logical copy of the store, and no operator has confirmed that the run should continue here.
        traceparent: the W3C trace context in which it was submitted.
    """

    id: str
    instance: str
    created: float
    version: int
    state: State = "ready"
    updated: float = 0.0
    entry: str | None = None
    first_revision: int = 0
    args: list[Any] = field(default_factory=list)
    loop: bool | None = False
    single_attempt: bool = False
    due_ms: int | None = None
    outbox_written: float | None = None
    requested: bool = False
    bypassed_pause: int | None = None
    parent: str | None = None
    unverified: bool = False
    owner: Owner | None = None
    wake_at: float | None = None
    error: str | None = None
    traceback: str | None = None
    work: list[Work] = field(default_factory=lambda: [Work()])
    after: Item | None = None
    split: StoredRun | None = None
    misses: int = 0
    items: int = 0
    items_split: int = 0
    began: float | None = None
    attempt_began: float | None = None
    ended: float | None = None
    node_id: str | None = None
    token: int = 0
    failing_since: float | None = None
    failures: list[Failure] = field(default_factory=list)
    steps_done: list[str] = field(default_factory=list)
    suspect_since: float | None = None
    checked_until: float = 0.0
    copied: bool = False
    traceparent: str | None = None
    job: str = field(default="", kw_only=True, compare=False, metadata=NOT_STORED)

    def __post_init__(self) -> None:
        if not self.work:
            raise ValueError("a run without work")

    @property
    def current(self) -> Work:
        return self.work[0]

    @property
    def finished(self) -> bool:
        """Whether it is done or cancelled. A failed run of a schedule is finished too, but that of a job stays open."""
        return self.ended is not None


@dataclass
class Entry(Stored):
    """Points workers and listings to an open run. It is only a hint: the run's own record decides.

    Attributes:
        run: the run as it was when it entered the queue, without its arguments and results.
        claimed_by: set once a worker has been executing the run for a while.
    """

    run: StoredRun
    claimed_by: Owner | None = None
    key: str = field(default="", kw_only=True, compare=False, metadata=NOT_STORED)


@dataclass
class Resolution(Stored):
    """Whether one call took effect. The first resolution of a call stands.

    A worker knows only about its own call. The resolution of an operator or a lookup also covers the step's earlier calls.
    """

    done: bool
    by: Literal["worker", "operator", "lookup"]
    at: float
    result: Any = None
    result_missing: bool = False
    new_key: bool = False


@dataclass
class Duplicate(Stored):
    """A call that may have taken effect in addition to another call of the same step."""

    job: str
    id: str
    step: str
    key: str
    call: Intent
    listed: float = 0.0


# Jobs.


@dataclass
class Registration(Stored):
    """What the process that registered last says about a job.

    Attributes:
        times: the schedule, for people. The entries of other schedulers have neither ``every_ms`` nor ``cron``.
        owner: the name that another scheduler leads.
        was_durable: a worker has found that the store loses no writes, so if it may lose them now, that is likely to pass.
    """

    name: str
    kind: Kind
    times: str | None = None
    every_ms: int | None = None
    cron: str | None = None
    zone: str = "UTC"
    jitter_ms: int = 0
    version: int | None = None
    owner: str | None = None
    resources: list[str] = field(default_factory=list)
    was_durable: bool = False


@dataclass
class Pause(Part):
    """``end_ms`` is None while the pause lasts."""

    start_ms: int
    end_ms: int | None = None


@dataclass
class Control(Stored):
    """What operators want of a job.

    Attributes:
        pauses: the most recent ones, oldest first.
        below: workers with a lower version of the job are paused.
        requested_ms: when ``run_now`` was last called.
        cancelling: the ids of runs whose workers write so often that an operator's own write keeps losing.
    """

    pauses: list[Pause] = field(default_factory=list)
    below: int = 0
    requested_ms: int = 0
    cancelling: list[str] = field(default_factory=list)

    @property
    def paused_since_ms(self) -> int | None:
        return self.pauses[-1].start_ms if self.pauses and self.pauses[-1].end_ms is None else None

    @property
    def paused(self) -> bool:
        return self.paused_since_ms is not None

    @property
    def request_is_paused(self) -> bool:
        """A request bypasses only the pause during which it was made."""
        return self.requested_ms < (self.paused_since_ms or 0)

    def holds_back(self, version: int, bypassed_pause: int | None = None) -> bool:
        """Whether a worker with this version of the job must leave a run alone."""
        return version < self.below or self.paused_since_ms not in (None, bypassed_pause)


@dataclass
class Skip(Part):
    """A range of scheduled times that did not run, including both ends."""

    first_ms: int
    last_ms: int
    reason: SkipReason


@dataclass
class Cursor(Stored):
    """How far a job's schedule has been followed.

    Attributes:
        last_ms: every time up to this one has a run or was skipped.
        next_ms: the first time after that, so that a reader need not evaluate the schedule.
        followed_ms: ``Control.requested_ms`` of the last request that has a run.
        newest: the id of the run that was created last.
        skipped: the most recent ranges, oldest first.
    """

    last_ms: int = 0
    next_ms: int | None = None
    followed_ms: int = 0
    newest: str | None = None
    skipped: list[Skip] = field(default_factory=list)


@dataclass
class Summary(Part):
    """A finished run in a job's history. ``"sent"`` means that Celery beat has sent the task."""

    id: str
    state: Literal["done", "cancelled", "failed", "sent"]
    ended: float
    began: float | None = None
    took: float | None = None
    due_ms: int | None = None
    node_id: str | None = None
    token: int = 0
    items: int = 0
    error: str | None = None
    items_split: int = 0
    traceback: str | None = field(default=None, kw_only=True, compare=False, metadata=NOT_STORED)


@dataclass
class Streak(Part):
    """Consecutive failed runs of a schedule. ``over`` is set when a later run has succeeded."""

    count: int
    first: Failure
    last: Failure
    over: bool = False


@dataclass
class JobHistory(Stored):
    """A job's most recent finished runs, newest first, and its latest failures. Only people and the health check read it."""

    runs: list[Summary] = field(default_factory=list)
    failures: Streak | None = None

    def add(self, run: Summary) -> None:
        same = [each for each in self.runs if (each.id, each.began) == (run.id, run.began)]
        if same and (same[0].state, run.state) != ("failed", "done"):
            return
        self.runs = sorted([run, *(each for each in self.runs if each not in same)], key=lambda each: -each.ended)[
            :HISTORY_LENGTH
        ]
        for older in [each for each in self.runs if each.error][HISTORY_LENGTH // 2 :]:
            # Twenty of the longest errors would not fit into a record.
            older.error = None
        streak = self.failures
        if run.state == "failed":
            failure = Failure(run.ended, run.error or "", run.node_id, run.traceback)
            if streak is None or streak.over:
                self.failures = Streak(1, failure, failure)
            else:
                streak.count, streak.last = streak.count + 1, failure
        elif streak is not None and run.state != "cancelled" and run.ended >= streak.last.at:
            streak.over = True


@dataclass
class Swept(Stored):
    """When a worker last began to delete a job's old records, and when the last repair after a loss of writes began that was completed."""

    at: float
    repaired: float = 0.0


@dataclass
class WorkerRecord(Stored):
    """Which jobs a worker serves, with their versions. It counts only while the worker's lease lasts.

    ``fingerprints`` has a hash of each job's registration. It keeps the jobs that have closed, so others can tell what has left.
    ``saturated`` has the jobs that it no longer serves because too many of their calls hang, with the number of those.
    """

    lease: Owner
    node_id: str
    jobs: dict[str, int] = field(default_factory=dict)
    fingerprints: dict[str, int] = field(default_factory=dict)
    saturated: dict[str, int] = field(default_factory=dict)


@dataclass
class DeclaredLoss(Part):
    """See ``tenure.core.backend.Loss``. ``first_version`` is 0 in the newest entry, where it is the record's own version."""

    since: float
    until: float
    copy: bool = False
    first_version: int = 0


@dataclass
class DeclaredLosses(Stored):
    """The restores and copies that operators have declared, oldest first."""

    losses: list[DeclaredLoss] = field(default_factory=list)
