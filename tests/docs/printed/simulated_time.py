"""Puts a whole process on a simulated clock, including its threads and event loops.

One thread runs at a time, until it has to wait. When all are waiting, the process sleeps until the first timeout.
Call ``install`` before importing anything that creates locks.
"""

from __future__ import annotations

import _queue
import _thread
import math
import queue
import selectors
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

# Every timeout lasts at least this long, so that a remainder that is lost in rounding cannot stop the clock.
TICK_S = 1e-4
# A real monotonic clock never reads 0, which tenure takes for "never".
UPTIME_S = 1000.0


@dataclass(eq=False)
class Waiter:
    thread: int | None
    is_ready: Callable[[], object]
    until: float
    turn: _thread.LockType = field(default_factory=_thread.allocate_lock)


class Scheduler:
    """Decides which thread runs.

    Attributes:
        sleep_until: blocks the process, and sets ``now``.
        favorite: the thread that goes first if several can run.
        signals: the signals that the main thread has yet to handle.
    """

    sleep_until: Callable[[float], None]

    def __init__(self) -> None:
        self.now = 0.0
        self.epoch = 0.0
        self.favorite = 0
        self.signals: list[int] = []
        self._waiters: list[Waiter] = []

    def wait(self, is_ready: Callable[[], object], timeout: float | None) -> bool:
        """Let other threads run until the condition holds or the time is up, and return whether it holds."""
        if timeout is not None and timeout <= 0:
            return bool(is_ready())
        until = math.inf if timeout is None else self.now + max(timeout, TICK_S)
        signals = self.signals if threading.get_ident() == threading.main_thread().ident else []
        while not is_ready():
            if self.now >= until:
                return False
            waiter = self.enqueue(Waiter(threading.get_ident(), lambda: signals or is_ready(), until))
            self.run_next()
            waiter.turn.acquire()
            while signals:
                signal.raise_signal(signals.pop())
        return True

    def enqueue(self, waiter: Waiter) -> Waiter:
        waiter.turn.acquire()
        self._waiters.insert(0 if waiter.thread == self.favorite else len(self._waiters), waiter)
        return waiter

    def run_next(self) -> None:
        while True:
            for waiter in self._waiters:
                if waiter.until <= self.now or waiter.is_ready():
                    self._waiters.remove(waiter)
                    waiter.turn.release()
                    return
            self.sleep_until(min(waiter.until for waiter in self._waiters))


scheduler = Scheduler()


class Lock:
    _is_locked = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked:
            limit = None if timeout == -1 else timeout
            if not scheduler.wait(lambda: not self._is_locked, limit if blocking else 0):
                return False
        self._is_locked = True
        return True

    def release(self, *_: object) -> None:
        self._is_locked = False

    def locked(self) -> bool:
        return self._is_locked

    __enter__ = acquire
    __exit__ = _at_fork_reinit = release


class Selector(selectors.PollSelector):
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        poll = super().select
        scheduler.wait(lambda: poll(0), timeout)
        return poll(0)


class Thread(threading.Thread):
    _is_running = False

    def start(self) -> None:
        self._is_running = True
        self._first = scheduler.enqueue(Waiter(None, lambda: True, math.inf))
        super().start()

    def _bootstrap(self) -> None:
        self._first.turn.acquire()
        try:
            super()._bootstrap()  # type: ignore[misc]  # the type stubs omit this private method
        finally:
            self._is_running = False
            scheduler.run_next()

    def is_alive(self) -> bool:
        return self._is_running

    def join(self, timeout: float | None = None) -> None:
        scheduler.wait(lambda: not self._is_running, timeout)


def install() -> None:
    def monotonic(*_: object) -> float:
        return UPTIME_S + scheduler.now

    vars(time).update(
        monotonic=monotonic,
        clock_gettime=monotonic,
        time=lambda: scheduler.epoch + scheduler.now,
        sleep=lambda seconds: scheduler.wait(lambda: False, seconds),
    )
    vars(_thread).update(allocate_lock=Lock)
    vars(threading).update(Lock=Lock, _allocate_lock=Lock, _CRLock=None, _time=monotonic, Thread=Thread)
    vars(queue).update(SimpleQueue=vars(queue)["_PySimpleQueue"], time=monotonic)
    vars(_queue).update(SimpleQueue=queue.SimpleQueue)
    # tenure refuses a selector from another module, which it takes for gevent's.
    Selector.__module__ = selectors.__name__
    vars(selectors).update(DefaultSelector=Selector)
    modules: dict[str, Any] = sys.modules
    modules["uvloop"] = None
    _lengthen_short_timers()


def _lengthen_short_timers() -> None:
    """Apply ``TICK_S`` to asyncio, which runs a timer that is due within a nanosecond without waiting at all."""
    import asyncio

    call_later = asyncio.BaseEventLoop.call_later

    def call_after_a_tick(loop: asyncio.BaseEventLoop, delay: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
        return call_later(loop, max(delay, TICK_S) if delay > 0 else delay, *args, **options)

    asyncio.BaseEventLoop.call_later = call_after_a_tick  # type: ignore[method-assign,assignment]
