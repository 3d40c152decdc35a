"""Future electors: the action starts work and returns its future, and the lease is held until that future is done."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

from tenure.core.lease import AsyncLease
from tenure.core.runtime.forks import ending_children
from tenure.core.runtime.thread_pool import run_in_pool
from tenure.electors.background import background
from tenure.electors.base import BlockingGroupState
from tenure.electors.blocking import LeadingMixin
from tenure.electors.callables import check_sync, not_a_future
from tenure.electors.cancellation import call_loop, find_holder, lead
from tenure.electors.context import under_blocking_lease
from tenure.electors.results import RunResult
from tenure.electors.run import ElectorRun
from tenure.electors.thread_future import ThreadFuture

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class BackgroundMixin(LeadingMixin):
    """The part of the future and the thread electors that starts a run and returns its future."""

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        """Run the action if the run may begin, wait for its end whatever happens, and report it. Called in a child task."""
        raise AssertionError("a form without work")

    def _begin(
        self, name: str, call: partial[Any], ending: Callable[[ElectorRun[T]], R], *, holder: bool = False
    ) -> ThreadFuture[R]:
        """Start a run in a copy of the caller's context.

        Args:
            ending: makes the future's value: ``ElectorRun.value`` or ``ElectorRun.result``.
            holder: find out who holds a name that was not granted.
        """
        run: ElectorRun[T] = self._new_run(name)
        acquire = partial(self._aio.acquire, **self._request())
        refusal: list[BaseException] = []

        async def drive() -> None:
            try:
                await lead(run, acquire, lambda run, lease: self._work(run, lease, call), cancels=self._cancels)
                if holder and run.lease is None:
                    await find_holder(run, self._aio)
            except (Exception, asyncio.CancelledError) as error:
                refusal.append(error)

        def end() -> R:
            if refusal:
                raise refusal[0]
            return ending(run)

        return background().begin(drive, end, lambda: run.lease is None)


class FutureLeaderElector(BackgroundMixin):
    """Start work only where its name is granted, and hold the name until the work's future is done. Never blocks its caller.

    Threads may share an elector. It is not reentrant: a nested call for the same name competes with the outer one.

    The arguments are those of ``LeaderElector``. ``on_lost="cancel"`` is the default: if the lease is lost, the work's future is
    cancelled. Work that has begun may go on anyway. The result is ``LeaseLost`` in both cases.

    >>> import tenure
    >>> from concurrent.futures import ThreadPoolExecutor
    >>> with tenure.local() as coordinator, ThreadPoolExecutor() as pool:
    ...     elector = tenure.electors.FutureLeaderElector(coordinator)
    ...     elector.run_if_leader("nightly-report", pool.submit, lambda: "done").result()
    'done'
    """

    _cancellable = True

    def run_if_leader(
        self, name: str, action: Callable[P, Future[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T | None]:
        """Call ``action(*args, **kwargs)`` on a thread if you are granted ``name`` within ``wait_time``. Returns at once.

        The lease is held until the action's own future is done. The returned future is done after the release. If you cancel it
        while it waits, the wait ends. If the work has begun, its future is cancelled, and the lease is held until the work has ended.

        Args:
            name: the name to lead.
            action: a function that starts work and returns its ``concurrent.futures.Future``. It sees your context variables.

        Returns:
            A future of the work's value, or of None if the name was not granted. Its errors are those of
            ``LeaderElector.run_if_leader``.

        Raises:
            UsageError: a bad name or action. Nothing was started.
        """
        check_sync(action)
        return self._begin(name, partial(action, *args, **kwargs), ElectorRun[T].value)

    def run_if_leader_result(
        self, name: str, action: Callable[P, Future[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[RunResult[T]]:
        """Do the same as ``run_if_leader``, with a future of ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``."""
        check_sync(action)
        return self._begin(name, partial(action, *args, **kwargs), ElectorRun[T].result, holder=True)

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        within = under_blocking_lease(lease)
        inner: list[Future[Any]] = []

        def start() -> None:
            if not run.may_begin():
                return
            try:
                with ending_children():
                    started = within.run(call)
                if isinstance(started, Future):
                    inner.append(started)
                else:
                    run.refused = not_a_future(call, started)
            except BaseException as error:
                run.failed(error)

        cancelled = await run_in_pool(background().workers, start)
        if inner:
            await _follow(run, inner[0], cancelled=cancelled)


async def _follow(run: ElectorRun[Any], inner: Future[Any], *, cancelled: bool) -> None:
    """Wait until the work's future is done. A cancellation of this task cancels that future, and the wait goes on."""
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
        # On a thread, since it runs the callbacks of that future.
        background().workers.submit(inner.cancel)
    except RuntimeError:
        # The system has no thread left.
        try:
            inner.cancel()
        except BaseException:
            log.exception("future.cancel_raised")


class FutureLeaderGroupElector(BlockingGroupState, FutureLeaderElector):
    """``FutureLeaderElector`` with ``group_state``. Without options, ``max_leaders`` is 2."""
