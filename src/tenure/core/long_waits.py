"""Logs each wait for a lock once, when it has lasted for a while."""

from __future__ import annotations

from typing import Final

from tenure.runtime import logs
from tenure.runtime.call_loop import CallLoop

logger = logs.Logger(__name__)

LONG_WAIT_S: Final = 5.0


class LongWaits:
    """The waits of one backend. ``begin`` and ``end`` may be called from any thread.

    All waits share one timer, because waking the I/O thread for each would slow down a lock that is free.
    """

    def __init__(self, loop: CallLoop) -> None:
        self._loop = loop
        # The name of each waiter's lock, and when it began to wait.
        self._waits: dict[object, tuple[str, float]] = {}
        self._has_timer = False

    def begin(self, waiter: object, name: str) -> None:
        now = self._loop.clock()
        self._waits[waiter] = name, now
        if not self._has_timer:
            self._loop.post(self._start_timer, now)

    def end(self, waiter: object) -> None:
        self._waits.pop(waiter, None)

    def _start_timer(self, began: float) -> None:
        if not self._has_timer and not self._loop.closing:
            self._has_timer = True
            self._loop.call_later(max(0.001, began + LONG_WAIT_S - self._loop.clock()), self._check)

    def _check(self) -> None:
        # Clear the flag first, so that a new wait either is in the copy or starts a timer itself.
        self._has_timer = False
        now = self._loop.clock()
        for waiter, (name, began) in self._waits.copy().items():
            if now < began + LONG_WAIT_S:
                self._start_timer(began)
                return
            self.end(waiter)
            logger.info("lock.waiting name=%s waited_s=%.0f", name, now - began)
