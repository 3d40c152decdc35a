"""The state machine of a run. This is the only module that changes a run's state or attempt count, and it does no I/O.

Each event is a function that returns a ``Transition``. ``JobStorage.apply`` applies the transition, saves the run and
logs it. See ``docs/jobs.md`` for the state diagram.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, NamedTuple

from tenure.core.backend import Loss
from tenure.jobs.records import Failure, Owner, Resolution, State, Step, StoredRun, Summary, Work, error_text
from tenure.jobs.values import Item, item_text

Event = Literal[
    "claimed",
    "completed",
    "completed_late",
    "attempt_failed",
    "rejected",
    "marked_in_doubt",
    "postponed",
    "handed_back",
    "abandoned",
    "resolved",
    "retried",
    "requeued",
    "cancelled",
]

FAILURES: Final[tuple[Event, ...]] = ("attempt_failed", "rejected")
"""The events that represent a failed attempt."""

_CLAIMED: Final[tuple[State, ...]] = ("running", "in_doubt")
_OPEN: Final[tuple[State, ...]] = ("scheduled", "ready", "running", "waiting", "in_doubt", "failed")
SOURCES: Final[dict[Event, tuple[State, ...]]] = {
    "claimed": ("scheduled", "ready", "running", "waiting", "in_doubt"),
    "completed": _CLAIMED,
    "completed_late": ("failed",),
    "attempt_failed": _CLAIMED,
    "rejected": _CLAIMED,
    "marked_in_doubt": _CLAIMED,
    "postponed": _CLAIMED,
    "handed_back": _CLAIMED,
    "abandoned": _CLAIMED,
    "resolved": ("waiting", "in_doubt", "failed"),
    "retried": _OPEN,
    "requeued": _OPEN,
    "cancelled": _OPEN,
}
"""The states in which each event is allowed."""

# An idempotency key is trusted for this fraction of ``key_ttl``. The rest is a margin for clock skew and call duration.
KEY_TTL_FRACTION: Final = 0.9
FAILURES_KEPT: Final = 10
FAILURES_MAX_BYTES: Final = 2048
STEP_NAMES_KEPT: Final = 10
NO_SLOT: Final = "waiting for a free slot of a Limit"
WORKER_LOST: Final = (
    "its worker died or lost its lease (in an outage, or because C code held the GIL; if so, increase lease_time)"
)


class RetryPolicy(NamedTuple):
    """A job's retry limit and backoff. ``first`` and ``longest`` are the initial and maximum delay in seconds."""

    max_attempts: int
    first: float
    longest: float

    def delay(self, failures: int, random: float) -> float:
        """Return the backoff in seconds after consecutive failures. ``random`` (0 to 1) reduces it by up to half."""
        return min(self.longest, self.first * 2.0 ** min(failures - 1, 64)) * (1 - random / 2)


@dataclass(frozen=True, slots=True)
class Transition:
    """The changes that an event makes to a run.

    Attributes:
        attempts: the new number of attempts since the last progress. With None, the current loop item keeps its count,
            or the count becomes 0 if there is no item.
        owner, node_id: the worker that holds the run after the transition.
        failure: append ``error`` to the run's list of failed attempts.
        version: reassign the run to this job version.
    """

    event: Event
    state: State
    attempts: int | None
    error: str | None = None
    wake_at: float | None = None
    owner: Owner | None = None
    node_id: str | None = None
    failure: bool = False
    traceback: str | None = None
    version: int | None = None


# Functions that inspect a run without changing it.


def ready_at(run: StoredRun) -> float | None:
    """Return the earliest time at which a worker may claim the run, or None if it is finished or needs an operator."""
    if run.finished or run.state == "failed":
        return None
    return 0.0 if run.state in ("ready", "running") or run.owner is not None else run.wake_at


def is_exhausted(run: StoredRun, retry: RetryPolicy) -> bool:
    return run.current.attempts >= (1 if run.single_attempt else retry.max_attempts)


def key_is_valid(sent: float, key_ttl: float, now: float) -> bool:
    return abs(now - sent) < key_ttl * KEY_TTL_FRACTION


def is_slowed_down(run: StoredRun) -> bool:
    """Return whether a partly processed loop is backing off, in which case it still counts as in progress."""
    return run.state == "waiting" and run.parent is None and (run.misses > 0 or run.current.item is not None)


def position(run: StoredRun) -> Item | None:
    """Return the highest item that the loop has started."""
    items: list[Any] = [each for each in (run.after, run.work[-1].item) if each is not None]
    return max(items, default=None)


