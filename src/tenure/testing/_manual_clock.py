"""A clock that only advances when a test tells it to, and an ``Env`` whose timers use that clock."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Final
from weakref import WeakSet

from tenure.cluster.platform.env import RealEnv
from tenure.core import arguments
from tenure.core.limits import WAIT_MAX_S
from tenure.runtime.env import Timer, boot_clock
from tenure.runtime.errors import UsageError
from tenure.runtime.io_thread import IoThread

START_S: Final = 1000.0
# If the loop is still busy after this many iterations without time passing, stop waiting for it to become idle.
ITERATIONS_MAX: Final = 100_000
QUIET_ITERATIONS: Final = 4
# Cancelled timers are only purged when the total number of timers exceeds this.
PURGE_MIN_TIMERS: Final = 100


class ManualClock:
    """A clock that only advances when your test calls ``advance``. Several coordinators may share one.

    >>> clock = ManualClock()
    >>> before = clock.now()
    >>> clock.advance(30)
    >>> clock.now() - before
    30.0
    """

    def __init__(self) -> None:
        self._now = START_S
        self._lock = threading.Lock()
        # The id of the thread that is currently advancing the clock, or 0.
        self._advancing_thread = 0
        self._envs: WeakSet[ManualEnv] = WeakSet()

    def now(self) -> float:
        """Return the current time, in seconds since an arbitrary starting point."""
        return self._now

    def advance(self, seconds: float | timedelta) -> None:
        """Advance the clock, firing the timers of all coordinators that use it in order.

        This returns once the coordinators are idle. It does not wait for your application's threads and tasks, so use
        ``eventually`` for those.

        Args:
            seconds: 0 to 30 days, as a number or a ``timedelta``. With 0, it only waits for pending work.

        Raises:
            UsageError: ``seconds`` is out of range, or the method was called on a coordinator's I/O thread (as in a
                ``lost.on_set`` callback) or from a signal handler that interrupted ``advance``.
        """
        length_s = arguments.duration_ms(seconds, "seconds", 0, WAIT_MAX_S * 1000) / 1000
        if self._advancing_thread == threading.get_ident():
            raise UsageError("this thread is already advancing the clock", "call advance from the test itself")
        with self._lock:
            self._advancing_thread = threading.get_ident()
            try:
                self._advance(length_s)
            finally:
                self._advancing_thread = 0

    def _advance(self, length_s: float) -> None:
        envs = list(self._envs)
        for env in envs:
            env.check_thread()
        target = self._now + length_s
        while (due := min([target, *(env.settle() for env in envs)])) < target:
            self._now = max(self._now, due)
        self._now = target
        for env in envs:
            env.settle()

    def add(self, env: ManualEnv) -> None:
        self._envs.add(env)

    def remove(self, env: ManualEnv) -> None:
        self._envs.discard(env)


class _Timer:
    """A ``Timer`` on a manual clock."""

    __slots__ = ("args", "cancelled", "due", "fn")

    def __init__(self, due: float, fn: Callable[..., object], args: tuple[object, ...]) -> None:
        self.due = due
        self.fn = fn
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True

    def fire(self) -> None:
        if not self.cancelled:
            self.fn(*self.args)


class ManualEnv(RealEnv):
    """An ``Env`` that runs on a real event loop, but takes its time and timers from a ``ManualClock``.

    Calling ``thaw`` switches it to real time.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: ManualClock) -> None:
        super().__init__(loop)
        self._manual = clock
        self._timers: list[tuple[float, int, _Timer]] = []
        self._purge_threshold = PURGE_MIN_TIMERS
        self._numbers = itertools.count()
        # One entry per pending callback. A deque serves as a thread-safe counter.
        self._pending: deque[None] = deque()
        self._uses_real_time = False
        self._thread = 0
        self.io: IoThread[RealEnv] | None = None
        self._ahead_s = 0.0
        self.call_soon = self._counted_soon
        self.call_from_thread = self._counted_from_thread
        self.clock = self._time
        started = clock.now()
        wall_s = self.wall()
        self.wall = lambda: wall_s + self.clock() - started
        clock.add(self)

    def _time(self) -> float:
        return boot_clock() + self._ahead_s if self._uses_real_time else self._manual.now()

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> Timer:
        if self._uses_real_time:
            return super().call_later(delay_s, fn, *args)
        timer = _Timer(self.clock() + delay_s, fn, args)
        heapq.heappush(self._timers, (timer.due, next(self._numbers), timer))
        if len(self._timers) > self._purge_threshold:
            # Purge cancelled timers here, because they would otherwise accumulate while the clock is stopped.
            self._timers = [entry for entry in self._timers if not entry[2].cancelled]
            heapq.heapify(self._timers)
            self._purge_threshold = max(PURGE_MIN_TIMERS, 2 * len(self._timers))
        return timer

    def _counted_soon(self, fn: Callable[..., object], *args: object) -> Timer:
        self._pending.append(None)
        return self._loop.call_soon(self._run, fn, args)

    def _counted_from_thread(self, fn: Callable[..., object], *args: object) -> None:
        self._pending.append(None)
        try:
            self._loop.call_soon_threadsafe(self._run, fn, args)
        except RuntimeError:
            self._pending.popleft()
            raise

    def _run(self, fn: Callable[..., object], args: tuple[object, ...]) -> None:
        self._thread = threading.get_ident()
        self._pending.popleft()
        fn(*args)

    def check_thread(self) -> None:
        if threading.get_ident() == self._thread:
            raise UsageError(
                "the clock cannot be advanced from a coordinator's I/O thread", "call advance from the test itself"
            )

    def settle(self) -> float:
        """Block until the loop has run everything that is due, and return the next timer's due time or infinity."""
        if self.io is None or not self.io.alive or self._uses_real_time:
            return float("inf")
        return self.io.run(self._settled())

    async def _settled(self) -> float:
        quiet = 0
        for _ in range(ITERATIONS_MAX):
            now = self.clock()
            while self._timers and self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2].fire()
                quiet = 0
            # A user's test may have patched the name ``asyncio.sleep``.
            await asyncio.tasks.sleep(0)
            # Pending asyncio tasks cannot be counted like callbacks, because they may be waiting for anything. Instead,
            # require a few idle iterations, which gives a runnable task time to schedule a callback.
            quiet = 0 if self._pending else quiet + 1
            if quiet >= QUIET_ITERATIONS:
                break
        while self._timers and self._timers[0][2].cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else float("inf")

    def thaw(self) -> None:
        """Switch to real time, so that the coordinator can close without help from the test. Call this on the loop."""
        if self._uses_real_time:
            return
        self._manual.remove(self)
        self._ahead_s = self.clock() - boot_clock()
        self._uses_real_time = True
        timers, self._timers = self._timers, []
        for due, _, timer in sorted(timers, key=lambda entry: entry[:2]):
            super().call_later(max(0.0, due - self.clock()), timer.fire)
