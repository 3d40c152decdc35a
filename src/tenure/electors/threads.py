"""Thread electors: the action runs on a worker thread of the elector."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease
from tenure.core.runtime.forks import PerProcess, ending_children
from tenure.core.runtime.thread_pool import ThreadPool, run_in_pool
from tenure.electors.background import background
from tenure.electors.base import AnyCoordinator, BlockingGroupState
from tenure.electors.callables import check_returned, check_sync
from tenure.electors.context import under_blocking_lease
from tenure.electors.futures import BackgroundMixin
from tenure.electors.options import ElectionOptions
from tenure.electors.results import RunResult
from tenure.electors.run import ElectorRun
from tenure.electors.thread_future import ThreadFuture
from tenure.observe.listeners import ElectionListener

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
Self = TypeVar("Self", bound="ThreadLeaderElector")

CLOSE_LIMIT_S: Final = 5.0


class _Runs:
    """The threads and the runs of one elector and its tenants' twins."""

    def __init__(self) -> None:
        self.workers = ThreadPool("tenure-elector")
        self.live: set[ThreadFuture[Any]] = set()
        self.closed = False


class ThreadLeaderElector(BackgroundMixin):
    """Run a plain function only where its name is granted, on a thread of this elector. Never blocks its caller.

    Threads and event loops may share an elector. It is not reentrant: a nested call for the same name competes with the outer one.
    Close it, or use it in a ``with``. When the interpreter exits, waiting runs are given up, and running ones have 1.5 s to end.

    The arguments are those of ``LeaderElector``.

    >>> import tenure
    >>> with tenure.local() as coordinator, tenure.electors.ThreadLeaderElector(coordinator) as elector:
    ...     elector.run_if_leader("nightly-report", lambda: "done").result()
    'done'
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        listeners: Iterable[ElectionListener] = (),
        history: ElectionListener | None = None,
        metrics: ElectionListener | None = None,
    ) -> None:
        super().__init__(coordinator, options, listeners=listeners, history=history, metrics=metrics)
        self._each_runs = PerProcess(_Runs)

    @property
    def _runs(self) -> _Runs:
        return self._each_runs.get()

    def run_if_leader(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> ThreadFuture[T | None]:
        """Run ``action(*args, **kwargs)`` on a thread of this elector if you are granted ``name`` within ``wait_time``.

        Returns at once. Waiting for a grant takes no thread. The future is done after the release. Cancelling it ends the wait. A
        running action cannot be cancelled, and keeps its lease until it has ended.

        Args:
            name: the name to lead.
            action: a function whose work is done when it returns. It sees your context variables.

        Returns:
            A future of the action's value, or of None if the name was not granted. Its errors are those of
            ``LeaderElector.run_if_leader``.

        Raises:
            UsageError: a bad name or action, or the elector is closed. Nothing was started.
        """
        return self._run(name, partial(action, *args, **kwargs), ElectorRun[T].value)

    def run_if_leader_result(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> ThreadFuture[RunResult[T]]:
        """Do the same as ``run_if_leader``, with a future of ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``."""
        return self._run(name, partial(action, *args, **kwargs), ElectorRun[T].result, holder=True)

    def _run(
        self, name: str, call: partial[Any], ending: Callable[[ElectorRun[T]], R], *, holder: bool = False
    ) -> ThreadFuture[R]:
        check_sync(call)
        runs = self._runs
        if runs.closed:
            raise UsageError("this elector is closed", "make another one")
        future = self._begin(name, call, ending, holder=holder)
        runs.live.add(future)
        future.add_done_callback(runs.live.discard)
        if runs.closed:
            # Another thread closed the elector meanwhile, and may have missed this run.
            background().stop_waiting([future])
        return future

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        within = under_blocking_lease(lease)

        def work() -> None:
            if not run.may_begin():
                return
            try:
                with ending_children():
                    value = within.run(call)
                run.refused = check_returned(call, value)
                run.completed(value)
            except BaseException as error:
                run.failed(error)

        try:
            await run_in_pool(self._runs.workers, work)
        except RuntimeError:
            if not self._runs.closed:
                raise
            # Closed between the grant and the first step: this run is given up like those that wait.
            raise asyncio.CancelledError from None

    def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> bool:
        """Close the elector and its tenants' twins. Idempotent. A running action keeps its lease.

        Runs that wait for their name are given up. Running actions have ``limit`` seconds to end. Later they go on, on threads that do
        not keep the interpreter from exiting.

        Args:
            limit: seconds, 0 to 1 day.

        Returns:
            Whether everything has ended.

        Raises:
            UsageError: a bad ``limit``.
        """
        limit_s = arguments.limit_s(limit, "limit")
        runs = self._runs
        runs.closed = True
        live = list(runs.live)
        if live:
            background().stop_waiting(live)
        pending = concurrent.futures.wait(live, limit_s).not_done
        return runs.workers.close(0.0 if pending else limit_s) and not pending

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class ThreadLeaderGroupElector(BlockingGroupState, ThreadLeaderElector):
    """``ThreadLeaderElector`` with ``group_state``. Without options, ``max_leaders`` is 2."""
