"""The life cycle of a leader, latch or supervisor, each of which runs as an asyncio task.

The blocking forms cross between threads twice. ``BlockingService`` runs the task on tenure's background event loop, and
``on_thread`` lets that task call the application's blocking functions on other threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Generic, TypeVar, cast

from tenure.core.api.lease import AsyncLease
from tenure.electors import context, unstarted
from tenure.electors.leadership.calls import current_call
from tenure.electors.leadership.stopping import SLOW_STOP_S
from tenure.electors.life_cycle import Service
from tenure.electors.runs.background import background
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import exit_forked_child, this_process
from tenure.runtime.handoffs import CallTracker
from tenure.runtime.io_thread import on_io_thread, threads_stopped
from tenure.runtime.thread_pool import ThreadPool, run_in_pool

logger = logs.Logger(__name__)

T = TypeVar("T")
S = TypeVar("S", bound="ServiceTask")
Owner = TypeVar("Owner", bound="ServiceOwner[Any]")

# The services that have started the current code, directly or not. A service waits for its work before it ends, so if
# that work calls ``close``, it must not wait for the service in turn, which would be a deadlock.
_callers: Final[contextvars.ContextVar[tuple[ServiceTask, ...]]] = contextvars.ContextVar("tenure_services", default=())
# The same for a thread of ``on_thread``, whose function may switch to another context.
_thread: Final = threading.local()


class ServiceTask(ABC):
    """A task that runs until it is stopped. Call the methods on its event loop.

    Attributes:
        closing: whether ``stop`` was called.
    """

    def __init__(self, name: str, call_tracker: CallTracker | None = None) -> None:
        self.name = name
        self._call_tracker = call_tracker
        self.closing = False
        self.task: asyncio.Task[None] | None = None

    @abstractmethod
    async def _main(self) -> None:
        """Do the service's work. This must not raise an ``Exception``."""

    @abstractmethod
    def _interrupt(self, task: asyncio.Task[None]) -> None:
        """Make ``_main`` return soon. Called at most once."""

    def start(self) -> None:
        unstarted.note_started(self.name)
        if self._call_tracker is not None:
            self._call_tracker.serves(asyncio.get_running_loop())
        inner = contextvars.copy_context()
        inner.run(_callers.set, (*_callers.get(), self))
        self.task = inner.run(asyncio.get_running_loop().create_task, self._until_closed(), name=f"tenure {self.name}")

    async def _until_closed(self) -> None:
        # A cancellation closes the service, so the task ends normally. A cancelled task would keep its traceback, and
        # on Python 3.12 that keeps the local variables of the code that runs the event loop.
        with contextlib.suppress(asyncio.CancelledError):
            await self._main()

    def stop(self) -> None:
        """Begin to close, without waiting."""
        if not self.closing:
            self.closing = True
            if self.task is not None:
                self._interrupt(self.task)

    def runs_caller(self) -> bool:
        """Return whether the calling code was started by this service. Thread-safe."""
        return self in _callers.get() or self in getattr(_thread, "callers", ())

    async def ended(self) -> None:
        if self.task is not None and not self.task.done():
            await asyncio.wait({self.task})

    async def close(self) -> None:
        """Stop, and wait for the end unless that would deadlock."""
        self.stop()
        if not self.runs_caller():
            await self.ended()

    async def run(self) -> None:
        """Start, and wait for the end. If this is cancelled, close first."""
        self.start()
        try:
            await self.ended()
        finally:
            unstarted.note_closed(self.name)
            await self.close()


class ServiceOwner(Service, Generic[S]):
    """A leader, latch or supervisor, which starts at most one ``ServiceTask``. Error messages call it ``_noun``."""

    _noun: str
    _service: S | None = None
    _closed = False
    _is_entered = False

    @abstractmethod
    def _create(self) -> S:
        """Return a new service that has not been started."""

    @abstractmethod
    def _launch(self, service: S) -> None:
        """Keep the service, and start it on its event loop."""

    def start(self) -> None:
        """Start in the background, and return immediately. Inside its own ``with`` block, this does nothing.

        The asyncio forms start a task on the running event loop, and this method is not awaited.

        Raises:
            UsageError: it has already been started or closed, or an asyncio form has no running event loop.
            Exception: any exception from a latch's ``node_id`` function. You can call ``start`` again afterwards.
        """
        if not self._is_entered or self.closed:
            service = self._create()
            self._check_new()
            self._launch(service)

    def _enter(self: Owner) -> Owner:
        if not self.started or self.closed:
            self.start()
        self._is_entered = True
        return self

    @property
    def started(self) -> bool:
        """Whether it has been started."""
        return self._service is not None

    @property
    def closed(self) -> bool:
        """Whether it has been closed."""
        return self._closed or (self._service is not None and self._service.closing)

    def _check_new(self) -> None:
        if self.started or self.closed:
            raise UsageError(f"this {self._noun} has already been started or closed", f"create a new {self._noun}")


