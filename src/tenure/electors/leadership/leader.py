"""Runs a ``@leader`` function in the elected process, for as long as that process remains the leader."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
from collections.abc import Awaitable, Callable
from typing import Any, Final

from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.electors import context
from tenure.electors.callables import check_async, check_returned, check_sync
from tenure.electors.leadership.aio_latch import AsyncLeaderLatch
from tenure.electors.leadership.campaign import Preference
from tenure.electors.options import ElectionOptions
from tenure.electors.reports.presence import Participation
from tenure.electors.runs.background import background
from tenure.electors.runs.cancellation import until_done
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import exit_forked_child
from tenure.runtime.thread_pool import run_in_pool

log = logs.Logger(__name__)

# The backoff after a leader function raises. It doubles with each consecutive failure.
PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0


class Leader:
    """Takes part in the election for one name, and runs the leader function while elected."""

    def __init__(
        self, name: str, work: Callable[[], Awaitable[object]], options: ElectionOptions, preference: Preference
    ) -> None:
        self._name = name
        self._work = work
        self._options = options
        self._preference = preference
        self._latch: AsyncLeaderLatch | None = None

    @property
    def lease(self) -> AsyncLease | None:
        """The current lease, or None if this process is not the leader."""
        return None if self._latch is None else self._latch.lease

    async def lead(self, coordinator: AsyncBaseCoordinator) -> None:
        """Take part in the election until this task is cancelled or the coordinator is closed."""
        # This process remains a participant during the pause between two latches.
        strategy = self._preference.strategy
        participation = Participation(coordinator, self._name, "latch", self._options, strategy, self._step_down)
        try:
            await self._lead(coordinator, participation)
        finally:
            participation.leave(orderly=True)

    def _step_down(self, token: int, aside_s: float) -> None:
        if self._latch is not None:
            self._latch._step_down(token, aside_s)

    async def _lead(self, coordinator: AsyncBaseCoordinator, participation: Participation) -> None:
        pause_s = PAUSE_S
        clock = asyncio.get_running_loop().time
        while True:
            began = clock()
            # Keep the campaign, which remembers a request to stand aside.
            campaign = None if self._latch is None else self._latch._campaign
            self._latch = AsyncLeaderLatch(coordinator, self._options)
            self._latch._campaign = campaign
            self._latch._preference = self._preference
            self._latch._observer = participation
            running = asyncio.create_task(self._latch.run(self._name, self._run_and_keep_leading))
            cancellation = await until_done(running)
            if cancellation is not None:
                raise cancellation
            try:
                running.result()
                return
            except (Exception, asyncio.CancelledError):
                # A CancelledError here is a failure of the function, such as awaiting a cancelled task.
                pause_s = PAUSE_S if clock() - began > PAUSE_MAX_S else pause_s
                log.exception("leader.work_failed name=%s again_in_s=%g", self._name, pause_s)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)

    async def _run_and_keep_leading(self) -> None:
        try:
            await self._work()
        except SystemExit as error:
            raise _failure(error) from error
        # Keep the lease after the function returns, because otherwise every process would run it in turn.
        if self.lease is not None:
            await asyncio.Event().wait()


def leader_work(name: str, function: Any, wrapped: Any, is_async: bool) -> Callable[[], Awaitable[object]]:
    """Check a leader function, and return a coroutine function that calls it through ``wrapped``."""
    if is_async:
        check_async(function)
        hint = "an async leader function takes no arguments, because it is stopped by cancellation"
        _check_parameters(name, function, (), hint)
        work: Callable[[], Awaitable[object]] = wrapped
        return work
    check_sync(function)
    hint = "define it as 'def work(stop)', and loop with 'while not stop.wait(1)'"
    _check_parameters(name, function, (threading.Event(),), hint)
    return _in_thread(name, wrapped)


def _check_parameters(name: str, function: Callable[..., object], args: tuple[object, ...], hint: str) -> None:
    try:
        inspect.signature(function, follow_wrapped=False).bind(*args)
    except TypeError:
        raise UsageError(f"the leader function for {name!r} has the wrong parameters", hint) from None


def _in_thread(name: str, function: Callable[[threading.Event], object]) -> Callable[[], Awaitable[None]]:
    """Wrap a synchronous leader function in a coroutine function that runs it in a thread.

    Because a thread cannot be cancelled, the function receives an event that is set when it should return.
    """

    def call(stop: threading.Event, errors: list[BaseException]) -> None:
        try:
            with exit_forked_child():
                refused: UsageError | None = check_returned(function, function(stop))
            if refused is not None:
                raise refused
        except BaseException as error:
            errors.append(error)

    async def work() -> None:
        lease = context.assert_leader(name)
        stop = threading.Event()
        assert isinstance(lease, AsyncLease)
        errors: list[BaseException] = []
        call_context = contextvars.copy_context().run(context.under_blocking_lease, lease)
        # Set the event directly when the lease is lost, because the application may be blocking the event loop.
        remove_callback = lease.lost.on_set(stop.set)
        running = asyncio.create_task(
            run_in_pool(background().latches, functools.partial(call_context.run, call, stop, errors))
        )
        try:
            await asyncio.wait({running})
        finally:
            remove_callback()
            stop.set()
            await until_done(running)
            # Also while being cancelled, so that an error during the function's cleanup is logged.
            for error in errors:
                if isinstance(error, Exception):
                    raise error
                raise _failure(error) from error
        running.result()

    return work


def _failure(error: BaseException) -> Exception:
    """Convert an exception such as SystemExit, which would otherwise stop the application's event loop."""
    return RuntimeError(f"the leader function raised {type(error).__name__}")
