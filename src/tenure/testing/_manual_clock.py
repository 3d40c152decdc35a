"""A clock that only advances when a test tells it to, and an ``Env`` whose timers use that clock."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import queue
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final
from weakref import WeakSet

from tenure.cluster.platform.env import RealEnv
from tenure.core import arguments
from tenure.core.limits import WAIT_MAX_S
from tenure.runtime import handoffs
from tenure.runtime.env import Timer, boot_clock, is_closed_loop
from tenure.runtime.errors import UsageError
from tenure.runtime.io_thread import IoThread
from tenure.runtime.threads import SimpleQueue
from tenure.runtime.waiters import ALIVE_CHECK_S, reap_closed_loops
from tenure.testing._handoffs import Handoffs
from tenure.testing._quiet import LEAD_S, QUIET_S, Purpose
from tenure.testing._renewals import DirectRenewals

START_S: Final = 1000.0
# If the loop is still busy after this many iterations without time passing, stop waiting for it to become idle.
ITERATIONS_MAX: Final = 100_000
QUIET_ITERATIONS: Final = 4
# After this many direct renewals, the loop gets to run what other threads have sent it.
DIRECT_RENEWALS_MAX: Final = 100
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
        self._handoffs = Handoffs(self.now)

    def now(self) -> float:
        """Return the current time, in seconds since an arbitrary starting point."""
        return self._now

    def advance(self, seconds: float | timedelta) -> None:
        """Advance the clock, firing the timers of all coordinators that use it in order.

        Whenever tenure calls the function of a started leader, latch or job, the clock stands still until
        that function returns, or waits for ``stop`` or a coordinator. If it does neither within a second of real time,
        the clock goes on without it. The clock does not wait for the event loop that calls this method, or for your own
        threads and tasks, so use ``eventually`` for those.

        Args:
            seconds: 0 to 30 days, as a number or a ``timedelta``. With 0, it only waits for pending work.

        Raises:
            UsageError: ``seconds`` is out of range, or the method was called on a coordinator's I/O thread (as in a
                ``lost.on_set`` callback) or from a signal handler that interrupted ``advance``.
        """
        length_s = arguments.duration_ms(seconds, "seconds", 0, WAIT_MAX_S * 1000) / 1000
        if self._advancing_thread == threading.get_ident():
            raise UsageError("this thread is already advancing the clock", "call advance from the test itself")
        envs = list(self._envs)
        for env in envs:
            env.check_thread()
        is_advancing = True
        # A function may advance the clock itself, to simulate slow work.
        self._handoffs.waits(lambda: is_advancing)
        try:
            with self._lock:
                self._advancing_thread = threading.get_ident()
                try:
                    self._advance(self._now + length_s)
                finally:
                    self._advancing_thread = 0
                    self._handoffs.end_advance()
        finally:
            is_advancing = False

    def _advance(self, target: float) -> None:
        self._handoffs.begin_advance()
        for env in list(self._envs):
            env.begin_advance()
        while True:
            self._handoffs.wait_until_idle()
            changes = self._handoffs.changes
            envs = list(self._envs)
            # A single coordinator moves the clock itself, which saves two thread switches for each timer.
            until = target if len(envs) == 1 else -math.inf
            due = min((env.settle(until) for env in envs), default=math.inf)
            # Work that ran meanwhile may have sent a request to a coordinator that had already settled.
            if self._handoffs.is_idle(since=changes):
                if self._now >= target:
                    return
                self._now = max(self._now, min(due, target))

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


@dataclass(slots=True)
class _Settling:
    """One call of ``ManualEnv.settle``."""

    until: float
    # When there last was activity, and until when polls are postponed. See ``_quiet.py``.
    active_at: float
    quiet_until: float = -math.inf
    # Until when all upkeep runs as usual, although the polls are postponed.
    upkeep_until: float = -math.inf
    results: SimpleQueue[float | BaseException] = field(default_factory=SimpleQueue)
    # The loop's iterations since the clock last moved, and how many of the latest ones had nothing to do.
    iterations: int = 0
    quiet: int = 0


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
        self._postponed: list[_Timer] = []
        self._has_request = False
        # Without this, no timer is postponed or skipped.
        self.renewals: DirectRenewals | None = None
        self._io: IoThread[RealEnv] | None = None
        self.handoffs = clock._handoffs
        self._ahead_s = 0.0
        self.call_soon = self._counted_soon
        self.call_from_thread = self._counted_from_thread
        self.clock = self._time
        started = clock.now()
        wall_s = self.wall()
        self.wall = lambda: wall_s + self.clock() - started
        clock.add(self)

    def attach(self, io: IoThread[RealEnv]) -> None:
        """Set the thread that runs the loop."""
        self._io = io
        io.call(setattr, handoffs.this_thread, "on_wake", self._note_wake)

    def _note_wake(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._loop:
            self.handoffs.woke(loop)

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
        if self._postponed or threading.get_ident() != self._thread:
            self._has_request = True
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

    def begin_advance(self) -> None:
        # A real client does this when it checks its connection.
        self._call_if_running(reap_closed_loops)

    def _call_if_running(self, work: Callable[..., object], *args: object) -> bool:
        if self._io is None or not self._io.alive or self._uses_real_time:
            return False
        try:
            self._io.call(work, *args)
        except RuntimeError as error:
            if not is_closed_loop(error):
                raise
            return False
        return True

    def settle(self, until: float = -math.inf) -> float:
        """Block until the loop has run everything that is due, and return the next timer's due time or infinity.

        Args:
            until: move the clock on from timer to timer, up to this time, for as long as no work is handed off.
        """
        settling = _Settling(until, self.clock())
        try:
            if self._call_if_running(self._iterate, settling):
                while self._io is not None and self._io.alive:
                    try:
                        result = settling.results.get(timeout=ALIVE_CHECK_S)
                    except queue.Empty:
                        continue
                    if isinstance(result, BaseException):
                        raise result
                    return result
            return math.inf
        finally:
            # After Ctrl-C, the loop must not go on moving the clock.
            settling.until = -math.inf

    def _iterate(self, settling: _Settling) -> None:
        """Run once in each iteration of the loop, until it has settled."""
        # Pending asyncio tasks cannot be counted like callbacks, because they may be waiting for anything. Instead,
        # require a few idle iterations, which gives a runnable task time to schedule a callback.
        settling.iterations += 1
        settling.quiet = 0 if self._pending else settling.quiet + 1
        if self._has_request:
            self._has_request = False
            self._note_activity(settling)
        # While the polls are postponed, only upkeep runs, which needs no task to finish its work.
        needed = 0 if self._postponed else QUIET_ITERATIONS
        try:
            if settling.quiet > needed or settling.iterations > ITERATIONS_MAX:
                if not self._go_on(settling):
                    settling.results.put(self._next_due())
                    return
                settling.iterations = settling.quiet = 0
            now = self.clock()
            while self._timers and self._timers[0][0] <= now:
                settling.quiet = 0
                self._fire(heapq.heappop(self._timers)[2], settling)
        except BaseException as error:
            self._resume_polls()
            settling.results.put(error)
        else:
            self._loop.call_soon(self._iterate, settling)

    def _go_on(self, settling: _Settling) -> bool:
        """Move the clock to the next timer if that is allowed. Return False if the loop has settled."""
        clock = self._manual
        if not self._may_move(settling):
            has_polls = bool(self._postponed)
            self._note_activity(settling)
            return has_polls
        if self.renewals is not None:
            if clock._now - settling.active_at >= QUIET_S and settling.quiet_until == -math.inf:
                self._plan_quiet(settling, self.renewals)
            if self._postponed and clock._now >= settling.upkeep_until:
                self._skip_upkeep(settling, self.renewals)
                return True
        due = min(self._next_due(), settling.until)
        if clock._now < settling.quiet_until <= due:
            clock._now = settling.quiet_until
            self._note_activity(settling)
        else:
            clock._now = max(clock._now, due)
        return True

    def _may_move(self, settling: _Settling) -> bool:
        clock = self._manual
        is_in_charge = clock._now < settling.until and len(clock._envs) == 1 and not self._uses_real_time
        # In this order, because a call sends its request before it becomes idle.
        return is_in_charge and self.handoffs.is_idle() and not self._pending

    def _skip_upkeep(self, settling: _Settling, renewals: DirectRenewals) -> None:
        """Move the clock past the timers that are not needed yet. They fire late, once, when the skip has ended."""
        clock = self._manual
        end = settling.quiet_until
        for due, _, timer in self._timers:
            if not timer.cancelled:
                end = min(end, Purpose(timer.fn, timer.args).needed_at(due, self.handoffs))
        step_s = renewals.interval_s()
        for _ in range(DIRECT_RENEWALS_MAX):
            if clock._now + step_s >= end:
                # If a request times out at ``end``, its task needs some iterations of the loop before the next skip.
                settling.upkeep_until = end + step_s
                return
            renewals.renew(clock._now, clock._now + step_s)
            if not self._may_move(settling):
                return
            clock._now += step_s

    def _fire(self, timer: _Timer, settling: _Settling) -> None:
        if timer.cancelled:
            return
        purpose = Purpose(timer.fn, timer.args)
        if purpose.is_poll and self.clock() < settling.quiet_until:
            self._postponed.append(timer)
            return
        if purpose.is_activity:
            self._note_activity(settling)
        purpose.run(timer.fire, self.handoffs)

    def _plan_quiet(self, settling: _Settling, renewals: DirectRenewals) -> None:
        """Postpone the polls until shortly before the next activity, if there is time for that."""
        now = self.clock()
        activity_at = settling.until
        for due, _, timer in self._timers:
            if not timer.cancelled:
                purpose = Purpose(timer.fn, timer.args)
                activity_at = min(activity_at, due if purpose.is_activity else now + purpose.quiet_for_s())
        if activity_at - LEAD_S > now and not renewals.has_stray_lease():
            settling.quiet_until = activity_at - LEAD_S
        else:
            settling.active_at = now

    def _note_activity(self, settling: _Settling) -> None:
        settling.active_at = self.clock()
        settling.quiet_until = settling.upkeep_until = -math.inf
        self._resume_polls()

    def _resume_polls(self) -> None:
        timers, self._postponed = self._postponed, []
        for timer in timers:
            Purpose(timer.fn, timer.args).note_delay(self.clock() - timer.due)
            timer.due = self.clock()
            heapq.heappush(self._timers, (timer.due, next(self._numbers), timer))

    def _next_due(self) -> float:
        while self._timers and self._timers[0][2].cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else math.inf

    def thaw(self) -> None:
        """Switch to real time, so that the coordinator can close without help from the test. Call this on the loop."""
        if self._uses_real_time:
            return
        self._manual.remove(self)
        self._resume_polls()
        self._ahead_s = self.clock() - boot_clock()
        self._uses_real_time = True
        timers, self._timers = self._timers, []
        for due, _, timer in sorted(timers, key=lambda entry: entry[:2]):
            super().call_later(max(0.0, due - self.clock()), timer.fire)
