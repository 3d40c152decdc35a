"""``tenure.serve``: a main loop that runs leaders, jobs and other services until SIGTERM or Ctrl-C.

It restores the previous signal handlers when it returns. The web integrations share its ``ServiceGroup``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import os
import queue
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, Protocol

from tenure.core.api.coordinator import AsyncBaseCoordinator, BaseCoordinator
from tenure.electors import unstarted
from tenure.electors.leadership.service import wait_for_shutdown
from tenure.electors.life_cycle import Service
from tenure.electors.runs.background import background
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import this_process

# The main thread polls at this interval, because a signal delivered to another thread does not wake it.
_POLL_S: Final = 0.5


class Closeable(Protocol):
    """What ``serve`` accepts. If it also has a ``start`` method, ``serve`` calls that first."""

    # A thread elector returns whether its runs have finished.
    def close(self) -> bool | None: ...


class AsyncCloseable(Protocol):
    """What only ``tenure.aio.serve`` accepts."""

    def close(self) -> Awaitable[object]: ...


class ServiceGroup:
    """Services that shut down together at the end of a ``with`` block, which waits for the slowest of them."""

    def __init__(self) -> None:
        self._stops: list[Callable[[], object]] = []
        self._waits: list[Callable[[], Awaitable[object]]] = []

    def add(self, stop: Callable[[], object], wait: Callable[[], Awaitable[object]] | None = None) -> None:
        """Add a service. ``stop`` is idempotent and does not block, and ``wait`` returns once its work has ended."""
        self._stops.append(stop)
        if wait is not None:
            self._waits.append(wait)

    def stop(self) -> None:
        """Tell all services to stop, without waiting."""
        for stop in self._stops:
            stop()

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.stop()
        # During an outage, each wait may last until its own timeout.
        await wait_for_shutdown(asyncio.gather(*(wait() for wait in self._waits)), error)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        background().wait(self.__aexit__(kind, error, trace))


def serve(*services: Closeable) -> None:
    """Start ``services``, block until SIGTERM or Ctrl-C, and then stop them all at once.

    Shutdown is graceful: jobs and schedules stop starting new runs, work in progress finishes, and its leases
    are released. A second Ctrl-C interrupts that. A second SIGTERM does not, because ``timeout`` and other wrappers
    send it to the process and then to its group.

    Args:
        services: jobs, schedules, leaders, supervisors and latches. Objects that are already running are only closed.
            You can also pass a coordinator, or an elector that has ``close``. These are closed after the work has
            ended, in reverse order.

    Raises:
        UsageError: not called from the main thread, or an object is unsupported, requires ``tenure.aio.serve``, is
            closed, or was started before a fork. Nothing was started.
    """
    managed = [_Managed(each) for each in services]
    for each in managed:
        if each.is_async:
            raise UsageError(f"{type(each.target).__name__} needs an event loop", "await tenure.aio.serve(…) instead")
    # SimpleQueue.put is safe to call from a signal handler, whereas Event.set takes a lock and could deadlock.
    # gevent's replacement is welcome here, because it lets the main thread's greenlets run.
    signals: queue.SimpleQueue[None] = queue.SimpleQueue()
    group = ServiceGroup()
    request_stop = functools.partial(signals.put, None)
    with (
        _on_signal(signal.SIGTERM, request_stop),
        contextlib.ExitStack() as resources,
        group,
        _on_signal(signal.SIGINT, request_stop),
    ):
        for each in managed:
            each.start()
            each.add_to(group)
            if each.is_resource:
                resources.callback(each.target.close)
        unstarted.check_served(services)
        while True:
            with contextlib.suppress(queue.Empty):
                return signals.get(timeout=_POLL_S)


async def serve_async(*services: Closeable | AsyncCloseable) -> None:
    """The asyncio version of ``tenure.serve``. It accepts blocking objects too, and closes them all if cancelled."""
    managed = [_Managed(each) for each in services]
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[None] = loop.create_future()
    group = ServiceGroup()
    request_stop = functools.partial(loop.call_soon_threadsafe, stop.cancel)
    async with contextlib.AsyncExitStack() as resources:
        resources.enter_context(_on_signal(signal.SIGTERM, request_stop))
        async with group:
            with _on_signal(signal.SIGINT, request_stop):
                for each in managed:
                    if inspect.isawaitable(starting := each.start()):
                        await starting
                    each.add_to(group)
                    if each.is_resource:
                        resources.push_async_callback(each.close_async)
                unstarted.check_served(services)
                while not stop.done():
                    await asyncio.wait({stop}, timeout=_POLL_S)


class _Managed:
    """One of the objects passed to ``serve``. Raises UsageError for an unsupported object.

    Attributes:
        is_resource: it is something that the work may use, such as a coordinator, and is therefore closed afterwards.
    """

    def __init__(self, target: object) -> None:
        self.target: Any = target
        close = getattr(target, "close", None)
        if isinstance(target, type) or not callable(close):
            raise UsageError(
                f"serve cannot run {type(target).__name__}",
                "pass each job, schedule, leader, supervisor or latch as an argument of its own",
            )
        if isinstance(target, Service) and target._started_in not in (None, this_process()):
            raise UsageError(
                f"this {type(target).__name__} was started in the parent process", "start it after the fork, not before"
            )
        if getattr(target, "closed", False) is True:
            raise UsageError(
                f"this {type(target).__name__} or its coordinator is closed", "call serve before you close it"
            )
        self.is_async = inspect.iscoroutinefunction(close)
        self.is_resource = not isinstance(target, Service)

    def start(self) -> object:
        if hasattr(self.target, "start") and not getattr(self.target, "started", False):
            return self.target.start()
        return None

    def add_to(self, group: ServiceGroup) -> None:
        if isinstance(self.target, Service):
            group.add(self.target._begin_closing, self.target._wait_closed)
        elif isinstance(self.target, (BaseCoordinator, AsyncBaseCoordinator)):
            group.add(self.target._begin_closing)

    async def close_async(self) -> None:
        if self.is_async:
            await self.target.close()
        else:
            await asyncio.to_thread(self.target.close)


@contextlib.contextmanager
def _on_signal(number: int, stop: Callable[[], object]) -> Iterator[None]:
    """Call ``stop`` whenever the signal arrives during the ``with`` block, unless the program ignores it."""
    if threading.current_thread() is not threading.main_thread():
        raise UsageError(
            "serve must be called from the main thread, because it handles signals",
            "on other threads, call start() and close() yourself",
        )
    process = this_process()
    previous = signal.getsignal(number)
    # Python could not restore a handler that was installed from C, which is reported as None.
    if previous in (signal.SIG_IGN, None):
        yield
        return

    def handle(*_: object) -> None:
        if this_process() is process:
            stop()
        else:
            # The signal reached a forked child before its fork hooks had run.
            restore()
            signal.raise_signal(number)

    def restore() -> None:
        if signal.getsignal(number) is handle:
            signal.signal(number, previous)

    # No forked child may keep this handler, whichever thread forks it. (``jobs/forks.py`` deals with other
    # programs' handlers, and only in children of a job.) Waiting for ``handle`` is not enough: from Python 3.13 on, a
    # busy child of a non-main thread may never run it.
    os.register_at_fork(after_in_child=restore)
    try:
        signal.signal(number, handle)
        yield
    finally:
        signal.signal(number, previous)
