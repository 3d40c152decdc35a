"""Keeps a ``done`` run for as long as other runs go on submitting its id.

A nightly list may contain ``invoice-17`` for a month. Without this rule, that run would expire after a week, and the
next night would do its work again. A job that sets its own ``retention`` has chosen when an id may run again, so the
rule only applies to the default.

Only the run's place in the index moves, which is what the cleanup of every release goes by.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Final

from tenure.jobs.model.codec import Unreadable
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage, key_of
from tenure.runtime.errors import CoordinationError

# A process looks at a run at most this often, and so it moves the run this far into the future.
INTERVAL_S: Final = 86_400.0
REMEMBERED_MAX: Final = 100_000
# A weekly schedule's period is longer than the default retention when the clocks go back.
CLOCK_CHANGE_S: Final = 2 * 3600.0


class Repeats:
    """Moves the runs of one job. It remembers which it has looked at, because a record does not show its place."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._since = -math.inf

    async def keep(self, storage: JobStorage, runs: Sequence[StoredRun], width: int) -> None:
        """Keep the ``done`` runs that have the ids of these. After an error, the next submission does that."""
        now = storage.latest()
        if abs(now - self._since) >= INTERVAL_S:
            self._seen = set()
            self._since = now
        seen = self._seen

        def is_due(old: StoredRun) -> bool:
            return old.state == "done" and old.origin.due_ms is None and (old.ended or now) <= now - INTERVAL_S

        async def move(key: str) -> None:
            with contextlib.suppress(Unreadable):
                await storage.keep_longer(key, now + INTERVAL_S, is_due)
            if len(seen) < REMEMBERED_MAX:
                seen.add(key)

        with contextlib.suppress(CoordinationError):
            await storage.for_each([key for key in map(key_of, runs) if key not in seen], move, width)
