"""Thread electors, which run the action on one of their own worker threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.electors.callables import check_returned, check_sync
from tenure.electors.context import under_blocking_lease
from tenure.electors.options import ElectionOptions
from tenure.electors.results import RunResult
from tenure.electors.runs.background import background
from tenure.electors.runs.base import BlockingGroupState
from tenure.electors.runs.futures import BackgroundMixin
from tenure.electors.runs.run import ElectorRun
from tenure.electors.runs.thread_future import ThreadFuture
from tenure.observe.listeners import ElectionListener
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import PerProcess, exit_forked_child
from tenure.runtime.io_thread import threads_stopped
from tenure.runtime.thread_pool import ThreadPool, run_in_pool

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
Self = TypeVar("Self", bound="ThreadLeaderElector")

CLOSE_LIMIT_S: Final = 5.0


class _Runs:
    """The worker threads and active runs that an elector shares with its ``for_tenant`` copies."""

    def __init__(self) -> None:
        self.workers = ThreadPool("tenure-elector")
        self.live: set[ThreadFuture[Any]] = set()
        self.closed = False


class ThreadLeaderElector(BackgroundMixin):
    """Runs a function on a worker thread, but only if this process acquires the lease.

    ``run_if_leader`` never blocks. An elector can be shared between threads and event loops. It is not reentrant: a
    nested call for the same name competes with the outer one. Call ``close`` or use it as a context manager. At
    interpreter exit, waiting runs are cancelled, and running ones get 1.5 seconds to finish.

    The arguments are those of ``LeaderElector``.

    >>> import tenure
    >>> with tenure.local() as coordinator, tenure.electors.ThreadLeaderElector(coordinator) as elector:
    ...     elector.run_if_leader("reindex", lambda: "done").result()
    'done'
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        super().__init__(coordinator, options, listeners=listeners)
        self._runs_per_process = PerProcess(_Runs)

    @property
    def _runs(self) -> _Runs:
        return self._runs_per_process.get()

    def run_if_leader(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> ThreadFuture[T | None]:
        """Acquire the lease on ``name`` in the background, and then call ``action(*args, **kwargs)`` on a thread.

        Waiting for the lease does not occupy a thread, and the returned future completes after the release. Cancelling
        the future stops the wait. An action that is already running cannot be cancelled, and keeps its lease until it
        finishes.

        Args:
            name: the lease name.
            action: a function that finishes its work before it returns. It runs with a copy of your context variables.

        Returns:
            A future for the action's return value, which is None if the lease was not acquired within ``wait_time``.
            The future raises the same errors as ``LeaderElector.run_if_leader``.

        Raises:
            UsageError: the name or the action is invalid, or the elector is closed. Nothing was started.
        """
        return self._run(name, partial(action, *args, **kwargs), ElectorRun[T].value)

    def run_if_leader_result(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> ThreadFuture[RunResult[T]]:
        """Like ``run_if_leader``, but the future yields ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``."""
        return self._run(name, partial(action, *args, **kwargs), ElectorRun[T].result, holder=True)

    def _run(
        self, name: str, call: partial[Any], get_result: Callable[[ElectorRun[T]], R], *, holder: bool = False
    ) -> ThreadFuture[R]:
        check_sync(call)
        runs = self._runs
        if runs.closed:
            raise UsageError("this elector is closed", "create a new elector")
        future = self._begin(name, call, get_result, holder=holder)
        runs.live.add(future)
        future.add_done_callback(runs.live.discard)
        if runs.closed:
            # Another thread closed the elector meanwhile, and may have missed this run.
            background().stop_waiting([future])
        return future

    async def _work(self, run: ElectorRun[Any], lease: AsyncLease, call: partial[Any]) -> None:
        action_context = under_blocking_lease(lease)

        def work() -> None:
            if not run.may_begin():
                return
            try:
                with exit_forked_child():
                    value = action_context.run(call)
                run.result_error = check_returned(call, value)
                run.completed(value)
            except BaseException as error:
                run.failed(error)

        try:
            await run_in_pool(self._runs.workers, work)
        except RuntimeError:
            if not self._runs.closed:
                raise
            # The elector was closed after the lease was granted but before the action started, so cancel this run too.
            raise asyncio.CancelledError from None

    def close(self, *, limit: arguments.Seconds = CLOSE_LIMIT_S) -> bool:
        """Close the elector and its ``for_tenant`` copies. Closing twice is harmless.

        Runs that are waiting for a lease are cancelled, and the call waits up to ``limit`` seconds for running actions.
        Actions that take longer keep their lease and continue on daemon threads.

        Args:
            limit: seconds, 0 to 1 day.

        Returns:
            Whether all runs have finished.

        Raises:
            UsageError: ``limit`` is invalid.
        """
        limit_s = arguments.limit_s(limit, "limit")
        runs = self._runs
        runs.closed = True
        live = list(runs.live)
        if threads_stopped():
            return not live
        if live:
            background().stop_waiting(live)
        pending = concurrent.futures.wait(live, limit_s).not_done
        if pending:
            runs.workers.close(0.0)
            return False
        return runs.workers.close(limit_s)

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()


class ThreadLeaderGroupElector(BlockingGroupState, ThreadLeaderElector):
    """A ``ThreadLeaderElector`` for several concurrent leaders, with ``group_state``. It requires options."""
