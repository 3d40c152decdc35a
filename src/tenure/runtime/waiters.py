"""Delivers results from the I/O thread to a blocked thread or to an asyncio task.

Threads wait on a raw lock, which costs less than half as much as a ``concurrent.futures.Future``. Results for the same
event loop are batched, so that a burst of them shares a wake-up.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from _thread import LockType, allocate_lock
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from tenure.runtime import logs
from tenure.runtime.errors import Indeterminate
from tenure.runtime.handoffs import wake_loop

logger = logs.Logger(__name__)

ALIVE_CHECK_S: Final = 1.0

# A blocked thread calls this function every ``ALIVE_CHECK_S``. It can end the wait by raising, like a signal handler.
while_blocked: Final[ContextVar[Callable[[], object]]] = ContextVar("tenure_while_blocked", default=lambda: None)


class Waiter(Protocol):
    """A thread or task that waits for one result. ``finish`` is called once, on the I/O thread."""

    @property
    def reads(self) -> bool:
        """Whether a thread is blocked on only this result, and can therefore read the response from the socket."""

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        """Deliver the result. Returns False if the thread or task is no longer waiting."""


_blocked_loop_reported = False


def report_blocked_loop() -> None:
    """Warn, once per process, if a blocking call is about to block a running event loop."""
    global _blocked_loop_reported  # noqa: PLW0603
    if _blocked_loop_reported or asyncio._get_running_loop() is None:
        return
    _blocked_loop_reported = True
    hint = "the call in this stack trace blocks the event loop; use its version from tenure.aio instead (logged once)"
    logger.warning("loop.blocked hint=%s", hint, stack_info=True)


class Awaited:
    """Base class of operations that deliver their result to a ``Waiter``."""

    waiter: Waiter | None = None
    background = False

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        """Deliver the result. Returns False if no thread or task is waiting for it any longer."""
        waiter, self.waiter = self.waiter, None
        return waiter is not None and waiter.finish(value, error)


def _immediately(work: Callable[[], object]) -> None:
    work()


class ThreadWaiter:
    """Blocks a thread until a result arrives.

    Attributes:
        done: whether the result has arrived.

    Args:
        soon: schedules the wake-up of the thread. Pass ``CallLoop.wake_soon`` if the thread waits for only this
            request, which also allows it to read the response directly (see ``Waiter.reads``).
    """

    __slots__ = ("_error", "_lock", "_soon", "_value", "done", "reads")

    def __init__(self, soon: Callable[[Callable[[], object]], object] = _immediately) -> None:
        report_blocked_loop()
        self._soon = soon
        self.reads = soon is not _immediately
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
        """Block until the result arrives, periodically calling ``alive`` to check that the I/O thread still runs.

        Raises:
            BaseException: the call's error, or an exception from a signal handler, such as KeyboardInterrupt.
            Indeterminate: the I/O thread has stopped.
        """
        while not self.wait_for(ALIVE_CHECK_S):
            while_blocked.get()()
            if not alive() and not self.done:
                raise Indeterminate(
                    "the client's I/O thread has stopped unexpectedly",
                    "close the coordinator, and report this as a bug",
                    retryable=False,
                )
        return self.take()

    def take(self) -> Any:
        """Return the result, or raise the call's error. Only valid once ``done`` is True."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                # The traceback refers to this object, and the cycle would keep the caller's variables alive.
                self._error = None
        return self._value

    def wait_for(self, limit_s: float) -> bool:
        """Block for at most ``limit_s`` seconds, and return whether the result has arrived."""
        if self._lock is None:
            lock = allocate_lock()
            lock.acquire()
            # Store the lock before checking ``done``. If ``finish`` runs concurrently, then either the check sees the
            # result or ``finish`` releases the lock.
            self._lock = lock
        return self.done or self._lock.acquire(timeout=limit_s)


class _Bridge:
    """A queue of results that are waiting to be delivered to one event loop."""

    def __init__(self) -> None:
        self._items: deque[tuple[TaskWaiter, Any, BaseException | None]] = deque()
        self._woken = False

    def send(self, loop: asyncio.AbstractEventLoop, item: tuple[TaskWaiter, Any, BaseException | None]) -> bool:
        self._items.append(item)
        if self._woken:
            return True
        self._woken = True
        try:
            wake_loop(loop, self._deliver)
        except RuntimeError:
            self.closed()
            return False
        # Schedule the callback twice, because Ctrl-C or SIGTERM can abort one before its first line. An error is
        # ignored here, since the loop may have delivered the result before it closed.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(self._deliver)
        return True

    def closed(self) -> None:
        """Notify the waiters of all undelivered results that their loop has closed. Thread-safe."""
        # The pending wake-up will never run, so make the next ``send`` try again and discover that the loop is closed.
        self._woken = False
        with contextlib.suppress(IndexError):
            while True:
                self._items.popleft()[0].gone()

    def _deliver(self) -> None:
        # Clear the flag first, so that an item added during the loop below is either handled there or triggers a new
        # wake-up.
        self._woken = False
        items = self._items
        while items:
            waiter, value, error = items[0]
            try:
                del items[0]
                waiter.settle(value, error)
            except BaseException:
                # A signal handler raised an exception. Deliver the result before propagating it.
                waiter.settle(value, error)
                raise


_bridges: WeakKeyDictionary[asyncio.AbstractEventLoop, _Bridge] = WeakKeyDictionary()


def _bridge_to(loop: asyncio.AbstractEventLoop) -> _Bridge:
    return _bridges.get(loop) or _bridges.setdefault(loop, _Bridge())


def reap_closed_loops() -> None:
    """Clean up results that are queued for closed event loops. This must be polled, as loops do not report closing."""
    # Iterate over a copy, because the garbage collector may modify the dictionary.
    for ref in _bridges.keyrefs():
        loop = ref()
        if loop is not None and loop.is_closed():
            _bridge_to(loop).closed()


class TaskWaiter:
    """Delivers a result to a task through ``future``. Must be created on the task's event loop.

    ``gone`` is called, on any I/O thread, if the loop is closed before the result can be delivered.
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
        """Resolve the future, on its own loop. Returns False if it was already cancelled or resolved."""
        if self.future.done():
            return False
        if error is not None:
            self.future.set_exception(error)
        else:
            self.future.set_result(value)
        return True


def _nothing() -> None:
    """The default ``gone`` callback, which does nothing."""
