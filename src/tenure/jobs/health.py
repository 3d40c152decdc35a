"""Health checks that decide whether a job needs an operator's attention.

The dashboard, the metrics, the alerts and the CLI's exit status all use these checks. They look at the age of the
oldest unfinished work, regardless of what else is running. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple, get_args

from tenure.core.problems import Problem, problem
from tenure.core.values import moment
from tenure.jobs import states
from tenure.jobs.records import HANGING_MAX, Skip, StoredRun
from tenure.jobs.status import JobStatus
from tenure.jobs.times import run_id

ProblemKind = Literal["unreadable", "failed", "no_worker", "overdue", "in_doubt", "duplicate", "too_long", "retrying"]
PROBLEM_KINDS: Final[tuple[ProblemKind, ...]] = get_args(ProblemKind)
"""All problem kinds, most urgent first."""

# How long a run may wait after it is due before it is reported as overdue. This is long enough to cover a failover.
OVERDUE_S: Final = 30.0
# The longer limit that applies to a backlog while the workers are still making progress.
BACKLOG_S: Final = 10 * 60.0
# A run that has been failing for this long is reported even though it is still being retried.
RETRYING_S: Final = 60.0
# A run that is still waiting for a slot of a ``Limit`` after this many attempts is reported as overdue.
NO_SLOT_ATTEMPTS: Final = 20
# A run is reported as too slow when it makes no progress for this multiple of the slowest recent run's duration, and
# for at least ``SLOW_RUN_MIN_S``.
SLOW_RUN_FACTOR: Final = 3
SLOW_RUN_MIN_S: Final = 60.0
SLOW_RUN_DEFAULT_S: Final = 15 * 60.0
# How many times each other job may take a shared resource before the job waiting for it is reported as overdue.
COMPETITOR_TURNS: Final = 2
# If a schedule's saved position is further in the future than this, a worker with a wrong clock must have written it.
CURSOR_AHEAD_MAX_S: Final = 60.0
_BLOCKED_HINT: Final = "Check whether another process holds the lease on the job's name or one of its resources."


class Diagnosis(NamedTuple):
    """A problem with extra details: the number of ``affected`` runs or calls, and the oldest affected open ``run``."""

    kind: ProblemKind
    since: float
    message: str
    affected: int = 1
    run: StoredRun | None = None


def problems(jobs: Sequence[JobStatus], now: float) -> list[Problem]:
    """Return the problems of all jobs, sorted by urgency and then by job name."""
    return as_problems((job.name, findings(job, now)) for job in jobs)


def as_problems(jobs: Iterable[tuple[str, Sequence[Diagnosis]]]) -> list[Problem]:
    """Like ``problems``, for a caller that already has each job's name and ``findings``."""
    found = [problem("job", name, each.kind, moment(each.since), each.message) for name, own in jobs for each in own]
    return sorted(found, key=lambda each: (PROBLEM_KINDS.index(each.kind), each.subject))


def findings(job: JobStatus, now: float) -> list[Diagnosis]:
    """Return one job's problems, at most one of each kind, most urgent first."""
    first: dict[ProblemKind, Diagnosis] = {}
    checks = (
        _unreadable,
        _failed,
        _no_worker,
        _clock_ahead,
        _backlog,
        _late_schedule,
        _late_request,
        _no_slot,
        _outbox,
        _skipping,
        _in_doubt,
        _duplicates,
        _saturated,
        _hanging,
        _stalled,
        _retrying,
    )
    for check in checks:
        for finding in check(job, now):
            first.setdefault(finding.kind, finding)
    return list(first.values())


def longest_run_s(job: JobStatus) -> float | None:
    """Return the duration of the slowest recent successful run, or None if there is none."""
    return max((run.took for run in job.history.runs if run.state == "done" and run.took is not None), default=None)


def _usual_wait_s(job: JobStatus) -> float:
    """Return the longest time that a recent run blocked the next one. For a loop, this spans all its attempts."""
    loops = [run.ended - run.began for run in job.history.runs if run.state == "done" and run.items and run.began]
    return max([longest_run_s(job) or 0.0, *loops])


