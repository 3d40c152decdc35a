"""The work that tenure has handed to threads and event loops, for which a ``ManualClock`` waits.

Work is *busy* while it can go on without time passing. Whoever passes work on makes the receiver busy before it becomes
idle itself, so there is no moment in between at which the clock could move.

A call is idle while it waits for a coordinator, for ``stop`` or for the clock. Any other wait looks like work. So a
call or an event loop that stays busy for ``PATIENCE_S`` is *overtaken*, and the clock goes on without it.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from weakref import WeakSet

from tenure.runtime.forks import monotonic
from tenure.runtime.handoffs import TrackedCall

# In seconds of real time: how long the clock waits for one call or event loop, and for all the work of one moment,
# which never ends if a job submits itself.
PATIENCE_S: Final = 1.0
MOMENT_MAX_S: Final = 5.0
# A leader with ``pause=0.001``, or a loop with ``stop.wait(0.001)``, would hold up the clock too. So the clock stops
# waiting for the rest of an advance after this many pauses that are shorter than ``SHORT_PAUSE_S``.
SHORT_PAUSES_MAX: Final = 100
SHORT_PAUSE_S: Final = 0.099
# The same goes for an event loop that keeps sending requests by itself, as a supervisor does if ``asyncio.sleep`` is a
# mock. This is how often the loops may be checked at one moment without any sign of a call.
LOOP_CHECKS_MAX: Final = 100
# Nothing announces a heartbeat, or that an event loop has stopped.
POLL_S: Final = 0.002
# An event loop does not say whether it has more to do. This many iterations take tenure from any callback to its next
# request or call.
LOOP_ITERATIONS: Final = 20
# The clock waits for the return or next heartbeat of an overtaken call that has used up this fraction of its time.
# It never skips a watchdog for longer than this fraction of ``late_after`` either.
SILENCE_MAX: Final = 0.5


@dataclass(slots=True)
class _Call:
    loop: asyncio.AbstractEventLoop | None
    is_waiting: Callable[[], bool] = lambda: False
    is_overtaken: bool = False
    # It has also failed to send a heartbeat in time.
    is_silent: bool = False


class Handoffs:
    """Implements ``CallTracker`` for all coordinators on one clock. Thread-safe.

    Attributes:
        changes: grows whenever a thread or an event loop has finished some work.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.changes = 0
        self._clock = clock
        self._changed = threading.Condition()
        self._calls: dict[TrackedCall, _Call] = {}
        self._service_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        # The loops that have been sent a callback, and those that are being checked for whether they have run it.
        self._woken: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        self._checked: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        self._overtaken_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
        # The loop of the thread that advances the clock, which cannot run meanwhile.
        self._own_loop: asyncio.AbstractEventLoop | None = None
        # Whether all work counts as overtaken for the rest of this advance, because it never rests.
        self._has_given_up = False
        self._short_pauses = 0
        self._loop_checks = 0
        self._moment = math.nan
        self._moment_ends_at = 0.0
        self._deadlines: dict[object, float] = {}

    # These methods report work.

    def serves(self, loop: asyncio.AbstractEventLoop) -> None:
        with self._changed:
            self._service_loops.add(loop)
            self._woken.add(loop)

    def began(self, call: TrackedCall, loop: asyncio.AbstractEventLoop | None, *, holds_clock: bool = True) -> None:
        with self._changed:
            self._calls[call] = _Call(loop, is_overtaken=not holds_clock)
            self._loop_checks = 0

    def ended(self, call: TrackedCall) -> None:
        with self._changed:
            if (loop := self._calls.pop(call).loop) is not None:
                self._woken.add(loop)
            self._note_change()

    def woke(self, loop: asyncio.AbstractEventLoop) -> None:
        with self._changed:
            self._woken.add(loop)

    def pauses(self, seconds: float) -> None:
        """Note that the caller begins a pause on the clock. A call that was overtaken is waited for again after it."""
        with self._changed:
            if seconds < SHORT_PAUSE_S:
                self._short_pauses += 1
                self._has_given_up = self._has_given_up or self._short_pauses > SHORT_PAUSES_MAX
            for call, state in self._calls.copy().items():
                if state.is_overtaken and call.is_caller:
                    state.is_overtaken = state.is_silent = False

    def waits(self, is_waiting: Callable[[], bool]) -> None:
        """If the caller is one of the calls, note that it is idle for as long as ``is_waiting`` returns True."""
        with self._changed:
            for call, state in self._calls.copy().items():
                if call.is_caller:
                    state.is_waiting = is_waiting
                    if not state.is_overtaken:
                        self._loop_checks = 0
                        self._note_change()

    def _note_change(self) -> None:
        self.changes += 1
        self._changed.notify_all()

    # The clock calls these methods while it advances.

    def begin_advance(self) -> None:
        with self._changed:
            self._own_loop = asyncio._get_running_loop()
            self._has_given_up = False
            self._short_pauses = 0
            self._moment = math.nan
            # The test may have closed a service or set its ``stop`` just now.
            self._woken.update(loop for loop in self._service_loops if loop.is_running())

    def end_advance(self) -> None:
        with self._changed:
            self._own_loop = None
            self._deadlines.clear()

    def is_idle(self, since: int | None = None) -> bool:
        """Return whether the clock may move. ``since`` is a value of ``changes`` that must still be current."""
        with self._changed:
            is_unchanged = since in (None, self.changes) or self._has_given_up
            return is_unchanged and not self._busy()

    def is_responsive(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether a service's loop has run all that it was sent, and all of its tracked calls are waiting."""
        with self._changed:
            is_behind = self._has_given_up or loop in self._woken or loop in self._checked
            has_running_call = any(state.loop is loop and not state.is_waiting() for state in self._calls.values())
            return self._can_run(loop) and not is_behind and not has_running_call

    def wait_until_idle(self) -> None:
        with self._changed:
            if self._moment != self._clock():
                self._moment = self._clock()
                self._moment_ends_at = monotonic() + MOMENT_MAX_S
                self._loop_checks = 0
                self._deadlines.clear()
            if monotonic() >= self._moment_ends_at or self._loop_checks > LOOP_CHECKS_MAX:
                self._has_given_up = True
            while busy := self._busy():
                self._check_woken_loops()
                now = monotonic()
                first = min(busy, key=lambda each: self._deadlines.setdefault(each, now + PATIENCE_S))
                if now >= self._moment_ends_at and not self._has_given_up:
                    self._has_given_up = True
                elif now >= self._deadlines[first]:
                    self._overtake(first)
                else:
                    self._changed.wait(POLL_S)

    def _busy(self) -> list[TrackedCall | asyncio.AbstractEventLoop]:
        has_loops = bool(self._woken or self._checked) and not self._has_given_up
        loops = filter(self._can_run, (*self._woken, *self._checked)) if has_loops else ()
        return [*loops, *(call for call, state in self._calls.copy().items() if self._is_busy(call, state))]

    def _can_run(self, loop: asyncio.AbstractEventLoop) -> bool:
        return loop is not self._own_loop and loop.is_running() and loop not in self._overtaken_loops

    def _is_busy(self, call: TrackedCall, state: _Call) -> bool:
        if state.is_waiting() or (state.loop is not None and not self._can_run(state.loop)):
            return False
        if not state.is_overtaken and not self._has_given_up:
            return True
        # Work in real time must not time out merely because the clock is faster than its calls or heartbeats.
        is_overdue = call.silence(self._clock()) > SILENCE_MAX
        state.is_silent = state.is_silent and is_overdue
        return is_overdue and not state.is_silent

    def _overtake(self, work: TrackedCall | asyncio.AbstractEventLoop) -> None:
        del self._deadlines[work]
        if isinstance(work, asyncio.AbstractEventLoop):
            self._overtaken_loops.add(work)
        elif (state := self._calls.get(work)) is not None:
            state.is_silent = state.is_overtaken or self._has_given_up
            state.is_overtaken = True

    def _check_woken_loops(self) -> None:
        for loop in list(self._woken):
            if loop in self._checked or not self._can_run(loop):
                continue
            self._woken.discard(loop)
            try:
                loop.call_soon_threadsafe(self._iterate, loop, LOOP_ITERATIONS)
            except RuntimeError:
                continue
            self._checked.add(loop)
            self._loop_checks += 1

    def _iterate(self, loop: asyncio.AbstractEventLoop, left: int) -> None:
        if left:
            loop.call_soon(self._iterate, loop, left - 1)
            return
        with self._changed:
            self._checked.discard(loop)
            self._overtaken_loops.discard(loop)
            self._deadlines.pop(loop, None)
            self._note_change()