class AsyncService(ServiceOwner[S]):
    """Runs its service on the application's event loop."""

    def _launch(self, service: S) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            hint = "call start() from a coroutine, or use the blocking form instead of tenure.aio"
            raise UsageError(f"this {self._noun} needs a running event loop", hint) from None
        self._service = service
        service.start()

    async def close(self) -> None:
        """Stop the work, and release its leases once it has finished. Closing twice is harmless.

        This waits for the release, unless it is called from the work, a callback, or a task that they started.
        Cancelling the wait does not stop the closing.
        """
        self._begin_closing()
        await self._wait_closed()

    def _begin_closing(self) -> None:
        self._closed = True
        if self._service is not None:
            unstarted.note_closed(self._service.name)
            self._service.stop()

    async def _wait_closed(self) -> None:
        if self._service is not None:
            await self._service.close()

    async def __aenter__(self: Owner) -> Owner:
        return self._enter()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await.
            self._begin_closing()
        else:
            await wait_for_shutdown(self.close(), error)


class BlockingService(ServiceOwner[S]):
    """Runs its service on the background loop, and closes it at interpreter exit."""

    # The exception that is leaving its ``with`` block.
    _waiting_error: BaseException | None = None

    def _launch(self, service: S) -> None:
        async def start() -> None:
            # Another thread may have called ``close`` before there was a service to stop.
            if self._closed:
                service.stop()
            service.start()
            assert service.task is not None
            background().closers[service] = service.close
            service.task.add_done_callback(lambda _: background().closers.pop(service))

        self._service = service
        try:
            self._started_in = this_process()
            background().wait(start())
        except BaseException:
            # After Ctrl-C, the service may have started anyway.
            self._service = None
            background().call(service.stop)
            raise

    def close(self, *, wait: bool = True) -> None:
        """Stop the work, and release its leases once it has returned. Closing twice is harmless.

        This does not wait for a call that hangs and has lost its lease, as after a ``timeout``. In a forked child, it
        does not affect the parent.

        Args:
            wait: wait for the release. It is ignored in the work, in a callback and on an I/O thread, where waiting
                would deadlock.
        """
        self._closed = True
        service = self._service
        if service is not None and this_process() is self._started_in and not threads_stopped():
            unstarted.note_closed(service.name)
            background().call(service.stop)
            if wait and not service.runs_caller() and not on_io_thread():
                background().wait(wait_for_shutdown(service.ended(), self._waiting_error))

    def __enter__(self: Owner) -> Owner:
        return self._enter()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._waiting_error = error
        try:
            self.close()
        finally:
            self._waiting_error = None

    def _begin_closing(self) -> None:
        self.close(wait=False)

    async def _wait_closed(self) -> None:
        """Wait for the end, on any event loop."""
        if self._service is not None:
            await asyncio.wrap_future(background().run(self._service.close()))

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        if this_process() is not self._started_in:
            work.close()
            raise UsageError(
                f"this {self._noun} was started in the parent of this process", f"start a {self._noun} after the fork"
            )
        return background().wait(work)


async def wait_for_shutdown(shutdown: Awaitable[object], error: BaseException | None) -> None:
    """Wait for a shutdown, and log the ``error`` that has caused it if that takes long.

    Python prints an exception only after its ``with`` blocks have ended, and a shutdown waits for the running calls. If
    one of those never returns, nobody would see the exception.
    """
    is_successful_exit = isinstance(error, SystemExit) and not error.code
    if error is None or is_successful_exit or isinstance(error, (KeyboardInterrupt, asyncio.CancelledError)):
        await shutdown
        return
    timer = asyncio.get_running_loop().call_later(SLOW_STOP_S, _log_waiting_error, error)
    try:
        await shutdown
    finally:
        timer.cancel()


def _log_waiting_error(error: BaseException) -> None:
    logger.error("work.delays_exception hint=this exception propagates once the running work has ended", exc_info=error)


class FunctionExited(RuntimeError):
    """Stands in for an exception, such as SystemExit, that must not pass through an event loop."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(f"the function raised {type(error).__name__}")


async def on_thread(function: Callable[[], T], lease: AsyncLease | None = None, *, pool: ThreadPool | None = None) -> T:
    """Call a blocking function under ``lease``, and return its result or raise its exception.

    A thread cannot be interrupted. So if the awaiting task is cancelled after the function has started, this keeps
    waiting for the function, and the caller must check afterwards whether to go on. The function may never return, so
    the pool gets room for one more thread meanwhile. The exception is a call that a shutdown has abandoned (see
    ``WatchedCall.abandon``), for which a cancellation ends the wait.

    Raises RuntimeError if no thread could be started.
    """
    inner = contextvars.copy_context()
    if lease is not None:
        inner = inner.run(context.under_blocking_lease, lease)
    threads = pool or background().service_threads
    value: T | None = None
    error: BaseException | None = None
    is_cancelled = False
    watched = inner.get(current_call)
    if watched is not None and watched.lease is not lease:
        watched = None

    def call() -> None:
        nonlocal value, error
        _thread.callers = inner.get(_callers, ())
        if watched is not None:
            watched.thread = threading.get_ident()
        try:
            with exit_forked_child():
                value = inner.run(function)
        except BaseException as raised:
            error = raised
        if watched is not None:
            watched.note_return()
        del _thread.callers

    def cancel() -> None:
        nonlocal is_cancelled
        if not is_cancelled:
            is_cancelled = True
            threads.change_limit(1)
        if watched is not None and watched.is_abandoned:
            raise asyncio.CancelledError

    if await run_in_pool(threads, call, cancel):
        threads.change_limit(-1)
    if error is None:
        return cast("T", value)
    try:
        if isinstance(error, StopIteration) or not isinstance(error, Exception):
            raise FunctionExited(error) from error
        raise error
    finally:
        # The traceback has this frame, and that cycle would keep the function's variables alive.
        error = None
