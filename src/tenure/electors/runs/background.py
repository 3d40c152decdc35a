"""The process-wide event loop and thread pools, for the blocking services and the electors that return futures.

User code always runs on a pool thread, because a callback that blocked the loop would delay every other run.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import sys
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final, TypeVar

from tenure.electors.runs.thread_future import ThreadFuture
from tenure.runtime.env import LoopEnv
from tenure.runtime.forks import PerProcess
from tenure.runtime.io_thread import IoThread
from tenure.runtime.thread_pool import ThreadPool
from tenure.runtime.waiters import ThreadWaiter

T = TypeVar("T")

# How long running actions get to finish at interpreter exit.
EXIT_S: Final = 1.5


class Background:
    """The background loop and thread pools of this process. They are created on first use and live until exit."""

    def __init__(self) -> None:
        self._io = IoThread("tenure-runs", LoopEnv)
        # Maps each unfinished run to a function that returns whether it is still waiting for its lease.
        self._live: dict[ThreadFuture[Any], Callable[[], bool]] = {}
        self._tasks: dict[ThreadFuture[Any], asyncio.Task[None]] = {}
        self.workers = ThreadPool("tenure-worker")
        # This pool is unbounded, because an endless function occupies its thread for its whole term.
        self.service_threads = ThreadPool("tenure-worker", sys.maxsize)
        # Functions that close the running leaders, latches and supervisors at interpreter exit, keyed by service.
        self.closers: dict[object, Callable[[], Coroutine[Any, Any, None]]] = {}

    def begin(
        self,
        run_coroutine: Callable[[], Coroutine[Any, Any, None]],
        get_result: Callable[[], T],
        is_waiting: Callable[[], bool],
    ) -> ThreadFuture[T]:
        """Run a coroutine on the loop, in a copy of the caller's context.

        Args:
            run_coroutine: creates the coroutine, which must not raise anything except CancelledError.
            get_result: called after the coroutine finishes, to return the run's value or raise its error.
            is_waiting: returns whether the run is still waiting for its lease. Called on the loop.

        Returns:
            A future that is resolved on a worker thread.
        """
        future: ThreadFuture[T] = ThreadFuture(partial(self._io.call, self._cancel_work))
        self._live[future] = is_waiting
        try:
            self._io.call(self._start, future, run_coroutine, get_result)
        except BaseException:
            # After Ctrl-C the caller never receives the future, so cancel it here.
            future.cancel()
            raise
        return future

    def call(self, work: Callable[..., object], *args: object) -> None:
        """Schedule ``work`` on the loop."""
        self._io.call(work, *args)

    def run(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop, in a copy of the caller's context. Cancelling the future cancels it."""
        return self._io.start(work)

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Like ``run``, but block until the coroutine finishes. It is cancelled if the wait is interrupted."""
        waiter = ThreadWaiter()
        tasks: list[asyncio.Task[T]] = []

        def begin() -> None:
            tasks.append(asyncio.get_running_loop().create_task(work))
            tasks[0].add_done_callback(waiter.finish)

        def cancel() -> None:
            for task in tasks:
                task.cancel()

        try:
            self._io.call(begin)
            waiter.wait(lambda: self._io.alive)
        except BaseException:
            self._io.call(cancel)
            raise
        return tasks[0].result()

    def _start(
        self,
        future: ThreadFuture[Any],
        run_coroutine: Callable[[], Coroutine[Any, Any, None]],
        get_result: Callable[[], Any],
    ) -> None:
        if future._cancel_requested:
            self._finish(future, get_result)
            return
        task = asyncio.get_running_loop().create_task(run_coroutine())
        self._tasks[future] = task
        task.add_done_callback(lambda _: self._finish(future, get_result))

    def _finish(self, future: ThreadFuture[Any], get_result: Callable[[], Any]) -> None:
        self._tasks.pop(future, None)

        def settle() -> None:
            nonlocal future
            # Remove the run first, so that it no longer counts as live when the future's waiters wake up.
            self._live.pop(future, None)
            future._settle(get_result)
            # This frame is the caller of one in the traceback. See ``ThreadFuture._settle``.
            del future

        try:
            self.workers.submit(settle)
        except RuntimeError:
            # The interpreter is exiting, so no new thread can be started.
            settle()

    def _cancel_work(self, future: ThreadFuture[Any]) -> None:
        task = self._tasks.get(future)
        if task is not None:
            task.cancel()

    @property
    def live(self) -> int:
        """The number of unfinished runs."""
        return len(self._live)

    def stop_waiting(self, runs: Iterable[ThreadFuture[Any]]) -> None:
        """Cancel any of the given runs that are still waiting for their lease."""
        self._io.call(self._stop_waiting, list(runs))

    def _stop_waiting(self, runs: list[ThreadFuture[Any]]) -> None:
        for future in runs:
            is_waiting = self._live.get(future)
            if is_waiting is not None and is_waiting():
                future.cancel()

    def on_exit(self) -> None:
        """At exit, cancel waiting runs and give running ones ``EXIT_S`` seconds to finish."""
        runs = list(self._live)
        self.stop_waiting(runs)
        closing = [self.run(close()) for close in list(self.closers.values())]
        concurrent.futures.wait([*runs, *closing], EXIT_S)


_backgrounds: Final = PerProcess(Background)


def background() -> Background:
    """Return this process's ``Background``, creating it on first use."""
    return _backgrounds.get()


def _on_exit() -> None:
    if found := _backgrounds.peek():
        found.on_exit()


# Exit hooks run in reverse order, so this one runs before the client's hook, while leases can still be released.
atexit.register(_on_exit)
