"""Blocking electors, which run the action in the calling thread.

A signal handler can raise an exception between any two instructions, so this code is structured to release the lease
wherever it is interrupted.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Generic, Literal, ParamSpec, TypeVar, overload

from tenure.core.api.lease import Lease
from tenure.electors import context
from tenure.electors.callables import check_returned, check_sync
from tenure.electors.results import RunResult
from tenure.electors.runs.base import BlockingGroupState, BlockingState, holder_of
from tenure.electors.runs.run import HOLDER_TIMEOUT_S, ElectorRun, lost_error, not_granted
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.io_thread import on_io_thread

log = logs.Logger(__name__)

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
    ...     elector.run_if_leader("nightly-report", lambda: "done")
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
        granted: list[Lease | None] = []
        # The release is repeated in two nested ``finally`` blocks, because one Ctrl-C can abort only one of them.
        try:
            try:
                if _acquire(self, run, granted):
                    value = action(*args, **kwargs)
                    run.result_error = check_returned(action, value)
                    run.completed(value)
            except BaseException as error:
                run.failed(error)
                if not granted:
                    run.acquire_failed(error)
                if not run.begun or not isinstance(error, Exception):
                    raise
            finally:
                _release(run, granted)
        finally:
            _release(run, granted)
        self._after_run(run)
        return run


class LeaderGroupElector(BlockingGroupState, LeaderElector):
    """A ``LeaderElector`` for several concurrent leaders (two by default), with a ``group_state`` method.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     elector = tenure.LeaderGroupElector(coordinator)
    ...     elector.run_if_leader("resize-images", lambda: tenure.current_lease().slot)
    0
    """


class Leading(Generic[L]):
    """The single-use context manager that ``leading`` returns."""

    def __init__(self, elector: LeadingMixin, name: str, optional: bool) -> None:
        self._elector = elector
        self._optional = optional
        self._run: ElectorRun[None] = elector._new_run(name)
        self._granted: list[Lease | None] = []
        # If an interrupt arrives before the first instruction of ``__exit__``, this finalizer still releases the lease.
        self._finalizer = weakref.finalize(self, _abandon, self._run, self._granted)
        self._finalizer.atexit = False

    def __enter__(self) -> L:
        if self._granted:
            raise UsageError(f"leading({self._run.name!r}) was entered twice", "call leading(name) for each with block")
        try:
            may_begin = _acquire(self._elector, self._run, self._granted)
            lease: Any = self._granted[0]
            if lease is None and not self._optional:
                raise not_granted(self._run.name)
            if lease is not None and not may_begin:
                raise lost_error(lease)
            entered: L = lease
            return entered
        except BaseException as error:
            if not self._granted:
                self._run.acquire_failed(error)
            _release(self._run, self._granted)
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                self._run.completed(None)
            else:
                self._run.failed(error)
            _release(self._run, self._granted)
        finally:
            _release(self._run, self._granted)
        self._finalizer.detach()
        self._elector._after_run(self._run)
        if error is None:
            self._run.value()


def _acquire(elector: LeadingMixin, run: ElectorRun[T], granted: list[Lease | None]) -> bool:
    """Ask for the lease, append the answer to ``granted``, and return whether the work may begin."""
    acquire = elector._bound_acquire()
    # This is ``granted.append(acquire(run.name))`` in C code, so Ctrl-C cannot drop the lease before it is stored.
    granted.extend(map(acquire, (run.name,)))
    lease = granted[0]
    if lease is None:
        run.skipped()
        return False
    run.granted(lease)
    if not run.may_begin():
        return False
    context.push(lease)
    return True


def _abandon(run: ElectorRun[None], granted: list[Lease | None]) -> None:
    """Release the lease of a ``with`` block whose ``__exit__`` never ran."""
    lease = granted[0] if granted else None
    if lease is not None and not run.released:
        context.remove(lease)
        lease._release_soon(run.outcome())


def _release(run: ElectorRun[T], granted: list[Lease | None]) -> None:
    """Release the lease if there is one. This is idempotent, so callers repeat it in case it gets interrupted."""
    lease = granted[0] if granted else None
    if lease is None or run.released:
        return
    if run.lease is None:
        run.granted(lease)
    outcome = run.outcome()
    context.remove(lease)
    try:
        if on_io_thread():
            lease._release_soon(outcome)
        else:
            lease.release(outcome)
    except CoordinationError as error:
        # The work is already done, so return its result anyway and let the lease expire.
        log.warning("lease.release_unconfirmed name=%s token=%d error=%s", lease.name, lease.token, error)
    run.released = True
