"""Future electors, whose action starts some work and returns a future. The lease is held until that future is done."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

from tenure.core.api.lease import AsyncLease
from tenure.electors.callables import check_sync, not_a_future
from tenure.electors.context import under_blocking_lease
from tenure.electors.results import RunResult
from tenure.electors.runs.background import background
from tenure.electors.runs.base import BlockingGroupState
from tenure.electors.runs.blocking import LeadingMixin
from tenure.electors.runs.cancellation import call_loop
from tenure.electors.runs.lead import find_holder, lead
from tenure.electors.runs.run import ElectorRun
from tenure.electors.runs.thread_future import ThreadFuture
from tenure.runtime import logs
from tenure.runtime.forks import exit_forked_child
from tenure.runtime.thread_pool import run_in_pool

logger = logs.Logger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class BackgroundMixin(LeadingMixin):
    """Shared code of the future and thread electors, which start a run in the background and return a future."""

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        """Run the action in the run's child task, wait for it even if cancelled, and record its result in ``run``."""
        raise NotImplementedError

    def _begin(
        self, name: str, call: partial[Any], get_result: Callable[[ElectorRun[T]], R], *, holder: bool = False
    ) -> ThreadFuture[R]:
        """Start a run in a copy of the caller's context.

        Args:
            get_result: computes the future's result, either ``ElectorRun.value`` or ``ElectorRun.result``.
            holder: whether to look up the current holder if the lease is not acquired.
        """
        run: ElectorRun[T] = self._new_run(name)
        request = self._request(run)
        errors: list[BaseException] = []

        async def acquire(run: ElectorRun[T]) -> AsyncLease | None:
            return await self._aio.acquire(run.name, **request)

        async def drive() -> None:
            try:
                await lead(run, acquire, lambda run, lease: self._work(run, lease, call), cancels=self._cancels)
                if holder and run.lease is None:
                    await find_holder(run, self._aio)
            except (Exception, asyncio.CancelledError) as error:
                errors.append(error)

        def end() -> R:
            if errors:
                raise errors.pop()
            return get_result(run)

        return background().begin(drive, end, lambda: run.lease is None)


class FutureLeaderElector(BackgroundMixin):
    """Starts work if this process acquires the lease, and holds the lease until the work's future is done.

    ``run_if_leader`` never blocks. An elector can be shared between threads. It is not reentrant: a nested call for the
    same name competes with the outer one.

    The arguments are those of ``LeaderElector``. ``on_lost`` defaults to ``"cancel"``, which cancels the work's future
    if the lease is lost, although work that has already started may keep running. Either way, the result is
    ``LeaseLost``.

    >>> import tenure
    >>> from concurrent.futures import ThreadPoolExecutor
    >>> with tenure.local() as coordinator, ThreadPoolExecutor() as pool:
    ...     elector = tenure.electors.FutureLeaderElector(coordinator)
    ...     elector.run_if_leader("reindex", pool.submit, lambda: "done").result()
    'done'
    """

    _cancellable = True

    def run_if_leader(
        self, name: str, action: Callable[P, Future[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T | None]:
        """Acquire the lease on ``name`` in the background, and then call ``action(*args, **kwargs)`` on a thread.

        The lease is held until the action's future is done, and the returned future completes after the release.
        Cancelling the returned future stops the wait for the lease. If the work has already started, the action's
        future is cancelled, and the lease is held until the work ends.

        Args:
            name: the lease name.
            action: a function that starts work and returns a ``concurrent.futures.Future``. It runs with a copy of your
                context variables.

        Returns:
            A future for the work's result, which is None if the lease was not acquired within ``wait_time``. The future
            raises the same errors as ``LeaderElector.run_if_leader``.

        Raises:
            UsageError: the name or the action is invalid. Nothing was started.
        """
        check_sync(action)
        return self._begin(name, partial(action, *args, **kwargs), ElectorRun[T].value)

    def run_if_leader_result(
        self, name: str, action: Callable[P, Future[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[RunResult[T]]:
        """Like ``run_if_leader``, but the future yields ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``."""
        check_sync(action)
        return self._begin(name, partial(action, *args, **kwargs), ElectorRun[T].result, holder=True)

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        action_context = under_blocking_lease(lease)
        inner: list[Future[Any]] = []

        def start() -> None:
            if not run.may_begin():
                return
            try:
                with exit_forked_child():
                    started = action_context.run(call)
                if isinstance(started, Future):
                    inner.append(started)
                else:
                    run.result_error = not_a_future(call, started)
            except BaseException as error:
                run.failed(error)

        cancelled = await run_in_pool(background().workers, start)
        if inner:
            await _follow(run, inner[0], cancelled=cancelled)


async def _follow(run: ElectorRun[Any], inner: Future[Any], *, cancelled: bool) -> None:
    """Wait until the work's future is done. If this task is cancelled, cancel that future and keep waiting."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    inner.add_done_callback(lambda _: call_loop(loop, lambda: done.set_result(None)))
    while not done.done():
        if cancelled:
            _cancel(inner)
        try:
            await asyncio.wait({done})
            cancelled = False
        except asyncio.CancelledError:
            cancelled = True
    if inner.cancelled():
        run.failed(asyncio.CancelledError())
    elif (error := inner.exception()) is not None:
        run.failed(error)
    else:
        run.completed(inner.result())


def _cancel(inner: Future[Any]) -> None:
    try:
        # Cancel on a worker thread, because cancelling runs the future's callbacks, which may block.
        background().workers.submit(inner.cancel)
    except RuntimeError:
        # No thread could be started, so cancel here instead.
        try:
            inner.cancel()
        except BaseException:
            logger.exception("future.cancel_failed")


class FutureLeaderGroupElector(BlockingGroupState, FutureLeaderElector):
    """A ``FutureLeaderElector`` for several concurrent leaders, with ``group_state``. It requires options."""
