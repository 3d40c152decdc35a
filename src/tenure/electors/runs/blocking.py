"""Blocking electors, which run the action in the calling thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Literal, ParamSpec, TypeVar, cast, overload

from tenure.core.api.interrupts import if_never_exited
from tenure.core.api.lease import Lease, log_unconfirmed_release, lost_during_work
from tenure.electors import context
from tenure.electors.callables import check_returned, check_sync
from tenure.electors.results import RunResult
from tenure.electors.runs.base import BlockingGroupState, BlockingState, holder_of
from tenure.electors.runs.run import HOLDER_TIMEOUT_S, ElectorRun, not_granted
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.io_thread import on_io_thread

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound="Lease | None")


class LeadingMixin(BlockingState):
    """Adds the ``leading`` context manager to the electors that are used from threads."""

    @overload
    def leading(self, name: str, *, optional: Literal[False] = False) -> Leading[Lease]: ...
    @overload
    def leading(self, name: str, *, optional: bool) -> Leading[Lease | None]: ...
    def leading(self, name: str, *, optional: bool = False) -> Leading[Lease] | Leading[Lease | None]:
        """Hold the lease on ``name`` during a ``with`` block: ``with elector.leading("job") as lease:``.

        The lease is always released when the block exits, and exceptions from the block propagate unchanged.

        Args:
            name: the lease name.
            optional: if the lease is not acquired, yield None instead of raising ``NotLeaderError``.

        Raises:
            NotLeaderError: on entry, if the lease was not acquired within ``wait_time``.
            Unavailable, Indeterminate, UsageError: on entry, as for ``run_if_leader``.
            LeaseLostError: on exit, if the block finished normally but the lease had been lost.
        """
        return Leading(self, name, optional)

    def _acquire(self, run: ElectorRun[Any]) -> Lease | None:
        return self._coordinator.acquire(run.name, **self._request(run))

    def _after_run(self, run: ElectorRun[Any]) -> None:
        """Called when a run is over, and its lease has been released."""


class LeaderElector(LeadingMixin):
    """Runs a function in the calling thread, but only if this process acquires the lease.

    An elector can be shared between threads. It is not reentrant: a nested call for the same name competes with the
    outer one.

    Args:
        coordinator: a blocking or asyncio coordinator, for example from ``tenure.connect``.
        options: see ``ElectionOptions``. ``on_lost="cancel"`` is rejected, because a running function cannot be
            cancelled.
        listeners: ``ElectionListener`` objects that receive the events of each run, such as the history and metrics in
            ``tenure.observe``.

    Raises:
        UsageError: an argument is invalid.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     elector = tenure.LeaderElector(coordinator)
    ...     elector.run_if_leader("reindex", lambda: "done")
    'done'
    """

    def run_if_leader(self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Acquire the lease on ``name``, call ``action(*args, **kwargs)``, and release the lease.

        Args:
            name: the lease name.
            action: a function that finishes its work before it returns. Coroutine functions, generator functions and
                functions that return a future are rejected.

        Returns:
            The action's return value, or None if the lease was not acquired within ``wait_time`` and the action was
            skipped.

        Raises:
            LeaseLostError: the lease was lost while the action ran. If the action raised, its exception is the
                ``__cause__``.
            Unavailable: the backend did not respond in time. The action did not run.
            Indeterminate: the request timed out with an unknown outcome. The action did not run.
            UsageError: the name or the action is invalid.
            BaseException: any exception from the action is re-raised unchanged after the release.
        """
        return self._run(name, action, args, kwargs).value()

    def run_if_leader_result(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> RunResult[T]:
        """Like ``run_if_leader``, but return ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``.

        Raises:
            Unavailable, Indeterminate, UsageError: as for ``run_if_leader``.
            BaseException: if the action raises something that is not an ``Exception``, such as ``KeyboardInterrupt``,
                it is re-raised after the release.
        """
        run = self._run(name, action, args, kwargs)
        if run.lease is None:
            run.holder = self._holder(run.name)
        return run.result()

    def _holder(self, full_name: str) -> str | None:
        try:
            return holder_of(self._coordinator.state(full_name, timeout=HOLDER_TIMEOUT_S))
        except CoordinationError:
            # The holder is only informational, so a failed lookup should not turn a skipped run into an error.
            return None

    def _run(
        self, name: str, action: Callable[..., T], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> ElectorRun[T]:
        check_sync(action)
        run: ElectorRun[T] = self._new_run(name)
        try:
            lease = self._acquire(run)
            run.answered(lease)
            if lease is not None:
                _call_action(run, lease, action, args, kwargs)
                _release(run, lease)
        except BaseException as error:
            run.acquire_failed(error)
            run.abandon()
            raise
        self._after_run(run)
        return run


class LeaderGroupElector(BlockingGroupState, LeaderElector):
    """A ``LeaderElector`` for several concurrent leaders, with a ``group_state`` method. It requires options.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     elector = tenure.LeaderGroupElector(coordinator, tenure.ElectionOptions(max_leaders=2))
    ...     elector.run_if_leader("resize-images", lambda: tenure.current_lease().slot)
    0
    """


class Leading(Generic[L]):
    """The single-use context manager that ``leading`` returns."""

    def __init__(self, elector: LeadingMixin, name: str, optional: bool) -> None:
        self._elector = elector
        self._optional = optional
        self._run: ElectorRun[None] = elector._new_run(name)
        self._is_entered = False
        self._lease: Lease | None = None

    def __enter__(self) -> L:
        run = self._run
        if self._is_entered:
            raise UsageError(f"leading({run.name!r}) was entered twice", "call leading(name) for each with block")
        self._is_entered = True
        try:
            lease = self._lease = self._elector._acquire(run)
            run.answered(lease)
            if lease is None:
                if not self._optional:
                    raise not_granted(run.name)
                return cast(L, None)
            if not run.may_begin():
                raise lost_during_work(lease)
            context.push(lease)
            self._cancel_finalizer = if_never_exited(self, run.name, run.abandon)
            return cast(L, lease)
        except BaseException as error:
            run.acquire_failed(error)
            run.abandon()
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        run = self._run
        if self._lease is None:
            return
        try:
            self._cancel_finalizer()
            run.block_ended(error)
            _release(run, self._lease)
        except BaseException:
            run.abandon()
            raise
        self._elector._after_run(run)
        run.forget_errors()
        if error is None and run.lost:
            raise lost_during_work(self._lease)


def _call_action(
    run: ElectorRun[T], lease: Lease, action: Callable[..., T], args: tuple[object, ...], kwargs: dict[str, object]
) -> None:
    """Record the action's result or exception in ``run``, which passes it on after the release."""
    if not run.may_begin():
        return
    context.push(lease)
    try:
        value = action(*args, **kwargs)
        run.result_error = check_returned(action, value)
        run.completed(value)
    except BaseException as error:
        run.failed(error)


def _release(run: ElectorRun[Any], lease: Lease) -> None:
    if on_io_thread():
        # The garbage collector can close a generator on this thread, which must not block.
        run.abandon()
        return
    context.remove(lease)
    try:
        lease.release(run.outcome())
    except CoordinationError as error:
        log_unconfirmed_release(lease, error)
    run.released = True
