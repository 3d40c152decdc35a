"""The slots that limit how many runs of a job one worker executes at once.

While runs are short, a worker hands out more slots than ``concurrency``. Their runs are claimed but do not start until
an earlier slot is free. The thread that frees it starts the next run without waiting for the I/O thread, so many runs
end close together, and their writes share a batch.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from tenure.jobs.attempt.monitor import wait_for
from tenure.runtime.call_loop import CallLoop

# A run that was claimed ahead returns to the queue if it cannot start within this time.
AHEAD_WAIT_S: Final = 0.25
# A run is short if it ends within this time of its claim. That includes its wait for a slot, so a line that has grown
# too long shrinks again. It does not include the claim itself, so a slow backend does not get smaller batches.
SHORT_S: Final = 0.1
# A worker reserves one run in advance for each short run within this time, and claims half as many.
RECENT_S: Final = 1.0
AHEAD_MAX: Final = 64


class Slot:
    """A place in the line, created on the I/O thread. ``granted`` says that it is among the first ``concurrency``."""

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._changed = asyncio.Event()
        self._begin: Callable[[], object] | None = None
        self._waiting_since: float | None = None
        with slots.lock:
            self.granted = len(slots.line) < slots.concurrency
            slots.line[self] = None

    async def wait(self, begin: Callable[[], object] = lambda: None) -> bool:
        """Return whether the slot is granted within ``AHEAD_WAIT_S``. If so, the granting thread calls ``begin``.

        That call holds the lock, so it has either returned or will never be made by the time that this method ends.
        """
        self._waiting_since = self._slots.loop.clock()
        with self._slots.lock:
            if self.granted:
                begin()
                return True
            self._begin = begin
        try:
            await wait_for(self._changed, AHEAD_WAIT_S)
        finally:
            with self._slots.lock:
                has_begun = self._begin is None
                self._begin = None
        return has_begun

    def free(self) -> None:
        """Leave the line. This is idempotent and thread-safe."""
        slots = self._slots
        with slots.lock:
            if self not in slots.line:
                return
            del slots.line[self]
            if self._waiting_since is not None:
                slots.note_duration(self._waiting_since)
            slots.report_soon()
            last = next(itertools.islice(slots.line, slots.concurrency - 1, None), None)
            if last is not None:
                last._grant()

    def _grant(self) -> None:
        self.granted = True
        begin, self._begin = self._begin, None
        if begin is not None:
            self._slots.loop.post(self._changed.set)
            begin()


class Slots:
    """The slots of one job, in the order in which they were taken.

    Args:
        freed: called on the I/O thread after one or more slots have left the line.
    """

    def __init__(self, concurrency: int, loop: CallLoop, freed: Callable[[], object]) -> None:
        self.concurrency = concurrency
        self.loop = loop
        self.lock = threading.RLock()
        self.line: dict[Slot, None] = {}
        self._freed = freed
        self._will_report = False
        self._short_ends: deque[float] = deque(maxlen=AHEAD_MAX)

    def ahead(self) -> int:
        """Return how many runs to reserve in advance, which is 0 unless short runs keep ending."""
        now = self.loop.clock()
        ends = self._short_ends
        with self.lock:
            while ends and ends[0] < now - RECENT_S:
                ends.popleft()
            if len(ends) <= self.concurrency or ends[-1] <= now - AHEAD_WAIT_S:
                return 0
            return len(ends)

    def note_duration(self, since: float) -> None:
        now = self.loop.clock()
        if now - since < SHORT_S:
            self._short_ends.append(now)
        elif self._short_ends:
            self._short_ends.popleft()

    def report_soon(self) -> None:
        if not self._will_report:
            self._will_report = True
            self.loop.post(self._report)

    def _report(self) -> None:
        self._will_report = False
        self._freed()
