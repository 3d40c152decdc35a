"""Work that runs in one process of all, for as long as that process leads."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
import threading
from collections.abc import Awaitable, Callable
from typing import Final

from tenure.core.coordinator import AsyncCoordinator
from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease
from tenure.core.runtime.forks import ending_children
from tenure.core.runtime.thread_pool import run_in_pool
from tenure.electors import context
from tenure.electors.aio_latch import AsyncLeaderLatch
from tenure.electors.background import background
from tenure.electors.callables import check_returned
from tenure.electors.cancellation import until_done
from tenure.electors.options import ElectionOptions

log = logging.getLogger(__name__)

# After work that raised. The pause doubles while the work keeps failing.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0


class Leader:
    """One name, and the work of whoever leads it."""

    def __init__(self, name: str, work: Callable[[], Awaitable[object]], options: ElectionOptions) -> None:
        self._name, self._work, self._options = name, work, options
        self._latch: AsyncLeaderLatch | None = None

    @property
    def lease(self) -> AsyncLease | None:
        """None while this process does not lead."""
        return None if self._latch is None else self._latch.lease

    async def lead(self, coordinator: AsyncCoordinator) -> None:
        """Lead whenever this process can, until this is cancelled or the coordinator is closed."""
        pause_s, clock = PAUSE_S, asyncio.get_running_loop().time
        while True:
            began = clock()
            self._latch = AsyncLeaderLatch(coordinator, self._options)
            running = asyncio.create_task(self._latch.run(self._name, self._work_and_stay))
            given_up = await until_done(running)
            if given_up is not None:
                raise given_up
            try:
                running.result()
                return
            except (Exception, asyncio.CancelledError):
                # Work that awaits something cancelled raises CancelledError, too.
                pause_s = PAUSE_S if clock() - began > PAUSE_MAX_S else pause_s
                log.exception("leader.work_raised name=%s again_in_s=%g", self._name, pause_s)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)

    async def _work_and_stay(self) -> None:
        try:
            await self._work()
        except SystemExit as error:
            raise _failure(error) from error
        # Otherwise work that returns would run in each process, one after the other.
        if self.lease is not None:
            await asyncio.Event().wait()


def on_a_thread(name: str, function: Callable[[threading.Event], object]) -> Callable[[], Awaitable[None]]:
    """Make work of a plain function. Nobody can cancel a thread, so the function gets an event that says when to return."""

    def call(stop: threading.Event, errors: list[BaseException]) -> None:
        try:
            with ending_children():
                refused: UsageError | None = check_returned(function, function(stop))
            if refused is not None:
                raise refused
        except BaseException as error:
            errors.append(error)

    async def work() -> None:
        lease, stop = context.assert_leader(name), threading.Event()
        assert isinstance(lease, AsyncLease)
        errors: list[BaseException] = []
        within = contextvars.copy_context().run(context.under_blocking_lease, lease)
        # Not through the event loop, which the application may block.
        disarm = lease.lost.on_set(stop.set)
        running = asyncio.create_task(
            run_in_pool(background().latches, functools.partial(within.run, call, stop, errors))
        )
        try:
            await asyncio.wait({running})
        finally:
            disarm()
            stop.set()
            await until_done(running)
        running.result()
        for error in errors:
            if isinstance(error, Exception):
                raise error
            raise _failure(error) from error

    return work


def _failure(error: BaseException) -> Exception:
    """SystemExit would end the application's event loop."""
    return RuntimeError(f"the function ended in {type(error).__name__}")
