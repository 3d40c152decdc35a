"""The blocking latch: an ``AsyncLeaderLatch`` on the background event loop, with its callbacks on threads."""

from __future__ import annotations

import contextvars
import inspect
import logging
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from typing import Any, ParamSpec, TypeVar

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.lease import AsyncLease, Lease, note_end
from tenure.core.runtime.forks import ending_children, this_process
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.thread_pool import run_in_pool
from tenure.electors import context
from tenure.electors.aio_latch import (
    AsyncCallback,
    AsyncLeaderLatch,
    checked_callback,
    options_of_latch,
    refuse_started,
)
from tenure.electors.background import background
from tenure.electors.base import AnyCoordinator, BlockingState
from tenure.electors.callables import check_sync
from tenure.electors.options import ElectionOptions
from tenure.observe.listeners import ElectionListener

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
Callback = Callable[[Lease], object]


class _Inner(AsyncLeaderLatch):
    """An asyncio latch on the shared background loop, which ``SystemExit`` would end."""

    def _request(self) -> dict[str, Any]:
        try:
            return super()._request()
        except (SystemExit, KeyboardInterrupt) as error:
            hint = "let it return a node id, or raise an Exception"
            raise UsageError(f"your node_id function raised {type(error).__name__}", hint) from error


class LeaderLatch(BlockingState):
    """Lead a name for as long as possible. If leadership is lost, the latch waits for the name again.

    Use a latch for one name. It always renews its lease. Callbacks run one after the other, on a thread, under the latch's lease.
    Close the latch, or use it in a ``with``. The exit of the interpreter closes it, too.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``, or one of ``tenure.aio``.
        options: ``lease_time``, ``min_lease_time``, ``node_id``, ``worker_version``, ``max_leaders`` and ``free_early`` are used.
            A latch waits without limit. Without options, the lease time is 10 s.
        on_elected: called with the lease when the latch leads. It may work for as long as ``is_leader`` is true, and ``close``
            waits for it. Its exceptions are logged and reported to listeners, and the latch keeps leading.
        on_lost: called with the same lease when the latch leads no more. After ``close`` or a revocation, the name is released when
            it has returned.
        listeners, history, metrics: as for electors. Each time of leading is one run.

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
        on_elected: Callback | None = None,
        on_lost: Callback | None = None,
        listeners: Iterable[ElectionListener] = (),
        history: ElectionListener | None = None,
        metrics: ElectionListener | None = None,
    ) -> None:
        super().__init__(coordinator, options_of_latch(options), listeners=listeners, history=history, metrics=metrics)
        self._on_elected = _checked(on_elected, "on_elected")
        self._on_lost = _checked(on_lost, "on_lost")
        self._inner: AsyncLeaderLatch | None = None
        self._closed = False
        self._started_in: object = None
        # The thread of the running callback.
        self._calling = 0

    def for_tenant(self, tenant_id: str) -> LeaderLatch:
        """Return a latch for one tenant's names. See ``LeaderElector.for_tenant``. Raises UsageError once this latch is started."""
        refuse_started(self._inner is not None or self._closed)
        return super().for_tenant(tenant_id)

    def start(self, name: str) -> None:
        """Start the latch in the background, and return at once.

        Raises:
            UsageError: a bad name or node id, or the latch was started or closed before. Nothing was started.
            Exception: your ``node_id`` function raised it. You can start the latch again.
        """
        self._start(name, lambda lease: self._call(self._on_elected, lease))

    def _start(self, name: str, elected: AsyncCallback) -> None:
        refuse_started(self._inner is not None or self._closed)
        inner: AsyncLeaderLatch = _Inner(
            self._coordinator,
            self.options,
            on_elected=elected,
            on_lost=lambda lease: self._call(self._on_lost, lease),
        )
        # They were checked when this latch was made.
        inner._listeners = self._listeners
        if self.tenant is not None:
            inner = inner.for_tenant(self.tenant)
        home = background()
        try:
            self._started_in, self._inner = this_process(), inner
            # Another thread may have closed the latch meanwhile, and found nothing to close.
            refuse_started(self._closed)
            home.closers[self] = inner.close
            self._wait(inner.start(name))
        except BaseException:
            # Your ``node_id`` function raised, or Ctrl-C was pressed. The latch may have started anyway.
            self._inner = None
            home.closers.pop(self, None)
            home.call(inner.begin_close)
            raise

    def run(self, name: str, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Call ``work(*args, **kwargs)`` whenever this latch leads ``name``, until the work has ended by itself. Blocks until then.

        A running function cannot be cancelled: let it return soon after ``is_leader`` is no longer true. It is called again when the latch
        leads again. The work runs after ``on_elected``, on a thread of the latch, under its lease. The name is given back when the work has
        ended.

        Returns:
            What ``work`` returned; None if the latch was closed first.

        Raises:
            UsageError: bad work, name or node id, or the latch was started or closed before.
            BaseException: what ``work`` raised, unchanged, after the release.

        >>> import tenure
        >>> with tenure.local() as coordinator:
        ...     tenure.LeaderLatch(coordinator).run("poller", lambda: "nothing more to poll")
        'nothing more to poll'
        """
        check_sync(work)
        ended: list[Future[T]] = []

        def end(done: Future[T]) -> None:
            ended.append(done)
            if self._inner is not None and isinstance(error := done.exception(), Exception):
                self._inner._run.failed(error)
            self._begin_close()

        def call(lease: Lease) -> None:
            done = _outcome(work, args, kwargs)
            note_end(done.exception(), lease)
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
                # The system has no thread left. Without its work, the latch must not lead.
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
        """The lease that the latch leads under; None while it does not lead, and as soon as it is being closed."""
        lease = None if self._inner is None else self._inner.lease
        return None if lease is None else lease.for_threads()

    @property
    def is_leader(self) -> bool:
        """Whether the latch leads now, by this process's own clock. You may ask from any thread."""
        return self._inner is not None and self._inner.is_leader

    def wait(self, timeout: arguments.Seconds | None = None) -> bool:
        """Block until the latch leads.

        Args:
            timeout: seconds, 0 to 1 day; None for no limit.

        Returns:
            True if it leads. False after the timeout, or if the latch or its coordinator is closed.

        Raises:
            UsageError: the latch was not started, a bad ``timeout``, or called in a forked child.
        """
        if self._inner is None:
            raise UsageError("this latch was not started", "call start(name) first")
        return self._wait(self._inner.wait(timeout))

    def close(self) -> None:
        """Close the latch: if it leads, ``on_lost`` is called, and the name is released. Idempotent.

        This waits until the name is released, unless that would deadlock: in a callback of the latch, or on a thread that the
        release needs. In a forked child it leaves the parent's latch alone.
        """
        self._closed = True
        inner = self._inner
        if inner is None or this_process() is not self._started_in:
            return
        lease = inner._announced
        own = lease is not None and context.current_lease(lease.name) is lease.for_threads()
        if own or threading.get_ident() == self._calling or on_io_thread():
            background().run(self._end(inner))
            return
        self._wait(self._end(inner))

    def _begin_close(self) -> None:
        """``close`` without waiting for the release."""
        self._closed = True
        if self._inner is not None and this_process() is self._started_in:
            background().run(self._end(self._inner))

    async def _end(self, inner: AsyncLeaderLatch) -> None:
        await inner.close()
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
        within = contextvars.copy_context().run(context.under_blocking_lease, lease)

        def call() -> None:
            self._calling = threading.get_ident()
            try:
                with ending_children():
                    within.run(callback, lease.for_threads())
            except BaseException as error:
                # SystemExit, too: it would only end this thread.
                log.exception("latch.callback_raised name=%s token=%d", lease.name, lease.token)
                if self._inner is not None:
                    self._inner._run.callback_raised(error)
            finally:
                self._calling = 0

        await run_in_pool(background().latches, call)


def _outcome(work: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Future[T]:
    """Call ``work``. Returns what it did."""
    done: Future[T] = Future()
    try:
        with ending_children():
            done.set_result(work(*args, **kwargs))
    except BaseException as error:
        done.set_exception(error)
    return done


def _checked(callback: Callback | None, field: str) -> Callback | None:
    if inspect.iscoroutinefunction(callback):
        raise UsageError(
            f"{field} is a coroutine function, and is called on a thread", "write it as def, or use AsyncLeaderLatch"
        )
    return checked_callback(callback, field)