def item_id(run: StoredRun, item: Item) -> str:
    """Return the id of the separate run in which a loop item is retried if it fails."""
    return f"{run.id}:{item_text(item)}"


# Changes made on submission.


def delay(run: StoredRun, until: float) -> None:
    """Delay a new run until the given time."""
    run.state, run.wake_at = "scheduled", until


# Events caused by a worker.


def claimed(run: StoredRun, owner: Owner, node_id: str | None, version: int, counts: bool) -> Transition:
    """A worker claims the run.

    The attempt is counted before it starts, so that a run that keeps crashing its worker eventually fails. An in-doubt
    run stays in doubt while it repeats its lookup, so that an operator can still resolve it.
    """
    state: State = "in_doubt" if run.state == "in_doubt" else "running"
    attempts, lost = run.current.attempts + counts, run.state == "running"
    error = WORKER_LOST if lost else run.error
    return Transition("claimed", state, attempts, error, owner=owner, node_id=node_id, failure=lost, version=version)


def completed() -> Transition:
    return Transition("completed", "done", 0)


def completed_late() -> Transition:
    """A schedule's function succeeded after its run was marked as failed. Only this event applies to a finished run."""
    return Transition("completed_late", "done", 0)


def attempt_failed(
    run: StoredRun,
    error: str,
    now: float,
    retry: RetryPolicy,
    random: float,
    traceback: str | None = None,
    retry_after: float | None = None,
) -> Transition:
    """The attempt failed, so retry after a backoff or, if no attempts are left, fail the run.

    When no attempts are left, a call with an unknown outcome puts the run in doubt, unless its idempotency key is still
    valid.
    """
    attempts, wake_at = run.current.attempts, None
    state: State = "failed"
    if not is_exhausted(run, retry):
        state, wake_at = "waiting", now + max(retry.delay(attempts, random), retry_after or 0.0)
    elif (found := run.current.open_step()) and not key_is_valid(found[1].intents[0].sent, found[1].key_ttl, now):
        state = "in_doubt"
    return Transition("attempt_failed", state, attempts, error, wake_at, failure=True, traceback=traceback)


def attempt_lost(run: StoredRun, error: str, now: float, retry: RetryPolicy, random: float) -> Transition:
    """Like ``attempt_failed``, for an attempt whose worker died. The failure was already recorded on takeover."""
    return replace(attempt_failed(run, error, now, retry, random), failure=False)


def throttled(failed: Transition, until: float) -> Transition:
    """An external service rate-limited one item, so the whole loop waits. The items keep their attempt counts."""
    return Transition("attempt_failed", "waiting", None, failed.error, until, failure=True, traceback=failed.traceback)


def rejected(run: StoredRun, error: str, traceback: str | None = None) -> Transition:
    """The run fails without retries, because the job's code, configuration or data must be fixed first."""
    return Transition("rejected", "failed", run.current.attempts, error, failure=True, traceback=traceback)


def marked_in_doubt(run: StoredRun, error: str, lookup_at: float | None = None) -> Transition:
    """The run is in doubt, because a call may or may not have taken effect and is not safe to repeat."""
    return Transition("marked_in_doubt", "in_doubt", _not_counted(run), error, lookup_at)


def postponed(run: StoredRun, reason: str, until: float) -> Transition:
    return Transition("postponed", "waiting", _not_counted(run), reason, until)


def handed_back(run: StoredRun, behind: float | None = None) -> Transition:
    """A loop stops between two items and returns to the queue.

    The run keeps its place in the queue. If ``behind`` is given, it is instead placed after all runs that are due by
    that time.
    """
    return Transition("handed_back", "ready", _not_counted(run), wake_at=behind)


def abandoned(run: StoredRun) -> Transition:
    """The worker could not save the outcome of its attempt and releases its claim. The attempt is still counted."""
    return Transition(
        "abandoned", "ready", run.current.attempts, "its attempt was interrupted, or could not be saved", failure=True
    )


def _not_counted(run: StoredRun) -> int:
    return max(0, run.current.attempts - 1)


# Events for a run that no live worker holds, which any process may apply.


