"""Applies an operator command to many runs. Used by the command line and the dashboard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tenure.jobs.storage import JobStorage
from tenure.runtime.errors import CoordinationError, Indeterminate, Unavailable

# After this many consecutive outage errors, the remaining runs are skipped to avoid waiting for a timeout on each one.
CONSECUTIVE_OUTAGES_MAX: Final = 32
# This many commands are in progress at once, so that the backend sends their requests in batches.
CONCURRENT_COMMANDS: Final = 256


async def for_runs(
    storage: JobStorage,
    ids: Sequence[str],
    command: Callable[[str], Awaitable[object]],
    progress: Callable[[int], object] = lambda count: None,
) -> dict[str, CoordinationError]:
    """Call ``command`` for each run id, in order and many at a time, and return the errors by id.

    An error for one run does not stop the others.
    """
    errors: dict[str, CoordinationError] = {}
    handled = outages = 0

    async def run_command(id: str) -> None:
        nonlocal handled, outages
        if outages >= CONSECUTIVE_OUTAGES_MAX:
            errors[id] = Unavailable(
                "skipped, because the backend was unavailable for the previous runs", "repeat the command later"
            )
            return
        try:
            await command(id)
        except CoordinationError as error:
            errors[id] = error
        outages = outages + 1 if isinstance(errors.get(id), (Unavailable, Indeterminate)) else 0
        handled += 1
        progress(handled)

    await storage.for_each(ids, run_command, CONCURRENT_COMMANDS)
    return {id: errors[id] for id in ids if id in errors}
