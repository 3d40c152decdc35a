"""What changes when a run, the *parent*, submits other runs, its *children*.

A parent that is interrupted submits its whole list again, and the ids drop the repeats. That neither repeats nor loses
a child's work, for three reasons:

1. A child is as old as its parent. If the store has lost a child that has run, its replacement is therefore exposed to
   that incident. See ``incidents.age_of_child``.
2. A parent starts again if the store fails over during its attempt, because the children that it has already submitted
   may be lost. See ``Claim.confirm_submissions``.
3. The cleanup keeps a finished child until its parent has finished too, so its id stays in use. See ``sweep.py``.

A parent can submit hours of work at once, so a child has a *deadline*, one period of its parent's schedule away. The
queue is ordered by it, so that retries and single runs go before the list, and ``late_after`` counts from it.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar, cast

from tenure.jobs.attempt.claim import ClaimLost, EndAttempt
from tenure.jobs.attempt.invocation import Invocation, current_invocation
from tenure.jobs.model import incidents, states
from tenure.jobs.model.records import StoredRun, Submitted
from tenure.jobs.model.times import ms_of
from tenure.jobs.storage import JobStorage
from tenure.runtime import logs
from tenure.runtime.text import common_prefix

logger = logs.Logger(__name__)

AsyncF = TypeVar("AsyncF", bound=Callable[..., Coroutine[Any, Any, Any]])

DEADLINE_MAX_S: Final = 86_400.0
# These limit the size of a parent's record.
CHILD_JOBS_MAX: Final = 10
PREFIX_MAX_CHARACTERS: Final = 32


def _parent(storage: JobStorage) -> Invocation | None:
    """Return the call that is submitting runs to this storage. A task that it has left behind submits for itself."""
    invocation = current_invocation.get()
    if invocation is None or invocation.finished or invocation.storage.backend is not storage.backend:
        return None
    return invocation


def adopt(storage: JobStorage, child: StoredRun) -> None:
    """Make a new run a child of the run that is submitting it, if there is one."""
    if (parent := _parent(storage)) is not None:
        parent.claim.submissions += 1
        child.parent = parent.claim.key
        child.origin.inherited_age = incidents.age_of_child(parent.run, parent.claim.exposure, child)
        if deadline := _deadline_of_children(parent):
            # The microseconds keep the children in the order of the list.
            child.origin.deadline = round(deadline + parent.claim.submissions / 1e6, 6)
        if not parent.in_step:
            # If an operator has found that the parent did not get this far in a lost period, neither did the child.
            child.work.checked_until = parent.run.work.checked_until


def _deadline_of_children(parent: Invocation) -> float:
    """Return the time one period after the attempt began. A parent without a schedule passes on its own deadline."""
    if (plan := parent.job.options.plan) is None:
        return parent.run.origin.deadline
    claim = parent.claim
    if claim.children_deadline is None:
        # An extra run, or one that is late, needs as long for its list as any other.
        began = max(parent.run.execution.attempt_began or 0.0, (parent.run.origin.due_ms or 0) / 1000)
        period_s = (plan.after(ms_of(began)) - plan.newest(ms_of(began))) / 1000
        claim.children_deadline = began + min(period_s, DEADLINE_MAX_S)
    return claim.children_deadline


def follows_long_period(storage: JobStorage, retention: float) -> bool:
    """Return whether a scheduled run is submitting, and its previous time was more than ``retention`` seconds earlier.

    The previous run's children have then been kept beyond their retention, and no sweep has had time to delete them.
    """
    if (parent := _parent(storage)) is None or (plan := parent.job.options.plan) is None:
        return False
    origin = parent.run.origin
    if origin.due_ms is None or origin.requested:
        return False
    return origin.due_ms - plan.newest(origin.due_ms - 1) > ms_of(retention)


def is_regular_run(storage: JobStorage) -> bool:
    """Return whether a run is submitting, other than an extra run that an operator has started."""
    return (parent := _parent(storage)) is not None and not parent.run.origin.requested


def must_be_awaited(method: AsyncF) -> AsyncF:
    """Decorate an ``async def`` so that a run fails if it calls the method and does not await the result."""

    @functools.wraps(method)
    def call(*args: Any, **keywords: Any) -> Coroutine[Any, Any, Any]:
        if (parent := current_invocation.get()) is None:
            return method(*args, **keywords)
        parent.unawaited.add(submission := object())

        @functools.wraps(method)
        async def awaited() -> Any:
            parent.unawaited.discard(submission)
            return await method(*args, **keywords)

        return awaited()

    # Frameworks check this mark to decide whether to await a function, for example as a background task.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(call)
    else:
        vars(call)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return cast(AsyncF, call)


async def check_may_submit(storage: JobStorage, *, between_batches: bool = False) -> None:
    """End the parent's attempt if it has been cancelled.

    A lost lease, a timeout or a shutdown ends it only ``between_batches``, when every entry that was read has been
    submitted. They never stop a schedule's function, because no other attempt would finish its list.
    """
    if (parent := _parent(storage)) is None:
        return
    try:
        await parent.claim.check_not_cancelled(storage)
        if between_batches and not parent.run.origin.single_attempt:
            await parent.claim.is_current(storage)
            await parent.check_may_continue(storage)
    except (EndAttempt, ClaimLost) as ended:
        parent.ended = parent.ended or ended
        raise


def note_submitted(storage: JobStorage, runs: Sequence[StoredRun], new: int) -> None:
    """Count some runs of one job in their parent's record. Its next write saves that."""
    if (parent := _parent(storage)) is None:
        return
    claim = parent.claim
    job = runs[0].job
    ids = [run.id for run in runs]
    with claim.guard:
        submitted = claim.run.submitted
        if job not in submitted and len(submitted) >= CHILD_JOBS_MAX:
            return
        before = submitted.get(job) or Submitted(prefix=ids[0][:PREFIX_MAX_CHARACTERS])
        claim.listed[job] = claim.listed.get(job, 0) + len(runs)
        # An earlier attempt may have submitted other ids without saving them.
        prefix = common_prefix(before.prefix, ids) if parent.run.work.attempt <= 1 else ""
        claim.run.submitted = {
            **submitted,
            job: Submitted(max(before.listed, claim.listed[job]), before.new + new, prefix),
        }


def note_list_advanced(storage: JobStorage, batch_size: int) -> None:
    """Record that a parent has got further in a list of several batches.

    Such a parent has not stalled, and is not what kills its workers.
    """
    if (parent := _parent(storage)) is not None and parent.claim.submissions > batch_size:
        states.list_advanced(parent.run)
        parent.save_soon()


def warn_of_used_ids(storage: JobStorage, job: str, listed: int, new: int) -> None:
    """Log that an extra run has left out part of its list, which the operator who started it may not expect."""
    parent = _parent(storage)
    if parent is not None and parent.run.origin.requested and parent.run.work.attempt <= 1 and new < listed:
        hint = "the other ids were in use, and a cancelled run keeps its id too; submit its work under a new one"
        logger.warning(
            "job.ids_in_use name=%s parent=%s listed=%d new=%d hint=%s", job, parent.run.job, listed, new, hint
        )
