"""Clocks, timers and random numbers of this machine.

Knows: asyncio, uvloop (where a loop is made), os. Must not know: leases, any backend.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import functools
import importlib
import os
import random
import selectors
import socket
import time
from collections.abc import Callable, Coroutine
from types import BuiltinFunctionType
from typing import Any, Protocol

from tenure.core.errors import UsageError

# A timer may be this late after the machine was suspended.
TIMER_TRUSTED_S = 60.0

boot_clock: Callable[[], float] = functools.partial(
    time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
)
"""Return seconds on a monotonic clock that counts suspension: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""


class Timer(Protocol):
    """A timer that can be cancelled."""

    def cancel(self) -> None: ...


class Timers(Protocol):
    """The clocks and the loop that a backend runs on. A simulation has its own. Times are in seconds. Call the methods on the loop."""

    def clock(self) -> float:
        """Return a monotonic time that counts suspension (CLOCK_BOOTTIME on Linux)."""

    def wall(self) -> float:
        """Return seconds since 1970. Use it only for the first token and for people."""

    @property
    def random(self) -> random.Random: ...

    def entropy(self, size: int) -> bytes:
        """Return unpredictable bytes, for ids and nonces."""

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: object) -> Timer:
        """Call ``fn`` after ``delay_s`` by ``clock``. After a suspension this may be up to a minute late."""

    def call_soon(self, fn: Callable[..., object], *args: object) -> Timer: ...
    def call_from_thread(self, fn: Callable[..., object], *args: object) -> None:
        """Like ``call_soon``, from any thread."""

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]: ...


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, of uvloop if that is installed.

    Raises:
        UsageError: the loop cannot run in this program: its callers would wait for ever.
    """
    check_threads()
    try:
        import uvloop
    except ImportError:
        if selectors.DefaultSelector.__module__ != selectors.__name__:
            other = selectors.DefaultSelector.__module__
            raise UsageError(f"{other} has replaced the selectors that I/O needs", "install uvloop") from None
        loop = asyncio.new_event_loop()
        # asyncio's own clock is ``time.monotonic``, which freezegun stops, and no timeout would end.
        loop.time = _loop_clock  # type: ignore[method-assign]
        return loop
    return uvloop.new_event_loop()


def _loop_clock() -> float:
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def check_threads() -> None:
    """Raise UsageError if I/O cannot have a thread of its own."""
    if not isinstance(_thread.start_new_thread, BuiltinFunctionType):
        raise UsageError(
            f"{_thread.start_new_thread.__module__} has replaced the threads that I/O needs",
            "patch without threads (gevent: monkey.patch_all(thread=False)), or use another kind of worker (gunicorn: gthread)",
        )
    for name in ("_interpreters", "_xxsubinterpreters"):
        with contextlib.suppress(ImportError):
            interpreters = importlib.import_module(name)
            if interpreters.get_current() != interpreters.get_main():
                raise UsageError(
                    "this is not the process's main interpreter, which I/O needs",
                    "call tenure from the main one (mod_wsgi: WSGIApplicationGroup %{GLOBAL})",
                )
            return


def process_id() -> int:
    """Return this process's id. A forked child has another."""
    return os.getpid()


def is_closed_loop(error: RuntimeError) -> bool:
    """Return whether a closed event loop raised this error. A signal handler may raise a RuntimeError at the same place."""
    return error.args == ("Event loop is closed",)


def entropy(count: int) -> bytes:
    """Return unpredictable bytes, for code that has no ``Env``."""
    return os.urandom(count)


def default_node_id() -> str:
    """Return the name that people see for this process: ``hostname:pid``."""
    return f"{socket.gethostname()}:{os.getpid()}"


class _LongTimer:
    """A timer that counts suspension. The loop's own timers do not, so this one reads the clock at least once a minute.

    The readings are spread at random: a hundred thousand timers at once would block the loop for a third of a second.
    """

    __slots__ = ("_due", "_env", "_fn", "_timer")

    def __init__(self, env: LoopEnv, delay_s: float, fn: Callable[[], object]) -> None:
        self._env = env
        self._due = env.clock() + delay_s
        self._fn = fn
        self._timer: Timer | None = None
        self._look()

    def _look(self) -> None:
        self._timer = None
        left_s = self._due - self._env.clock()
        if left_s > 0:
            pause_s = self._env.random.uniform(TIMER_TRUSTED_S / 2, TIMER_TRUSTED_S)
            self._timer = self._env.call_later(min(left_s, pause_s), self._look)
        else:
            self._fn()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class LoopEnv:
    """See ``Timers``: this machine, on one asyncio loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._random = random.Random(os.urandom(16))
        self._tasks: set[asyncio.Task[Any]] = set()
        self.call_soon: Callable[..., Timer] = loop.call_soon
        self.call_from_thread: Callable[..., Any] = loop.call_soon_threadsafe
        self.clock = boot_clock
        self.wall = time.time
        self.entropy = os.urandom

    @property
    def random(self) -> random.Random:
        return self._random

    def call_later(self, delay_s: float, fn: Callable[..., object], *args: Any) -> Timer:
        if delay_s <= TIMER_TRUSTED_S:
            return self._loop.call_later(delay_s, fn, *args)
        return _LongTimer(self, delay_s, lambda: fn(*args))

    def spawn(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        task = self._loop.create_task(work, name=name)
        # The loop keeps only a weak reference to a task; one without another is collected while it runs.
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def close(self) -> None:
        """Called when the loop has ended."""