def _resumed_at(job: JobStatus) -> float:
    return max((pause.end_ms or 0 for pause in job.control.pauses), default=0) / 1000


def _is_paused(job: JobStatus, run: StoredRun) -> bool:
    return job.control.paused_since_ms not in (None, run.origin.bypassed_pause)


def _count(job: JobStatus, runs: Sequence[StoredRun]) -> int:
    """Return the number of affected runs. If all that were read in a state are affected, assume that the rest are too.

    That does not hold for delayed runs, because the rest may not be due for a long time.
    """
    affected, read = Counter(run.state for run in runs), Counter(run.state for run in job.open)
    return len(runs) + sum(
        job.unread[state] for state in affected.keys() - {"scheduled"} if affected[state] == read[state]
    )


def _runs(job: JobStatus, runs: Sequence[StoredRun], singular: str, plural: str) -> str:
    count = _count(job, runs)
    return f"Run {runs[0].id} {singular}" if count == 1 else f"{count} runs {plural}, such as {runs[0].id}"


def _unreadable(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if job.unreadable is not None:
        yield Diagnosis("unreadable", now, f"The job cannot be read: {job.unreadable}.")


def _failed(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    """Report failures.

    A job's failed run is reported until it is retried or cancelled. A schedule's failed run is reported until a later
    run succeeds.
    """
    if runs := [run for run in job.open if run.state == "failed"]:
        message = f"{_runs(job, runs, 'has failed', 'have failed')}: {runs[0].error}"
        yield Diagnosis("failed", min(run.updated for run in runs), message, _count(job, runs), runs[0])
    if (streak := job.history.failures) is not None and not streak.over:
        what = "The last run" if streak.count == 1 else f"The last {streak.count} runs"
        yield Diagnosis("failed", streak.first.at, f"{what} failed: {streak.last.error}", streak.count)


def _unpaused(job: JobStatus) -> list[StoredRun]:
    """Return the unclaimed runs that a worker should pick up when they are due."""
    return [
        run for run in job.open if run.owner is None and states.ready_at(run) is not None and not _is_paused(job, run)
    ]


def _ready_since(job: JobStatus, run: StoredRun) -> float:
    return max(run.wake_at or 0.0, run.updated, _resumed_at(job))


def _due(job: JobStatus, now: float) -> list[StoredRun]:
    return [run for run in _unpaused(job) if run.state != "scheduled" or _ready_since(job, run) <= now]


def _absent(job: JobStatus) -> str:
    if job.in_grace_period:
        return "Workers cannot take this job until the store's grace period ends"
    return "No worker has this job"


def _no_worker(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if job.about.owner is not None or job.saturated:
        return
    newest = max((worker.jobs.get(job.name, 0) for worker in job.workers), default=0)
    usable_version = newest if newest >= job.control.below else 0
    if runs := [run for run in _due(job, now) if run.version > usable_version]:
        needed = max(runs[0].version, job.control.below)
        reason = f"The newest worker has version {newest}, but version {needed} is required" if newest else _absent(job)
        since = min(now, *(run.updated for run in runs))
        yield Diagnosis(
            "no_worker",
            since,
            f"{_runs(job, runs, 'is waiting', 'are waiting')}. {reason}.",
            _count(job, runs),
            runs[0],
        )
    elif not usable_version and (job.next_ms is not None or job.requested):
        yield _schedule_without_worker(job, now, newest)


def _schedule_without_worker(job: JobStatus, now: float, newest: int) -> Diagnosis:
    reason = f"All its workers are paused below version {job.control.below}" if newest else _absent(job)
    since = max((run.ended for run in job.history.runs), default=job.cursor.last_ms / 1000)
    return Diagnosis("no_worker", min(since, now), f"{reason}, so its scheduled runs will not start.")


def _free_since(job: JobStatus, since: float) -> float:
    """Return ``since``, moved forward past the time during which other jobs held this job's shared resources.

    Waiting for other jobs is expected. If one of them hangs, that job is reported instead.
    """
    turns = [[each for each in times if each[1] > since][:COMPETITOR_TURNS] for times in job.competitors]
    for began, ended in sorted(each for times in turns for each in times):
        if began <= since + OVERDUE_S:
            since = max(since, ended)
    return since


def _is_late(job: JobStatus, now: float, since: float, allowed_delay_s: float) -> bool:
    return now - _free_since(job, since) > allowed_delay_s


def _clock_ahead(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if job.next_ms is not None and job.about.owner is None and job.cursor.last_ms / 1000 - now > CURSOR_AHEAD_MAX_S:
        message = (
            f"A worker whose clock was ahead already ran the job for {run_id(job.cursor.last_ms)}, so it will not run "
            "again until then. Correct the clock, then reset the schedule with 'tenure jobs forget'."
        )
        yield Diagnosis("overdue", now, message)


def _backlog(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    progress = [*(run.ended for run in job.history.runs), *(run.updated for run in job.open if run.owner is not None)]
    advancing = now - max(progress, default=0.0) <= OVERDUE_S
    queue_s = BACKLOG_S if advancing else OVERDUE_S
    if late := sorted(
        (run for run in _unpaused(job) if _is_late(job, now, _ready_since(job, run), queue_s)),
        key=lambda run: _ready_since(job, run),
    ):
        since = _ready_since(job, late[0])
        what = _runs(job, late, "is ready", "are ready")
        why = "its workers are not keeping up" if advancing else "no worker is starting runs"
        message = f"{what}, but {why}. The oldest has waited for {now - since:.0f} s."
        yield Diagnosis("overdue", since, message, _count(job, late), late[0])


def _is_in_progress(job: JobStatus) -> bool:
    return any(run.owner is not None or states.is_slowed_down(run) for run in job.open)


def _allowed_delay_s(job: JobStatus) -> float:
    # The next scheduled run cannot start until the current one ends, so allow for the job's usual duration.
    wait_s = SLOW_RUN_FACTOR * _usual_wait_s(job) if _is_in_progress(job) else 0.0
    return OVERDUE_S + job.about.jitter_ms / 1000 + wait_s


def _late_schedule(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    running = _is_in_progress(job)
    if job.next_ms is not None and _is_late(job, now, max(job.next_ms / 1000, _resumed_at(job)), _allowed_delay_s(job)):
        blocked = ", because an earlier run is still in progress" if running else ""
        message = f"The run for {run_id(job.next_ms)} has not started{blocked}."
        if job.workers and not running:
            message += f" {_BLOCKED_HINT}"
        yield Diagnosis("overdue", job.next_ms / 1000, message)


def _late_request(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    requested = job.requested and not job.control.request_is_paused
    if requested and _is_late(job, now, max(job.control.requested_ms / 1000, _resumed_at(job)), _allowed_delay_s(job)):
        yield Diagnosis("overdue", job.control.requested_ms / 1000, "The run that was requested has not started.")


def _no_slot(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    waiting = [run for run in job.open if run.error == states.NO_SLOT and not _is_paused(job, run)]
    if runs := [run for run in waiting if run.work.attempt >= NO_SLOT_ATTEMPTS]:
        what = "repeatedly found no free slot of a Limit"
        message = f"{_runs(job, runs, f'has {what}', f'have {what}')}. Check who holds the slots, or raise the limit."
        yield Diagnosis("overdue", min(run.execution.began or now for run in runs), message, _count(job, runs), runs[0])


def _outbox(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if job.outbox is not None and now - job.outbox[1] > OVERDUE_S:
        count, since = job.outbox
        what = "A submitted run is" if count == 1 else f"{count} submitted runs are"
        reason = "Its workers are behind, or run an older release." if job.workers else "No worker has this job."
        message = f"{what} still in the table tenure_outbox, the oldest for {now - since:.0f} s. {reason}"
        yield Diagnosis("overdue" if job.workers else "no_worker", since, message, count)


def _lost_times_message(skip: Skip) -> str:
    first, last = run_id(skip.first_ms), run_id(skip.last_ms)
    times = last if skip.first_ms == skip.last_ms else f"{first} to {last}"
    return (
        f"The store may have lost writes, so the work scheduled for {times} may not have run or finished. "
        "Check whether it was done. If not, 'tenure jobs run' starts a new run with new idempotency keys."
    )


def _skipping(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    """Report a schedule whose runs are being skipped instead of started.

    This happens after the store loses writes, or with ``catch_up="none"`` when a resource is never released.
    """
    if job.next_ms is None or not job.cursor.skipped or any(run.owner is not None for run in job.open):
        return
    skip = job.cursor.skipped[-1]
    since = max([skip.first_ms / 1000, *(run.ended for run in job.history.runs)])
    if skip.reason == "lost_writes" and since <= skip.last_ms / 1000:
        yield Diagnosis("overdue", skip.first_ms / 1000, _lost_times_message(skip))
    if skip.reason == "missed" and skip.last_ms == job.cursor.last_ms and skip.last_ms / 1000 - since > OVERDUE_S:
        message = (
            f"The runs scheduled from {run_id(skip.first_ms)} to {run_id(skip.last_ms)} were missed, and none has run "
            "since."
        )
        yield Diagnosis("overdue", since, f"{message} {_BLOCKED_HINT}")


def _in_doubt(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if runs := [run for run in job.open if run.state == "in_doubt"]:
        sent = [found[1].intents[-1].sent for run in runs if (found := run.work.open_step())]
        message = f"{_runs(job, runs, 'is in doubt', 'are in doubt')}: {runs[0].error}"
        yield Diagnosis("in_doubt", min(sent, default=runs[0].updated), message, _count(job, runs), runs[0])


def _duplicates(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if job.duplicates:
        last = job.duplicates[-1]
        message = (
            f"Step {last.step!r} of run {last.id} may have happened twice. "
            f"{last.call.node_id} called it with key {last.key}."
        )
        yield Diagnosis("duplicate", job.duplicates[0].call.sent, message, len(job.duplicates))


def _saturated(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    for worker in job.saturated:
        message = (
            f"{worker.node_id} no longer starts runs, because {worker.saturated[job.name]} calls that timed out or "
            "were cancelled are still hanging. Restart it, and add timeouts to the calls that the job's function makes."
        )
        yield Diagnosis("too_long", now, message, len(job.saturated))


def _hanging(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    for id, calls in job.hanging.items():
        if job.about.resources or len(calls) >= HANGING_MAX:
            effect = "keeps the job's resources" if job.about.resources else "is not retried"
            message = (
                f"Run {id} has timed out, but its function is still running on {calls[0].node_id}. Until that returns, "
                f"the run {effect}. Restart that process, or cancel the run."
            )
            yield Diagnosis("too_long", now - max(each.age for each in calls), message)


def _stalled(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    longest = longest_run_s(job)
    limit = SLOW_RUN_DEFAULT_S if longest is None else max(SLOW_RUN_MIN_S, SLOW_RUN_FACTOR * longest)
    running = [run for run in job.open if run.owner is not None]
    # A loop makes no progress while it waits for a slow item, which is reported itself.
    has_items = any(run.item is not None for run in running)
    stalled = [run for run in running if now - run.updated > limit and not (run.origin.loop and has_items)]
    if runs := sorted(stalled, key=lambda run: run.updated):
        since = runs[0].updated
        what = _runs(job, runs, "is running", "are running")
        message = f"{what}, but it has made no progress for {now - since:.0f} s."
        yield Diagnosis("too_long", since, message, _count(job, runs), runs[0])


def _keeps_failing(job: JobStatus, run: StoredRun, now: float) -> bool:
    if run.state not in ("ready", "running", "waiting") or run.work.failing_since is None or _is_paused(job, run):
        return False
    # Losing a worker once is normal, and the attempt that takes over may legitimately take a long time.
    is_repeated = run.state == "waiting" or run.work.attempts + run.work.deaths > 2
    return is_repeated and max(run.work.failing_since or now, _resumed_at(job)) < now - RETRYING_S


def _retrying(job: JobStatus, now: float) -> Iterator[Diagnosis]:
    if runs := [run for run in job.open if _keeps_failing(job, run, now)]:
        message = f"{_runs(job, runs, 'keeps failing', 'keep failing')}: {runs[0].error}"
        yield Diagnosis(
            "retrying", min(run.work.failing_since or now for run in runs), message, _count(job, runs), runs[0]
        )