def resolved(run: StoredRun, resolutions: Sequence[Resolution]) -> Transition | None:
    """Wake the run because the outcome of an unresolved call is now known. Return None if it should keep waiting.

    When a worker reports that its own call failed, the run is no longer in doubt, but the attempt still counts and any
    backoff still applies.
    """
    if any(each.done or each.by != "worker" for each in resolutions):
        return Transition("resolved", "ready", run.current.attempts if run.state == "waiting" else 0, run.error)
    if resolutions and run.state == "in_doubt":
        return Transition("resolved", "ready", run.current.attempts, run.error)
    return None


def retried(run: StoredRun, version: int | None = None) -> Transition:
    return Transition("retried", "ready", 0, run.error, version=version)


def requeued(run: StoredRun) -> Transition:
    """Write a new queue entry for the run without changing its state, for example because it will be due soon."""
    return Transition("requeued", run.state, run.current.attempts, run.error, run.wake_at)


def cancelled() -> Transition:
    """Cancel the run, even while a worker holds it. That worker's next write then fails."""
    return Transition("cancelled", "cancelled", 0)


# Applying transitions.


def apply(run: StoredRun, transition: Transition, now: float) -> None:
    """Apply a transition to the run in memory. Raises ValueError if the event is not allowed in the run's state."""
    # Copy the work instead of mutating it, because a call in progress may still hold a reference to it.
    event, work = transition.event, replace(run.current)
    if run.finished != (event == "completed_late") or run.state not in SOURCES[event]:
        raise ValueError(f"the event {event!r} cannot be applied to a run in state {run.state!r}")
    run.work = [work, *run.work[1:]]
    if (attempts := transition.attempts) is None:
        attempts = 0 if work.item is None else work.attempts
    error = transition.error and error_text(transition.error)
    if transition.failure and error:
        _note_failure(run, Failure(round(now, 3), error, run.node_id))
        run.traceback = transition.traceback
    if event == "claimed":
        work.attempt += attempts - work.attempts
        run.began, run.attempt_began = run.began or now, now
        run.node_id = transition.node_id or run.node_id
    elif event == "retried":
        _reset_failures(run)
    run.state, run.error, run.wake_at, run.owner = transition.state, error, transition.wake_at, transition.owner
    run.current.attempts, run.version = attempts, transition.version or run.version
    if run.split is not None and event == "retried":
        run.split.version = run.version
    if run.state in ("done", "cancelled") or (run.state == "failed" and run.single_attempt):
        _finish(run, now)


def _note_failure(run: StoredRun, failure: Failure) -> None:
    failures = [*run.failures, failure][-FAILURES_KEPT:]
    while len(failures) > 1 and sum(len(ascii(each.error)) for each in failures) > FAILURES_MAX_BYTES:
        del failures[0]
    run.failures, run.failing_since = failures, run.failing_since or failure.at


def _reset_failures(run: StoredRun) -> None:
    """Reset the run's failure state and attempt counts when an operator retries it."""
    run.failing_since, run.copied = None, run.copied and run.state != "failed"
    if run.after is None and run.current.item is None and not run.current.steps:
        run.loop = None
    run.work = [replace(work, attempts=0) for work in run.work]


def _finish(run: StoredRun, now: float) -> None:
    """Mark the run as finished, and drop everything that is not needed for deduplication or display."""
    works = [*run.work, *(run.split.work if run.split else ())]
    if run.state == "cancelled" and (begun := [work for work in works if work.steps]):
        # Keep the started steps, because an operator may need to complete or undo them manually.
        kept = [Work(work.item, {name: _without_result(step) for name, step in work.steps.items()}) for work in begun]
    else:
        run.steps_done, kept = (
            [name for name, step in run.current.steps.items() if step.done][:STEP_NAMES_KEPT],
            [Work()],
        )
    run.ended, run.args, run.work, run.split = now, [], kept, None
    run.first_revision, run.misses, run.failing_since, run.checked_until = 0, 0, None, 0.0
    run.traceparent = None


def _without_result(step: Step) -> Step:
    return replace(step, result=None, result_missing=False)


def summary(run: StoredRun) -> Summary:
    """Return the history entry for a finished run."""
    assert run.ended is not None
    assert run.state == "done" or run.state == "cancelled" or run.state == "failed"
    took = None if run.attempt_began is None else max(0.0, run.ended - run.attempt_began)
    return Summary(
        run.id,
        run.state,
        run.ended,
        run.began,
        took,
        run.due_ms,
        run.node_id,
        run.token,
        run.items,
        run.error,
        run.items_split,
        traceback=run.traceback if run.state == "failed" else None,
    )


