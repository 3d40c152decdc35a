"""Watching: events one after the other, for threads and for tasks.

A request waits at the raft leader until there is an event. After a lost connection it is sent again from where the watch stands. So events
that were not handed out yet are kept by the nodes and not here: nothing grows while nobody takes them, and nothing is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

from tenure.cluster.client import arguments, replies
from tenure.cluster.client.client import Client
from tenure.cluster.client.dispatcher import Dispatcher
from tenure.cluster.client.lease_requests import CancelRequest
from tenure.cluster.client.replies import Reply
from tenure.cluster.client.request import Request, RequestState
from tenure.cluster.client.results import ALIVE_CHECK_S, TaskWaiter, ThreadWaiter, Waiter
from tenure.cluster.client.watch_events import LeaseEvent, WatchGap, read_page
from tenure.cluster.errors import UsageError
from tenure.cluster.protocol.codes import Op, Status

# A watch has no deadline. Its timeout is reset this often.
ROUND_S: Final = 3600.0
CANCEL_S: Final = 1.0

WatchItem = LeaseEvent | WatchGap
Page = tuple[list[WatchItem], int]
Item = TypeVar("Item")
Self = TypeVar("Self")


class WatchRequest(Request):
    """Asks for the next items. The waiter gets what ``read`` makes of the reply, or None when the watch was closed.

    Args:
        watch_id: ends the wait, if ``frame`` has it.
    """

    changes = False
    waits = True

    def __init__(self, dispatcher: Dispatcher, watch_id: bytes, frame: Sequence[Any], read: Callable[[Reply], Any]) -> None:
        self._dispatcher = dispatcher
        self._id = watch_id
        self._frame = frame
        self._read = read

    def begin(self) -> None:
        dispatcher = self._dispatcher
        if dispatcher.closing:
            self.on_stopped()
            return
        dispatcher.open_calls[self] = None
        dispatcher.submit(self, dispatcher.clock() + ROUND_S)

    def operation(self, now: float) -> Sequence[Any]:
        return self._frame

    def on_reply(self, reply: Reply, base: float) -> None:
        if reply[0] == Status.OK:
            self.finish(self._read(reply))
        else:
            self.finish(None, replies.refusal(reply, "watch"))

    def on_deadline(self, unknown: bool) -> float | None:
        return self._dispatcher.clock() + ROUND_S

    def on_malformed(self) -> None:
        self.finish(None, replies.malformed("watch"))

    def on_stopped(self) -> None:
        self.finish(None, replies.closing("watch"))

    def give_up(self) -> None:
        """Nobody wants the events any more."""
        dispatcher, sent = self._dispatcher, self.state is RequestState.SENT
        dispatcher.withdraw(self)
        if sent and not dispatcher.closing:
            dispatcher.submit_background(CancelRequest(self._id), dispatcher.clock() + CANCEL_S)
        self.finish(None)

    def close(self) -> None:
        """The client closes."""
        self._dispatcher.withdraw(self)
        self.on_stopped()

    def finish(self, value: Any, error: BaseException | None = None) -> bool:
        self._dispatcher.open_calls.pop(self, None)
        return super().finish(value, error)


def lease_events(dispatcher: Dispatcher, prefix: bytes, after: int, extended: bool) -> WatchRequest:
    """Ask for the events after ``after``. The waiter gets a ``Page``."""
    watch_id = dispatcher.new_id()
    frame = (int(Op.WATCH), watch_id, prefix, after, extended)
    return WatchRequest(dispatcher, watch_id, frame, lambda reply: read_page(reply, after))


class WatchCursor(ABC, Generic[Item]):
    """The position of a watch, for threads and tasks alike."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._call: WatchRequest | None = None
        self._closed = False

    @abstractmethod
    def _next_request(self) -> WatchRequest: ...
    @abstractmethod
    def _take(self) -> Item | None:
        """The next item that is already here."""

    @abstractmethod
    def _arrived(self, page: Any) -> Item | None:
        """Store what a request brought, or None from a closed one. Returns the first item."""

    @property
    def closed(self) -> bool:
        return self._closed

    def __del__(self) -> None:
        # The application forgot to close the watch. After an interrupted ``__init__`` there is nothing to end.
        call = getattr(self, "_call", None)
        if call is not None and not self._client.dispatcher.forked:
            self._client.dispatcher.post(call.give_up)

    def _ask(self, waiter: Waiter) -> None:
        """Send the next request. Raises UsageError if the client accepts none."""
        client = self._client
        client.check_open("watch")
        call = self._call = self._next_request()
        client.dispatcher.start(call, waiter)
        if self._closed:
            # Another thread closed the watch before it could see the request.
            client.dispatcher.post(call.give_up)

    def _close(self) -> None:
        self._closed = True
        call = self._call
        if call is not None:
            self._client.dispatcher.post(call.give_up)


