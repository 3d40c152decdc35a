"""Futures that are done when the lease has been released."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Generator
from typing import Any, TypeVar

from tenure.electors.cancellation import call_loop

T = TypeVar("T")


class ThreadFuture(concurrent.futures.Future[T]):
    """The future of one run. Threads call ``result``, and tasks ``await`` it. Cancelling a task that awaits it cancels the run.

    Other futures are done as soon as you cancel them. This one is done, and cancelled, when the work has ended and the name is free: the
    work may run until then (rules 4 and 5). ``result`` raises as ``LeaderElector.run_if_leader``. The run goes on after its timeout.

    Args:
        call_off: begins to end the run. Called once, on the thread that cancels.
    """

    def __init__(self, call_off: Callable[[], None]) -> None:
        super().__init__()
        self._call_off = call_off
        self._guard = threading.Lock()
        self._wished = False
        self._settled = False

    @property
    def given_up(self) -> bool:
        """Whether somebody cancelled it."""
        return self._wished

    def cancel(self) -> bool:
        """Cancel the run: it stops waiting for its name, or its work is told to end. The future is cancelled when that has happened. A
        function that runs on a thread cannot be cancelled: its value is dropped when it ends.

        Returns:
            True if it is or will be cancelled; False if it is done.
        """
        with self._guard:
            if self._wished:
                return True
            if self._settled:
                return False
            self._wished = True
        self._call_off()
        return True

    def settle(self, ending: Callable[[], T]) -> None:
        """Settle the future after the run. ``ending`` returns the value or raises. A cancelled run stays cancelled, whatever
        ``ending`` does."""
        with self._guard:
            self._settled = True
        if self._wished:
            self._end_cancelled()
            return
        try:
            value = ending()
        except (asyncio.CancelledError, concurrent.futures.CancelledError):
            self._end_cancelled()
        except BaseException as error:
            self.set_exception(error)
        else:
            self.set_result(value)

    def _end_cancelled(self) -> None:
        super().cancel()
        # Wakes up threads in ``concurrent.futures.wait``.
        self.set_running_or_notify_cancel()

    def to_future(self) -> concurrent.futures.Future[T]:
        """Return this future for libraries that know only ``concurrent.futures.Future``."""
        return self

    def __await__(self) -> Generator[Any, None, T]:
        return self._wait().__await__()

    async def _wait(self) -> T:
        loop = asyncio.get_running_loop()
        over: asyncio.Future[None] = loop.create_future()

        def ring() -> None:
            if not over.done():
                over.set_result(None)

        self.add_done_callback(lambda _: call_loop(loop, ring))
        try:
            await over
        except BaseException:
            # Nobody waits for the run any more: the task was cancelled, or its loop is gone.
            self.cancel()
            raise
        if self.cancelled():
            raise asyncio.CancelledError
        return self.result()