def without_owner(run: StoredRun) -> StoredRun:
    """Return a copy of a run whose worker has died, as it should be displayed until another worker takes over."""
    return replace(run, state="ready" if run.state == "running" else run.state, owner=None)


# Progress within an attempt. These changes are saved by the next write.


def step_done(run: StoredRun) -> None:
    run.current.attempts, run.state, run.failing_since = 1, "running", None


def call_begins(run: StoredRun) -> None:
    """Mark the run as running when a step makes its call, which takes an in-doubt run out of that state."""
    run.state = "running"


def progressed(run: StoredRun, before: Work, work: Work, private: StoredRun) -> bool:
    """Merge a call's progress into the run. Return False if ``before`` is no longer part of it."""
    if not any(each is before for each in run.work):
        return False
    run.work = [work if each is before else each for each in run.work]
    if private.state == "running":
        run.state = "running"
    if private.failing_since is None:
        run.failing_since = None
    return True


def item_begins(run: StoredRun, item: Item, progress_at: float | None) -> Work:
    work = Work(item, attempts=1, attempt=1, progress_at=progress_at)
    run.work = [*(each for each in run.work if each.item is not None), work]
    return work


def item_resumes(run: StoredRun, before: Work) -> Work:
    """Count a new attempt for an item that was in progress when the previous attempt ended.

    ``claimed`` only counts the attempt for the first of these items.
    """
    work = replace(before, attempts=before.attempts + 1, attempt=before.attempt + 1)
    run.work = [work if each is before else each for each in run.work]
    return work


def item_ends(run: StoredRun, work: Work, unfinished: Transition | None, now: float) -> None:
    """Record that a loop item has ended. If unfinished, it continues as a new run with the same idempotency keys."""
    item: Any = work.item
    if unfinished is not None:
        split = StoredRun(
            item_id(run, item),
            run.instance,
            now,
            run.version,
            run.state,
            due_ms=run.due_ms,
            bypassed_pause=run.bypassed_pause,
            parent=run.id,
            unverified=True,
            work=[replace(work, progress_at=None)],
            began=now,
            node_id=run.node_id,
            token=run.token,
            suspect_since=run.suspect_since,
            checked_until=run.checked_until,
            traceparent=run.traceparent,
            job=run.job,
        )
        apply(split, unfinished, now)
        run.split = split
    run.work = [each for each in run.work if each.item != item] or [Work(attempts=1)]
    run.after = item if run.after is None else max(run.after, item)
    run.state, run.error, run.failing_since = "running", None, None
    run.items, run.items_split = run.items + 1, run.items_split + (unfinished is not None)
    if unfinished is None or unfinished.event != "handed_back":
        run.misses = 0 if unfinished is None else run.misses + 1


# Handling of lost writes.


def mark_suspect(run: StoredRun, losses: Iterable[Loss]) -> None:
    """Set ``suspect_since`` if the run was unfinished or due at a time when the store may have lost writes.

    Once ``suspect_since`` is set, later losses do not change it.
    """
    # If the store lost a run entirely, it can be recreated from its schedule or outbox row. In that case, the run may
    # have existed since its scheduled time or since the row was inserted.
    origin = run.outbox_written if run.due_ms is None else run.due_ms / 1000
    for loss in losses:
        existed = 0 < (run.first_revision or run.revision) < loss.first_version
        was_due = origin is not None and run.parent is None and origin <= loss.until
        if run.finished or loss.until <= run.checked_until or not (existed or was_due):
            continue
        if run.state == "scheduled" and loss.until < (run.wake_at or 0.0):
            # The run was not due yet, so it cannot have started. If this database is a copy, still flag the run,
            # because it may also execute in the original.
            run.checked_until, run.copied = loss.until, run.copied or loss.copy
            continue
        # Writes to this run can only have been lost after its last surviving write, and after it was due.
        last_write = run.updated if run.revision < loss.first_version else run.created
        earliest = last_write if existed else origin or 0.0
        if run.state == "scheduled":
            earliest = max(earliest, run.wake_at or 0.0)
        if run.suspect_since is None:
            run.suspect_since = min(max(loss.since, earliest), loss.until)
        run.checked_until, run.copied = loss.until, run.copied or loss.copy


def clear_suspect(run: StoredRun) -> None:
    """Undo ``mark_suspect`` after an operator has confirmed that no step ran while the store was losing writes."""
    run.suspect_since, run.copied = None, False
    for step in (step for work in run.work for step in work.steps.values()):
        step.intents = [intent for intent in step.intents if intent.node_id]
