"""What changes when a run, the *parent*, submits other runs, its *children*.

A parent that is interrupted submits its whole list again, and the ids drop the repeats. That neither repeats nor loses
a child's work, for three reasons:

1. A child is as old as its parent. If the store has lost a child that has run, its replacement is therefore exposed to
   that incident. See ``incidents.age_of_child``.
2. A parent starts again if the store fails over during its attempt, because the children that it has already submitted
   may be lost. See ``Invocation.check_submissions``.
3. The cleanup keeps a finished child until its parent has finished too, so its id stays in use. See ``sweep.py``.
"""

from __future__ import annotations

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
        parent.submissions += 1
        child.parent = parent.claim.key
        child.origin.inherited_age = incidents.age_of_child(parent.run, parent.claim.exposure, child)
        if not parent.in_step:
            # If an operator has found that the parent did not get this far in a lost period, neither did the child.
            child.work.checked_until = parent.run.work.checked_until


async def check_may_submit(storage: JobStorage, batch_size: int) -> None:
    """End the parent's attempt if it has been cancelled, or if it must not begin another batch.

    A lost lease, a timeout or a shutdown does not stop the first batch, which is often the last thing that a run does.
    """
    if (parent := _parent(storage)) is None:
        return
    await parent.claim.check_not_cancelled(storage)
    batches = (parent.submissions - 1) // batch_size
    if batches > parent.batches:
        parent.batches = batches
        await parent.claim.is_current(storage)
        await parent.check_may_continue(storage)
        # This write shows the health check that the parent is making progress.
        parent.save_soon()


def note_new_children(storage: JobStorage) -> None:
    """A long list may outlive many workers, and is not what kills them while it keeps getting further."""
    if (parent := _parent(storage)) is not None and parent.batches:
        states.list_advanced(parent.run)
