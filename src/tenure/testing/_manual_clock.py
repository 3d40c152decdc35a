"""A clock that stands still until a test moves it, and an ``Env`` that runs by it."""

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
from tenure.core.errors import UsageError
from tenure.core.limits import WAIT_MAX_S
from tenure.core.runtime.env import Timer, boot_clock
from tenure.core.runtime.io_thread import IoThread

START_S: Final = 1000.0
# A loop that takes more turns without any time passing will never rest.
TURNS_MAX: Final = 100_000
QUIET_TURNS: Final = 4
# Look for cancelled timers only if there are more timers than this.
TIMERS_FEW: Final = 100


class ManualClock:
    """A clock that moves only when your test says so. Several coordinators may share one.

    >>> clock = ManualClock()
    >>> before = clock.now()
    >>> clock.advance(30)
    >>> clock.now() - before
    30.0
    """

    def __init__(self) -> None:
        self._now = START_S
        self._moving = threading.Lock()
        # The thread that moves the clock.
        self._mover = 0
        self._envs: WeakSet[ManualEnv] = WeakSet()

    def now(self) -> float:
        """Return seconds since an arbitrary moment."""
        return self._now

    def advance(self, seconds: float | timedelta) -> None:
        """Let time pass: every timer of the coordinators on this clock fires at its moment, in order.

        This returns when the coordinators have come to rest. It does not wait for your program's threads and tasks: use
        ``eventually``.

        Args:
            seconds: 0 to 30 days, or a ``timedelta``. 0 lets the present work come to rest.

        Raises:
            UsageError: out of range; called on a coordinator's I/O thread, such as in a callback of ``lost.on_set``; or called in a
                signal handler while the same thread moves the clock.
        """
        length_s = arguments.duration_ms(seconds, "seconds", 0, WAIT_MAX_S * 1000) / 1000
        if self._mover == threading.get_ident():
            raise UsageError("this thread is moving the clock already", "advance it from the test")
        with self._moving:
            self._mover = threading.get_ident()
            try:
                self._advance(length_s)
            finally:
                self._mover = 0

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
    """See ``ports.Handle``."""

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
    """An ``Env`` on a real event loop, with the time and timers of a ``ManualClock``. ``thaw`` gives it real time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: ManualClock) -> None:
        super().__init__(loop)
        self._manual = clock
        self._timers: list[tuple[float, int, _Timer]] = []
        self._looked_through_at = TIMERS_FEW
        self._numbers = itertools.count()
        # One entry for each callback under way. Any thread may add to a deque.
        self._under_way: deque[None] = deque()
        self._ended = False
        self._thread = 0
        self.io: IoThread[RealEnv] | None = None
        self._ahead_s = 0.0
        self.call_soon, self.call_from_thread = self._counted_soon, self._counted_from_thread
        self.clock = self._time
        started, wall_s = clock.now(), self.wall()
        self.wall = lambda: wall_s + self.clock() - started
        clock.add(self)

    def _time(self) -> float:
        return boot_clock() + self._ahead_s if self._ended else self._manual.now()

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> Timer:
        if self._ended:
            return super().call_later(delay_s, fn, *args)
        timer = _Timer(self.clock() + delay_s, fn, args)
        heapq.heappush(self._timers, (timer.due, next(self._numbers), timer))
        if len(self._timers) > self._looked_through_at:
            # While time stands still, nothing else removes cancelled timers.
            self._timers = [entry for entry in self._timers if not entry[2].cancelled]
            heapq.heapify(self._timers)
            self._looked_through_at = max(TIMERS_FEW, 2 * len(self._timers))
        return timer

    def _counted_soon(self, fn: Callable[..., object], *args: object) -> Timer:
        self._under_way.append(None)
        return self._loop.call_soon(self._run, fn, args)

    def _counted_from_thread(self, fn: Callable[..., object], *args: object) -> None:
        self._under_way.append(None)
        try:
            self._loop.call_soon_threadsafe(self._run, fn, args)
        except RuntimeError:
            self._under_way.popleft()
            raise

    def _run(self, fn: Callable[..., object], args: tuple[object, ...]) -> None:
        self._thread = threading.get_ident()
        self._under_way.popleft()
        fn(*args)

    def check_thread(self) -> None:
        if threading.get_ident() == self._thread:
            raise UsageError("a clock cannot be moved from its coordinator's I/O thread", "advance it from the test")

    def settle(self) -> float:
        """Run everything that is due, on the loop, from another thread. Returns when the next timer is due, or infinity."""
        if self.io is None or not self.io.alive or self._ended:
            return float("inf")
        return self.io.run(self._settled())

    async def _settled(self) -> float:
        quiet = 0
        for _ in range(TURNS_MAX):
            now = self.clock()
            while self._timers and self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2].fire()
                quiet = 0
            await asyncio.sleep(0)
            # Tasks are not counted, since they may wait for anything. A task that goes on needs a turn or two until it calls
            # something.
            quiet = 0 if self._under_way else quiet + 1
            if quiet >= QUIET_TURNS:
                break
        while self._timers and self._timers[0][2].cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else float("inf")

    def thaw(self) -> None:
        """Let time pass by itself from now on, so that a coordinator can close without its test. Call it on the loop."""
        if self._ended:
            return
        self._manual.remove(self)
        self._ahead_s = self.clock() - boot_clock()
        self._ended = True
        timers, self._timers = self._timers, []
        for due, _, timer in sorted(timers, key=lambda entry: entry[:2]):
            super().call_later(max(0.0, due - self.clock()), timer.fire)
