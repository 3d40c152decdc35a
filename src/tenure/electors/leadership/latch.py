"""The blocking leader latch: an ``AsyncLeaderLatch`` on the background loop, with callbacks that run on threads."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future
from typing import Any, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.lease import AsyncLease, Lease, mark_if_interrupted
from tenure.core.candidates import Strategy
from tenure.electors import context
from tenure.electors.callables import check_sync
from tenure.electors.leadership.aio_latch import (
    SLOW_STOP_S,
    AsyncCallback,
    AsyncLeaderLatch,
    check_not_started,
    checked_callback,
    latch_options,
)
from tenure.electors.leadership.campaign import Preference
from tenure.electors.options import ElectionOptions
from tenure.electors.runs.background import background
from tenure.electors.runs.base import BlockingState
from tenure.observe.listeners import ElectionListener
from tenure.runtime import logs
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import exit_forked_child, this_process
from tenure.runtime.io_thread import on_io_thread, threads_stopped
from tenure.runtime.thread_pool import run_in_pool

log = logs.Logger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
Callback = Callable[[Lease], object]


class _InnerLatch(AsyncLeaderLatch):
    """An asyncio latch that turns ``SystemExit`` in a ``node_id`` function into an error, to protect the
    shared loop.
    """

    def _request(self) -> dict[str, Any]:
        try:
            return super()._request()
        except (SystemExit, KeyboardInterrupt) as error:
            hint = "it must return a node id or raise a subclass of Exception"
            raise UsageError(f"your node_id function raised {type(error).__name__}", hint) from error


class LeaderLatch(BlockingState):
    """Holds leadership for as long as possible, and competes for it again after losing it.

    A latch serves one lease name, and always renews its lease automatically. Callbacks run one at a time on a
    background thread, and can get the latch's lease from ``current_lease``. Call ``close`` or use the latch as a
    context manager. It is also closed at interpreter exit.

    Args:
        coordinator: a blocking or asyncio coordinator, for example from ``tenure.connect``.
        options: only ``lease_time``, ``min_lease_time``, ``node_id``, ``worker_version``, ``max_leaders`` and
            ``free_early`` apply, because a latch waits indefinitely. Without options, the lease time is 10 seconds.
        strategy: gives a free slot to the best waiting latch, instead of the first. See ``tenure.strategic``. Use the
            same strategy for all latches of a name, and different node ids for those in one process. A ``node_id``
            function's first result is then kept.
        rank, weight, metadata: describe this latch to the strategy. They are an integer (lower is better), a finite
            number of at least 0, and a JSON-serializable mapping.
        preempt_after: step down when a strictly better candidate has been waiting for this many seconds (0 to 7 days).
            ``is_leader`` becomes false, and the lease is released once the work and ``on_lost`` have returned. In a
            group, only the worst leader steps down. If its successor fails or soon dies, the latch then keeps the lease
            for up to 32 times as long. By default, a leader never gives way.
        on_elected: called with the lease when the latch becomes leader. It may keep running while ``is_leader`` is
            true, and ``close`` waits for it. If it raises, the exception is logged and reported to listeners, and the
            latch remains leader.
        on_lost: called with the same lease when leadership ends. After ``close``, a step-down or a revocation, the
            lease is not released until this callback returns.
        listeners: as for ``LeaderElector``. Each period of leadership is reported as one run.

    Raises:
        UsageError: an argument is invalid, a strategy option was passed without a strategy, or ``preempt_after`` was
            passed with a random strategy.

    >>> import tenure
    >>> with tenure.local() as coordinator, tenure.LeaderLatch(coordinator) as latch:
    ...     latch.start("scheduler")
    ...     latch.wait(5)
    True
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        options: ElectionOptions | None = None,
        *,
        strategy: Strategy | None = None,
        rank: int = 0,
        weight: float = 1.0,
        metadata: Mapping[str, Any] | None = None,
        preempt_after: arguments.Seconds | None = None,
        on_elected: Callback | None = None,
        on_lost: Callback | None = None,
        listeners: Iterable[ElectionListener] = (),
    ) -> None:
        super().__init__(coordinator, latch_options(options), listeners=listeners)
        self._preference = Preference(strategy, rank, weight, metadata, preempt_after)
        self._on_elected = _checked(on_elected, "on_elected")
        self._on_lost = _checked(on_lost, "on_lost")
        self._inner: AsyncLeaderLatch | None = None
        self._closed = False
        self._started_in: object = None
        # The id of the thread that is currently running a callback, or 0.
        self._calling = 0

    def for_tenant(self, tenant_id: str) -> LeaderLatch:
        """Return a latch for one tenant, as ``LeaderElector.for_tenant`` does. Raises UsageError after ``start``."""
        check_not_started(self._inner is not None or self._closed)
        return super().for_tenant(tenant_id)

    def start(self, name: str) -> None:
        """Start competing for ``name`` in the background, and return immediately.

        Raises:
            UsageError: the name or node id is invalid, or the latch has already been started or closed.
            Exception: any exception from your ``node_id`` function. You can call ``start`` again afterwards.
        """
        self._start(name, lambda lease: self._call(self._on_elected, lease))

    def _start(self, name: str, elected: AsyncCallback) -> None:
        check_not_started(self._inner is not None or self._closed)
        inner: AsyncLeaderLatch = _InnerLatch(
            self._coordinator,
            self.options,
            on_elected=elected,
            on_lost=lambda lease: self._call(self._on_lost, lease),
        )
        # These were already validated by this latch's constructor.
        inner._listeners = self._listeners
        inner._preference = self._preference
        inner._observer = self._observer
        if self.tenant is not None:
            inner = inner.for_tenant(self.tenant)
        runner = background()
        try:
            self._started_in = this_process()
            self._inner = inner
            # Check again, because a concurrent ``close`` may have run before ``_inner`` was set.
            check_not_started(self._closed)
            runner.closers[self] = inner.close
            self._wait(inner.start(name))
        except BaseException:
            # The ``node_id`` function raised, or Ctrl-C arrived. The inner latch may have started anyway, so close it.
            self._inner = None
            runner.closers.pop(self, None)
            runner.call(inner._begin_close)
            raise

    def run(self, name: str, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Call ``work(*args, **kwargs)`` whenever this latch is the leader for ``name``, and block until it finishes.

        A running function cannot be cancelled, so ``work`` should return soon after ``is_leader`` becomes false. It is
        then called again when the latch regains leadership. It runs on a background thread, after ``on_elected``, and
        the lease is released once it has finished.

        Returns:
            The return value of ``work``, or None if the latch was closed first.

        Raises:
            UsageError: ``work``, the name or the node id is invalid, or the latch has already been started or closed.
            BaseException: any exception from ``work`` is re-raised unchanged after the release.

        >>> import tenure
        >>> with tenure.local() as coordinator:
        ...     tenure.LeaderLatch(coordinator).run("poller", lambda: "nothing more to poll")
        'nothing more to poll'
        """
        check_sync(work)
        ended: list[Future[T]] = []

        def end(done: Future[T]) -> None:
            ended.append(done)
            error = done.exception()
            if self._inner is not None and isinstance(error, Exception):
                self._inner._run.failed(error)
            elif self._inner is not None and isinstance(error, SystemExit):
                self._inner._run.exit = error
            self._begin_close()

        def call(lease: Lease) -> None:
            done = _outcome(work, args, kwargs)
            mark_if_interrupted(done.exception(), lease)
            if self.is_leader:
                end(done)
            elif (error := done.exception()) is not None:
                log.warning("latch.work_interrupted name=%s token=%d error=%r", lease.name, lease.token, error)

        async def elected(lease: AsyncLease) -> None:
            try:
                await self._call(self._on_elected, lease)
                if self.is_leader:
                    await self._call(call, lease)
            except RuntimeError as error:
                # No thread could be started. Give up leadership rather than hold it without doing the work.
                failed: Future[T] = Future()
                failed.set_exception(error)
                end(failed)

        self._start(name, elected)
        assert self._inner is not None
        try:
            self._wait(self._inner.ended())
        finally:
            self.close()
        return ended[0].result() if ended else None

    @property
    def started(self) -> bool:
        """Whether ``start`` or ``run`` was called."""
        return self._inner is not None

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called."""
        return self._closed

    @property
    def lease(self) -> Lease | None:
        """The current lease, or None if the latch is not the leader or is stepping down or being closed."""
        lease = None if self._inner is None else self._inner.lease
        return None if lease is None else lease._for_threads()

    @property
    def is_leader(self) -> bool:
        """Whether the latch is currently the leader, according to the local clock. Thread-safe."""
        return self._inner is not None and self._inner.is_leader

    def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Block until the latch is the leader.

        Args:
            timeout: seconds, 0 to 1 day. By default there is no limit.

        Returns:
            True if the latch is the leader, or False if the timeout expired or the latch or its coordinator is closed.

        Raises:
            UsageError: the latch was not started, ``timeout`` is invalid, or this is a forked child.
        """
        if self._inner is None:
            raise UsageError("this latch was not started", "call start(name) first")
        return self._wait(self._inner.wait(timeout))

    def close(self) -> None:
        """Close the latch. If it is the leader, call ``on_lost`` and release the lease. Closing twice is harmless.

        This waits for the release, except in one of the latch's callbacks or on an I/O thread, where waiting would
        deadlock. In a forked child it does not affect the parent's latch.
        """
        self._closed = True
        inner = self._inner
        if inner is None or this_process() is not self._started_in or threads_stopped():
            return
        lease = inner._callback_lease
        in_callback = lease is not None and context.current_lease(lease.name) is lease._for_threads()
        if in_callback or threading.get_ident() == self._calling or on_io_thread():
            background().run(self._end(inner))
            return
        self._wait(self._end(inner))

    def _begin_close(self) -> None:
        """Like ``close``, but without waiting for the release."""
        self._closed = True
        if self._inner is not None and this_process() is self._started_in:
            background().run(self._end(self._inner))

    async def _end(self, inner: AsyncLeaderLatch) -> None:
        lease = inner._callback_lease
        warning = asyncio.get_running_loop().call_later(SLOW_STOP_S, inner._warn_if_still_working, lease)
        try:
            await inner.close()
        finally:
            warning.cancel()
        background().closers.pop(self, None)

    def __enter__(self) -> LeaderLatch:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close()

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        if this_process() is not self._started_in:
            work.close()
            raise UsageError("this latch was started in the parent of this process", "start a latch after the fork")
        return background().wait(work)

    async def _call(self, callback: Callback | None, lease: AsyncLease) -> None:
        if callback is None:
            return
        callback_context = contextvars.copy_context().run(context.under_blocking_lease, lease)

        def call() -> None:
            self._calling = threading.get_ident()
            try:
                with exit_forked_child():
                    callback_context.run(callback, lease._for_threads())
            except BaseException as error:
                # Catch SystemExit too, because it would only end this thread and go unreported.
                log.exception("latch.callback_failed name=%s token=%d", lease.name, lease.token)
                if self._inner is not None:
                    self._inner._run.callback_raised(error)
            finally:
                self._calling = 0

        await run_in_pool(background().latches, call)


def _outcome(work: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Future[T]:
    """Call ``work``, and return a completed future with its result or exception."""
    done: Future[T] = Future()
    try:
        with exit_forked_child():
            done.set_result(work(*args, **kwargs))
    except BaseException as error:
        done.set_exception(error)
    return done


def _checked(callback: Callback | None, field: str) -> Callback | None:
    if inspect.iscoroutinefunction(callback):
        raise UsageError(
            f"{field} is a coroutine function, but LeaderLatch calls it on a thread",
            "write it as def, or use AsyncLeaderLatch",
        )
    return checked_callback(callback, field)
