"""How a result travels from the I/O thread to its caller: a blocked thread, or a task on some event loop.

A raw lock costs less than half as much as a ``concurrent.futures.Future``. All results for one loop share one wake-up per burst.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import threading
from _thread import LockType, allocate_lock
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from tenure.core.errors import Indeterminate

logger = logging.getLogger(__name__)

ALIVE_CHECK_S: Final = 1.0


class Waiter(Protocol):
    """The caller that waits for one result. ``finish`` is called once, on the I/O thread."""

    @property
    def reads(self) -> bool:
        """Whether the caller has nothing else to do until then, so that its thread may read the reply itself."""

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        """Hand the result over. Returns False if nobody waits any more."""


_blocked_loop_reported = False


def report_blocked_loop() -> None:
    """Log a warning, once per process, if this thread runs an event loop: the caller is about to block it."""
    global _blocked_loop_reported  # noqa: PLW0603
    if _blocked_loop_reported or asyncio._get_running_loop() is None:
        return
    _blocked_loop_reported = True
    frame = inner = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("tenure."):
        inner, frame = frame, frame.f_back
    verb = inner.f_code.co_name
    owner = inner.f_locals.get("self")
    if owner is not None:
        verb = f"{type(owner).__name__.removeprefix('Thread').removeprefix('Future')}.{verb}"
    instead = "use async with there" if verb.endswith("__") else f"await tenure.aio.{verb}(…) there"
    logger.warning(
        "loop.blocked by=%s at=%s:%d hint=no other task runs until this returns; %s (logged once)",
        verb, frame.f_code.co_filename, frame.f_lineno, instead,
    )  # fmt: skip


class Awaited:
    """Something whose result a caller waits for."""

    waiter: Waiter | None = None

    @property
    def blocks(self) -> bool:
        """Whether the caller's thread waits for just this result."""
        waiter = self.waiter
        return waiter is not None and waiter.reads

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        """Hand the result over. Returns False if nobody waits any more."""
        waiter, self.waiter = self.waiter, None
        return waiter is not None and waiter.finish(value, error)


def _at_once(work: Callable[[], object]) -> None:
    work()


class ThreadWaiter:
    """A blocked thread.

    Attributes:
        done: the result is there.

    Args:
        soon: ``Dispatcher.wake_soon``, if the thread waits for just this one request. Only then it ``reads``.
    """

    __slots__ = ("_error", "_lock", "_soon", "_value", "done", "reads")

    def __init__(self, soon: Callable[[Callable[[], object]], object] = _at_once) -> None:
        report_blocked_loop()
        self._soon = soon
        self.reads = soon is not _at_once
        self._lock: LockType | None = None
        self._value: Any = None
        self._error: BaseException | None = None
        self.done = False

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        self._value = value
        self._error = error
        self.done = True
        if self._lock is not None:
            self._soon(self._lock.release)
        return True

    def wait(self, alive: Callable[[], bool]) -> Any:
        """Block until the result is there. Now and then, check with ``alive`` that somebody can still bring it.

        Raises:
            BaseException: the error that came instead of a value, or what a signal handler raises, such as KeyboardInterrupt.
            Indeterminate: not alive.
        """
        # Signals interrupt the lock without a timeout. The timeout is only for a dead I/O thread.
        while not self.patience(ALIVE_CHECK_S):
            if not alive() and not self.done:
                raise Indeterminate(
                    "the client's I/O thread has ended", "close the coordinator, and report this", retryable=False
                )
        return self.take()

    def take(self) -> Any:
        """The result, once it is ``done``. Raises the error that came instead."""
        if self._error is not None:
            raise self._error
        return self._value

    def patience(self, limit_s: float) -> bool:
        """Block for at most ``limit_s`` seconds. Returns whether the result is there. You may call this again."""
        if self._lock is None:
            lock = allocate_lock()
            lock.acquire()
            # Before the look at ``done``, so that ``finish`` either comes before that look or finds the lock.
            self._lock = lock
        return self.done or self._lock.acquire(timeout=limit_s)


class _Bridge:
    """Results on their way to one event loop."""

    def __init__(self) -> None:
        self._items: deque[tuple[TaskWaiter, Any, BaseException | None]] = deque()
        self._woken = False

    def send(self, loop: asyncio.AbstractEventLoop, item: tuple[TaskWaiter, Any, BaseException | None]) -> bool:
        self._items.append(item)
        if self._woken:
            return True
        self._woken = True
        try:
            loop.call_soon_threadsafe(self._arrive)
        except RuntimeError:
            self.closed()
            return False
        # Twice: Ctrl-C or SIGTERM may end one call before its first line. If the loop is closed by now, it may have taken the result.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(self._arrive)
        return True

    def closed(self) -> None:
        """The loop is closed: tell the waiters of all results that it did not take. From any thread, also from several at once."""
        # The wake-up was lost with the loop, so the next item must try again and find the loop closed.
        self._woken = False
        with contextlib.suppress(IndexError):
            while True:
                self._items.popleft()[0].gone()

    def _arrive(self) -> None:
        # Cleared first: an item that comes during the loop below is either taken there or wakes the event loop again.
        self._woken = False
        items = self._items
        while items:
            waiter, value, error = items[0]
            try:
                del items[0]
                waiter.settle(value, error)
            except BaseException:
                # A signal's handler has raised.
                waiter.settle(value, error)
                raise


_bridges: WeakKeyDictionary[asyncio.AbstractEventLoop, _Bridge] = WeakKeyDictionary()


def _bridge_to(loop: asyncio.AbstractEventLoop) -> _Bridge:
    return _bridges.get(loop) or _bridges.setdefault(loop, _Bridge())


def look_for_closed_loops() -> None:
    """Find loops that were closed while results waited for them, and give those results back. Such a loop reports nothing by itself."""
    # A copy, because the garbage collector may change the dictionary meanwhile.
    for ref in _bridges.keyrefs():
        loop = ref()
        if loop is not None and loop.is_closed():
            _bridge_to(loop).closed()


class TaskWaiter:
    """A task that awaits ``future``. Must be made on the task's event loop.

    ``gone`` is called, on any I/O thread, if the loop is closed before the result arrives there.
    """

    __slots__ = ("_bridge", "_loop", "_thread", "future", "gone")
    reads = False

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._bridge = _bridge_to(self._loop)
        self.future: asyncio.Future[Any] = self._loop.create_future()
        self.gone: Callable[[], None] = _nothing

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        if threading.get_ident() == self._thread:
            return self.settle(value, error)
        return self._bridge.send(self._loop, (self, value, error))

    def settle(self, value: Any, error: BaseException | None) -> bool:
        """On the loop. A cancelled future stays as it is: its caller gave the result up."""
        if self.future.done():
            return False
        if error is not None:
            self.future.set_exception(error)
        else:
            self.future.set_result(value)
        return True


def _nothing() -> None:
    """The default ``gone``: nobody needs to know."""