class ThreadWatch(WatchCursor[Item]):
    """The steps of a watch for threads."""

    def __init__(self, client: Client) -> None:
        super().__init__(client)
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
        return self._next(None if timeout is None else self._client.dispatcher.clock() + arguments.timeout_s(timeout))

    def _next(self, until: float | None) -> Item | None:
        """Returns None if the watch is closed, or if ``until`` passed before an event came or another thread left its step."""
        clock = self._client.dispatcher.clock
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
        client = self._client
        client.check_process()
        told = self._take()
        if told is not None:
            return told
        client.check_blocking()
        if self._waiter is None:
            waiter = ThreadWaiter()
            self._ask(waiter)
            self._waiter = waiter
        waiter = self._waiter
        while not waiter.done:
            left = ALIVE_CHECK_S if until is None else min(ALIVE_CHECK_S, until - client.dispatcher.clock())
            if left <= 0:
                return None
            waiter.patience(left)
            if not waiter.done and not client.alive():
                raise replies.closing("watch")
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

    def __init__(self, client: Client) -> None:
        super().__init__(client)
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
        clock = self._client.dispatcher.clock
        until = None if timeout is None else clock() + arguments.timeout_s(timeout)
        while not self._closed:
            self._client.check_process()
            told = self._take()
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


class LeaseCursor(WatchCursor[WatchItem]):
    """The position in the events of leases."""

    def __init__(self, client: Client, prefix: bytes, after: int, extended: bool) -> None:
        super().__init__(client)
        self._prefix = prefix
        self._extended = extended
        self._page: deque[WatchItem] = deque()
        self._seen = after
        self._sequence = after

    @property
    def sequence(self) -> int:
        """The number to resume after: of the last event that you got, or of a later one that does not concern this watch."""
        return self._sequence

    def _next_request(self) -> WatchRequest:
        return lease_events(self._client.dispatcher, self._prefix, self._seen, self._extended)

    def _take(self) -> WatchItem | None:
        if not self._page:
            return None
        told = self._page.popleft()
        self._sequence = told.sequence if self._page else self._seen
        return told

    def _arrived(self, page: Page | None) -> WatchItem | None:
        if page is not None:
            # One assignment: Ctrl-C cannot separate the page from its position.
            self._page, self._seen = deque(page[0]), page[1]
            if not self._page:
                self._sequence = self._seen
        return self._take()


class Watch(LeaseCursor, ThreadWatch[WatchItem]):
    """Iterates over what happens to leases. ``Coordinator.watch`` returns one. Each step blocks until something happens.

    The iteration ends when any thread closes the watch. It survives lost connections and elections of raft leaders without a gap. While
    no node can be reached, it waits. Close the watch, or use it in a ``with`` block.
    """


class AsyncWatch(LeaseCursor, TaskWatch[WatchItem]):
    """``Watch`` for the tasks of one event loop. Close it, or use it in an ``async with`` block. A cancelled step loses no event."""
