"""Finds one run by its id, for every command of the API, the command line and the dashboard."""

from __future__ import annotations

from tenure.core.arguments import id_text
from tenure.jobs.model.errors import RunNotFound
from tenure.jobs.model.records import StoredRun
from tenure.jobs.model.values import RunId
from tenure.jobs.storage import JobStorage, job_name, listing, queues
from tenure.jobs.transactions.outbox import OutboxMover, waiting_run


async def find_run(storage: JobStorage, job: str, id: str, *, to_change: bool = False) -> StoredRun | None:
    """Return a run from its record or the outbox. If its details were deleted, they may still be kept as an example.

    Args:
        to_change: give a run in the outbox its record, so that the caller can write it. Otherwise, nothing is written.
    """
    run = await storage.find(job, id)
    if run is None and storage.outbox is not None:
        waiting = None
        if to_change:
            await OutboxMover(storage).move_run(job, id)
        else:
            waiting = await waiting_run(storage, job, id)
        # A worker creates the record before it deletes the row, so a run that has just moved has its record by now.
        run = await storage.find(job, id) or waiting
    if run is None or run.outcome_only:
        async for example in storage.runs(queues.kept(job, "example")):
            if example.id == id and (run is None or run.instance == example.instance):
                return example
    return run


async def existing_run(storage: JobStorage, name: str, id: RunId, *, to_change: bool = False) -> StoredRun:
    """Like ``find_run``, but check the arguments, and raise RunNotFound if there is no such run."""
    if (run := await find_run(storage, job_name(name), id_text(id), to_change=to_change)) is None:
        raise RunNotFound(f"job {name!r} has no run {id!r}", "it was never submitted, or its retention has passed")
    return run


async def shown_run(storage: JobStorage, name: str, id: RunId) -> StoredRun:
    """Like ``existing_run``, for display."""
    return await listing.for_display(storage, await existing_run(storage, name, id))
