"""What changes when a run, the *parent*, submits other runs, its *children*.

A parent that is interrupted submits its whole list again, and the ids drop the repeats. That neither repeats nor loses
a child's work, for three reasons:

1. A child is as old as its parent. If the store has lost a child that has run, its replacement is therefore exposed to
   that incident. See ``incidents.age_of_child``.
2. A parent starts again if the store fails over during its attempt, because the children that it has already submitted
   may be lost. See ``Claim.confirm_submissions``.
3. The cleanup keeps a finished child until its parent has finished too, so its id stays in use. See ``sweep.py``.
"""

from __future__ import annotations

from tenure.jobs.attempt.claim import ClaimLost, EndAttempt
from tenure.jobs.attempt.invocation import Invocation, current_invocation
from tenure.jobs.model import incidents, states
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage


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
        if not parent.in_step:
            # If an operator has found that the parent did not get this far in a lost period, neither did the child.
            child.work.checked_until = parent.run.work.checked_until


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


def note_new_children(storage: JobStorage, batch_size: int) -> None:
    """A parent that gets further in a list of several batches has not stalled, and is not what kills its workers."""
    if (parent := _parent(storage)) is not None and parent.claim.submissions > batch_size:
        states.list_advanced(parent.run)
        parent.save_soon()
