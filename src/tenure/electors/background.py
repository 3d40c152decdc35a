"""The event loop and the threads for runs that do not block their caller. One loop serves the whole process.

Your code never runs on this loop: a callback that blocks would hold up every other run.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import sys
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, TypeVar

from tenure.core.runtime.env import LoopEnv
from tenure.core.runtime.forks import PerProcess
from tenure.core.runtime.io_thread import IoThread
from tenure.core.runtime.thread_pool import ThreadPool
from tenure.core.runtime.waiters import ThreadWaiter
from tenure.electors.thread_future import ThreadFuture

T = TypeVar("T")

# When the interpreter exits, running actions have this long to end.
EXIT_S: Final = 1.5


class Background:
    """The loop and the threads of this process, from the first run until the process ends."""

    def __init__(self) -> None:
        self._io = IoThread("tenure-runs", LoopEnv)
        # Each run, with a function that says whether it still waits for its name.
        self._live: dict[ThreadFuture[Any], Callable[[], bool]] = {}
        self._tasks: dict[ThreadFuture[Any], asyncio.Task[None]] = {}
        self.workers = ThreadPool("tenure-worker")
        # For latches. Their callbacks may work for as long as they lead, so no latch may wait for another's thread.
        self.latches = ThreadPool("tenure-worker", sys.maxsize)
        # Closes what runs here until it is closed, by its owner.
        self.closers: dict[object, Callable[[], Coroutine[Any, Any, None]]] = {}

    def begin(
        self, drive: Callable[[], Coroutine[Any, Any, None]], ending: Callable[[], T], waits: Callable[[], bool]
    ) -> ThreadFuture[T]:
        """Run a coroutine on the loop, in a copy of the caller's context.

        Args:
            drive: makes the coroutine. It may raise nothing but its cancellation.
            ending: returns the run's value, or raises, once the coroutine has ended.
            waits: returns whether the run still waits for its name. Called on the loop.

        Returns:
            A future that is settled on a worker thread.
        """
        future: ThreadFuture[T] = ThreadFuture(lambda: self._io.call(self._call_off, future))
        self._live[future] = waits
        try:
            self._io.call(self._start, future, drive, ending)
        except BaseException:
            # After Ctrl-C the caller has no future to cancel.
            future.cancel()
            raise
        return future

    def call(self, work: Callable[..., object], *args: object) -> None:
        """Call ``work`` on the loop soon."""
        self._io.call(work, *args)

    def run(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine on the loop, in a copy of the caller's context. Cancelling the future cancels it."""
        return self._io.start(work)

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine as ``run`` does, and wait for it. An interrupt cancels it."""
        waiter = ThreadWaiter()
        begun: list[asyncio.Task[T]] = []

        def begin() -> None:
            begun.append(asyncio.get_running_loop().create_task(work))
            begun[0].add_done_callback(waiter.finish)

        try:
            self._io.call(begin)
            waiter.wait(lambda: self._io.alive)
        except BaseException:
            self._io.call(lambda: [task.cancel() for task in begun])
            raise
        return begun[0].result()

    def _start(
        self, future: ThreadFuture[Any], drive: Callable[[], Coroutine[Any, Any, None]], ending: Callable[[], Any]
    ) -> None:
        if future.given_up:
            self._over(future, ending)
            return
        task = asyncio.get_running_loop().create_task(drive())
        self._tasks[future] = task
        task.add_done_callback(lambda _: self._over(future, ending))

    def _over(self, future: ThreadFuture[Any], ending: Callable[[], Any]) -> None:
        self._tasks.pop(future, None)

        def settle() -> None:
            # First, so that nothing is left when the future's waiters wake up.
            self._live.pop(future, None)
            future.settle(ending)

        try:
            self.workers.submit(settle)
        except RuntimeError:
            # The interpreter exits and starts no more threads.
            settle()

    def _call_off(self, future: ThreadFuture[Any]) -> None:
        task = self._tasks.get(future)
        if task is not None:
            task.cancel()

    @property
    def live(self) -> int:
        """The number of runs that are not over."""
        return len(self._live)

    def stop_waiting(self, runs: Iterable[ThreadFuture[Any]]) -> None:
        """Cancel those of the runs that still wait for their name."""
        self._io.call(self._stop_waiting, list(runs))

    def _stop_waiting(self, runs: list[ThreadFuture[Any]]) -> None:
        for future in runs:
            waits = self._live.get(future)
            if waits is not None and waits():
                future.cancel()

    def leave(self) -> None:
        """Cancel waiting runs when the interpreter exits, and give running ones ``EXIT_S`` seconds. Leases that remain expire."""
        runs = list(self._live)
        self.stop_waiting(runs)
        closing = [self.run(close()) for close in list(self.closers.values())]
        concurrent.futures.wait([*runs, *closing], EXIT_S)


_backgrounds: Final = PerProcess(Background)


def background() -> Background:
    """Return the one of this process."""
    return _backgrounds.get()


def _leave() -> None:
    if found := _backgrounds.peek():
        found.leave()


# Registered after the client's own hook, so it runs before that one, while coordinators can still release.
atexit.register(_leave)
