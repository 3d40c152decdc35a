"""One operator command for many runs, as the command line and the dashboard give it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tenure.core.errors import CoordinationError, Indeterminate, Unavailable
from tenure.jobs.storage import JobStorage

# After this many runs in a row without an answer, the backend is probably down, and each further run would wait for its timeout.
UNANSWERED_MAX: Final = 32


async def for_runs(
    storage: JobStorage,
    ids: Sequence[str],
    command: Callable[[str], Awaitable[object]],
    progress: Callable[[int], object] = lambda count: None,
) -> dict[str, CoordinationError]:
    """Give the command for each run, several at a time, and return the errors by id. One run's error does not stop the others."""
    errors: dict[str, CoordinationError] = {}
    handled = unanswered = 0

    async def one(id: str) -> None:
        nonlocal handled, unanswered
        if unanswered >= UNANSWERED_MAX:
            errors[id] = Unavailable("skipped, because the previous runs were unavailable", "repeat the command later")
            return
        try:
            await command(id)
        except CoordinationError as error:
            errors[id] = error
        unanswered = unanswered + 1 if isinstance(errors.get(id), (Unavailable, Indeterminate)) else 0
        handled += 1
        progress(handled)

    await storage.for_each(ids, one)
    return {id: errors[id] for id in ids if id in errors}
