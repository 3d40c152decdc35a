"""The slots that limit how many runs of a job one worker executes at once. Only used on the I/O thread.

While runs are short, a worker hands out more slots than ``concurrency``. Their runs are claimed but do not start until
an earlier slot is free, so that the job's threads need not wait for the claims.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Final

from tenure.jobs.attempt.supervisor import wait_for

# A run that was claimed ahead returns to the queue if it cannot start within this time.
AHEAD_WAIT_S: Final = 0.25


class Slot:
    """A place in the line. ``granted`` says that it is among the first ``concurrency``."""

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self.granted = len(slots.line) < slots.concurrency
        self.changed = asyncio.Event()
        slots.line[self] = None

    async def wait(self) -> bool:
        """Return whether the slot is granted within ``AHEAD_WAIT_S``."""
        if not self.granted:
            await wait_for(self.changed, AHEAD_WAIT_S)
        return self.granted

    def free(self) -> None:
        """Leave the line. This is idempotent."""
        slots = self._slots
        if self in slots.line:
            del slots.line[self]
            for last in itertools.islice(slots.line, slots.concurrency - 1, slots.concurrency):
                last.granted = True
                last.changed.set()
            slots.freed()


class Slots:
    """The slots of one job, in the order in which they were taken. ``freed`` is called when one leaves the line."""

    def __init__(self, concurrency: int, freed: Callable[[], object]) -> None:
        self.concurrency = concurrency
        self.freed = freed
        self.line: dict[Slot, None] = {}
