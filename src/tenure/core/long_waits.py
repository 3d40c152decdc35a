"""Logs a wait for a lock, or an elector's call, once it has lasted for a while."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from typing import Any, Final, Generic, NamedTuple, TypeVar

from tenure.runtime import logs
from tenure.runtime.call_loop import CallLoop
from tenure.runtime.stacks import stack_of_task, stack_of_thread

logger = logs.Logger(__name__)

T = TypeVar("T")

LONG_WAIT_S: Final = 5.0
LONG_CALL_S: Final = 600.0


class Reminders(Generic[T]):
    """Calls ``log`` for each activity that lasts ``after_s``. ``begin`` and ``end`` may be called from any thread.

    All activities share one timer, because waking the I/O thread for each would slow down a lock that is free.
    """

    def __init__(self, loop: CallLoop, after_s: float, log: Callable[[T, float], None]) -> None:
        self._loop = loop
        self._after_s = after_s
        self._log = log
        # What to log for each activity, and when it began.
        self._running: dict[object, tuple[T, float]] = {}
        self._has_timer = False

    def begin(self, activity: object, details: T) -> None:
        now = self._loop.clock()
        self._running[activity] = details, now
        if not self._has_timer:
            self._loop.post(self._start_timer, now)

    def end(self, activity: object) -> None:
        self._running.pop(activity, None)

    def _start_timer(self, began: float) -> None:
        if not self._has_timer and not self._loop.closing:
            self._has_timer = True
            self._loop.call_later(max(0.001, began + self._after_s - self._loop.clock()), self._check)

    def _check(self) -> None:
        # Clear the flag first, so that a new activity either is in the copy or starts a timer itself.
        self._has_timer = False
        now = self._loop.clock()
        for activity, (details, began) in self._running.copy().items():
            if now < began + self._after_s:
                self._start_timer(began)
                return
            self.end(activity)
            self._log(details, now - began)


def log_long_wait(name: str, waited_s: float) -> None:
    logger.info("lock.waiting name=%s waited_s=%.0f", name, waited_s)


class ElectorCall(NamedTuple):
    """A call under a lease that is renewed. ``runner`` is its task, or else the identifier of its thread."""

    name: str
    runner: weakref.ref[asyncio.Task[Any]] | int


def log_long_call(call: ElectorCall, running_s: float) -> None:
    if isinstance(call.runner, int):
        frames = stack_of_thread(call.runner)
    else:
        task = call.runner()
        frames = [] if task is None else stack_of_task(task)
    logger.warning(
        "run.long_call name=%s running_s=%.0f hint=nobody else gets the lease until it returns; if it can hang, pass "
        "lease_time as a limit\n%s",
        call.name, running_s, logs.Stack(frames),
    )  # fmt: skip
