"""Watching: events one after the other, for threads and for tasks.

A watch asks for more only when you have taken all that it has. So nothing grows here while nobody takes the events.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from typing import Any, Generic, TypeVar

from tenure.core import arguments
from tenure.core.backend import Backend, Feed
from tenure.core.errors import UsageError, closing_error
from tenure.core.runtime.call_loop import Call
from tenure.core.runtime.waiters import ALIVE_CHECK_S, TaskWaiter, ThreadWaiter, Waiter
from tenure.core.values import LeaseEvent, Record, WatchGap

WatchItem = LeaseEvent | WatchGap
RecordItem = tuple[str, Record | None]
"""A key and its record; None: the record was deleted."""
Page = tuple[list[WatchItem], int]
Item = TypeVar("Item")
Self = TypeVar("Self")


class WatchCursor(Generic[Item]):
    """The position of a watch, for threads and tasks alike."""

    def __init__(self, backend: Backend, feed: Feed[Item]) -> None:
        self._backend = backend
        self._feed = feed
        self._call: Call[Any] | None = None
        self._closed = False

    def _arrived(self, page: Any) -> Item | None:
        """Store what a call brought, or None from a closed one. Returns the first item."""
        if page is not None:
            self._feed.store(page)
        return self._feed.take()

    @property
    def closed(self) -> bool:
        return self._closed

    def __del__(self) -> None:
        # The application forgot to close the watch. After an interrupted ``__init__`` there is nothing to end.
        call = getattr(self, "_call", None)
        if call is not None and not self._backend.loop.forked:
            self._backend.loop.post(call.give_up)

    def _ask(self, waiter: Waiter) -> None:
        """Send the next request. Raises UsageError if the backend accepts none."""
        backend = self._backend
        backend.check_open("watch")
        call = self._call = self._feed.next_call()
        backend.loop.start(call, waiter)
        if self._closed:
            # Another thread closed the watch before it could see the request.
            backend.loop.post(call.give_up)

    def _close(self) -> None:
        self._closed = True
        call = self._call
        if call is not None:
            self._backend.loop.post(call.give_up)


class ThreadWatch(WatchCursor[Item]):
    """The steps of a watch for threads."""

    def __init__(self, backend: Backend, feed: Feed[Item]) -> None:
        super().__init__(backend, feed)
        self._waiter: ThreadWaiter | None = None
        # Reentrant, because such a lock knows its owner: a thread that is interrupted as it gets the lock can still release it.
        self._turn = threading.RLock()

    def __iter__(self: Self) -> Self:
        return self

    def __next__(self) -> Item:
        """Errors as in ``next``."""
        told = self._next(None)
        if told is None:
            raise StopIteration
        return told

    def next(self, timeout: arguments.Seconds | None = None) -> Item | None:
        """The next item. None if nothing happened within ``timeout``, or if the watch is closed.

        Args:
            timeout: seconds, 0.001 to 1 day. None: no limit.

        Raises:
            UsageError: a bad ``timeout``, a forked child, or called on the coordinator's I/O thread.
            Unavailable: the coordinator was closed.
            ProtocolError: the other side does not speak this protocol.
        """
        return self._next(None if timeout is None else self._backend.loop.clock() + arguments.timeout_s(timeout))

    def _next(self, until: float | None) -> Item | None:
        """Returns None if the watch is closed, or if ``until`` passed before an event came or another thread left its step."""
        clock = self._backend.loop.clock
        try:
            if not self._turn.acquire(timeout=-1 if until is None else max(0.0, until - clock())):
                return None
            while not self._closed:
                told = self._step(until)
                if told is not None or (until is not None and clock() >= until):
                    return told
            return None
        finally:
            # Another thread may have kept the lock all the time.
            with contextlib.suppress(RuntimeError):
                self._turn.release()

    def _step(self, until: float | None) -> Item | None:
        """Wait for one reply, at most."""
        backend = self._backend
        backend.check_process()
        told = self._feed.take()
        if told is not None:
            return told
        backend.check_blocking()
        if self._waiter is None:
            waiter = ThreadWaiter()
            self._ask(waiter)
            self._waiter = waiter
        waiter = self._waiter
        while not waiter.done:
            left = ALIVE_CHECK_S if until is None else min(ALIVE_CHECK_S, until - backend.loop.clock())
            if left <= 0:
                return None
            waiter.patience(left)
            if not waiter.done and not backend.alive():
                raise closing_error("watch")
        self._waiter = self._call = None
        return self._arrived(None if self._closed else waiter.take())

    def close(self) -> None:
        """End the iteration, also in threads that wait in it. Idempotent."""
        self._close()

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


def _seen(future: asyncio.Future[Any]) -> None:
    """The next step raises the error. If no step follows, asyncio must not log it as never retrieved."""
    if not future.cancelled():
        future.exception()


class TaskWatch(WatchCursor[Item]):
    """The steps of a watch for the tasks of one event loop."""

    def __init__(self, backend: Backend, feed: Feed[Item]) -> None:
        super().__init__(backend, feed)
        self._waiter: TaskWaiter | None = None

    def __aiter__(self: Self) -> Self:
        return self

    async def __anext__(self) -> Item:
        """Errors as in ``Watch.next``."""
        told = await self.next()
        if told is None:
            raise StopAsyncIteration
        return told

    async def next(self, timeout: arguments.Seconds | None = None) -> Item | None:
        """See ``Watch.next``."""
        clock = self._backend.loop.clock
        until = None if timeout is None else clock() + arguments.timeout_s(timeout)
        while not self._closed:
            self._backend.check_process()
            told = self._feed.take()
            if told is not None:
                return told
            if self._waiter is None:
                waiter = TaskWaiter()
                waiter.future.add_done_callback(_seen)
                self._ask(waiter)
                self._waiter = waiter
            waiter = self._waiter
            if waiter.future.get_loop() is not asyncio.get_running_loop():
                # Only that loop gets the result.
                raise UsageError("a step of this watch was begun on another event loop", "open a watch on each")
            left = None if until is None else max(0.0, until - clock())
            # Unlike ``wait_for``, this does not cancel the request if the task is cancelled.
            await asyncio.wait({waiter.future}, timeout=left)
            if not waiter.future.done():
                return None
            if self._waiter is waiter:
                self._waiter = self._call = None
                told = self._arrived(None if self._closed else waiter.future.result())
                if told is not None:
                    return told
        return None

    async def close(self) -> None:
        """See ``Watch.close``."""
        self._close()

    async def __aenter__(self: Self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self.close()


class LeaseFeed:
    """The position in the events of leases."""

    def __init__(self, backend: Backend, prefix: bytes, after: int, extended: bool) -> None:
        self._backend = backend
        self._prefix = prefix
        self._extended = extended
        self._page: deque[WatchItem] = deque()
        self._seen = after
        self.sequence = after

    def next_call(self) -> Call[Page]:
        return self._backend.events(self._prefix, self._seen, self._extended)

    def store(self, page: Page) -> None:
        # One assignment: Ctrl-C cannot separate the page from its position.
        self._page, self._seen = deque(page[0]), page[1]
        if not self._page:
            self.sequence = self._seen

    def take(self) -> WatchItem | None:
        if not self._page:
            return None
        told = self._page.popleft()
        self.sequence = told.sequence if self._page else self._seen
        return told


class _Sequence(WatchCursor[WatchItem]):
    _feed: LeaseFeed

    @property
    def sequence(self) -> int:
        """The number to resume after: of the last event that you got, or of a later one that does not concern this watch."""
        return int(self._feed.sequence)


class Watch(_Sequence, ThreadWatch[WatchItem]):
    """Iterates over what happens to leases. ``Coordinator.watch`` returns one. Each step blocks until something happens.

    The iteration ends when any thread closes the watch. It survives lost connections and failovers without a gap. During an outage it
    waits. Close the watch, or use it in a ``with`` block.
    """


class AsyncWatch(_Sequence, TaskWatch[WatchItem]):
    """``Watch`` for the tasks of one event loop. Close it, or use it in an ``async with`` block. A cancelled step loses no event."""


class RecordWatch(ThreadWatch[RecordItem]):
    """Iterates over ``(key, record)``: first every record, then each change. ``Records.watch`` returns one.

    ``record`` is None if it was deleted. If a record changes quickly, you may get only its newest value. The iteration ends when any thread
    closes the watch. While no node can be reached, it waits. Close the watch, or use it in a ``with`` block.
    """


class AsyncRecordWatch(TaskWatch[RecordItem]):
    """``RecordWatch`` for the tasks of one event loop. Close it, or use it in an ``async with`` block."""
