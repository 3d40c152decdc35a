"""Blocking electors: the action runs in the calling thread.

A signal handler may raise between any two instructions of acquire, run and release. ``_run`` decides what the end of a run means.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from typing import Any, Generic, Literal, ParamSpec, TypeVar, overload

from tenure.core.errors import CoordinationError, UsageError
from tenure.core.lease import Lease
from tenure.core.runtime.io_thread import on_io_thread
from tenure.electors import context
from tenure.electors.base import BlockingGroupState, BlockingState, holder_of
from tenure.electors.callables import check_returned, check_sync
from tenure.electors.results import RunResult
from tenure.electors.run import HOLDER_TIMEOUT_S, ElectorRun, lost_error, not_granted

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound="Lease | None")


class LeadingMixin(BlockingState):
    """``leading`` for a ``with`` block in the calling thread. Every elector that threads use has it."""

    @overload
    def leading(self, name: str, *, optional: Literal[False] = False) -> Leading[Lease]: ...
    @overload
    def leading(self, name: str, *, optional: bool) -> Leading[Lease | None]: ...
    def leading(self, name: str, *, optional: bool = False) -> Leading[Lease] | Leading[Lease | None]:
        """Lead ``name`` for the length of a ``with`` block: ``with elector.leading("job") as lease:``.

        The block ends with a release, whichever way you leave it. An exception of the block reaches you unchanged. If the block ends
        without one after its lease was lost, you get ``LeaseLostError``.

        Args:
            name: the name to lead.
            optional: yield None if the name is not granted, instead of raising ``NotLeaderError``.

        Raises:
            NotLeaderError: on entry: the name was not granted within ``wait_time``.
            Unavailable, Indeterminate, UsageError: on entry, as ``run_if_leader``.
            LeaseLostError: on exit.
        """
        return Leading(self, name, optional)


class LeaderElector(LeadingMixin):
    """Run a plain function only where its name is granted, in the calling thread.

    Threads may share an elector. It is not reentrant: a nested call for the same name competes with the outer one.

    Args:
        coordinator: from ``tenure.join``, ``tenure.connect`` or ``tenure.local``, or one of ``tenure.aio``.
        options: see ``ElectionOptions``. ``on_lost="cancel"`` is refused, since nobody can cancel a running function.
        listeners: they follow each run: your own ``ElectionListener``, or a history or metrics of ``tenure.observe``.
        history, metrics: one more listener each.

    Raises:
        UsageError: a bad argument.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     elector = tenure.LeaderElector(coordinator)
    ...     elector.run_if_leader("nightly-report", lambda: "done")
    'done'
    """

    def run_if_leader(self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Run ``action(*args, **kwargs)`` if you are granted ``name`` within ``wait_time``, and release the name afterwards.

        Args:
            name: the name to lead.
            action: a function whose work is done when it returns. Coroutines, generators and futures are refused.

        Returns:
            The action's value, or None if the name was not granted. The action did not run then.

        Raises:
            LeaseLostError: the lease was lost while the action ran. An exception of the action is the ``__cause__``.
            Unavailable: no raft leader with a majority answered. The action did not run.
            Indeterminate: the answer was lost, and asking again did not help in time. The action did not run.
            UsageError: a bad name or action.
            BaseException: the action's own exception, unchanged, after the release.
        """
        return self._run(name, action, args, kwargs).value()

    def run_if_leader_result(
        self, name: str, action: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> RunResult[T]:
        """Do the same as ``run_if_leader``, and return ``Elected``, ``Skipped``, ``ActionFailed`` or ``LeaseLost``.

        Raises:
            Unavailable, Indeterminate, UsageError: as ``run_if_leader``.
            BaseException: an exception of the action that is no ``Exception``, such as ``KeyboardInterrupt``, after the release.
        """
        run = self._run(name, action, args, kwargs)
        if run.lease is None:
            run.holder = self._holder(run.name)
        return run.result()

    def _holder(self, full_name: str) -> str | None:
        try:
            return holder_of(self._coordinator.state(full_name, timeout=HOLDER_TIMEOUT_S))
        except CoordinationError:
            # The run was skipped anyway. The holder is only shown to people.
            return None

    def _run(
        self, name: str, action: Callable[..., T], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> ElectorRun[T]:
        check_sync(action)
        run: ElectorRun[T] = self._new_run(name)
        granted: list[Lease | None] = []
        # Ctrl-C may raise between any two instructions. ``extend`` itself stores the grant, with no Python instruction between the
        # coordinator's return and the list. The release stands in two nested ``finally`` blocks: one interrupt cuts short only one.
        try:
            try:
                acquire = self._attempt(run.name)
                granted.extend(map(acquire, (run.name,)))
                lease = granted[0]
                if lease is None:
                    run.skipped()
                else:
                    run.granted(lease)
                    if run.may_begin():
                        context.push(lease)
                        value = action(*args, **kwargs)
                        run.refused = check_returned(action, value)
                        run.completed(value)
            except BaseException as error:
                run.failed(error)
                if not granted:
                    run.unanswered(error)
                if not run.begun or not isinstance(error, Exception):
                    raise
            finally:
                _release(run, granted)
        finally:
            _release(run, granted)
        return run


class LeaderGroupElector(BlockingGroupState, LeaderElector):
    """``LeaderElector`` with ``group_state``. Without options, ``max_leaders`` is 2.

    >>> import tenure
    >>> with tenure.local() as coordinator:
    ...     elector = tenure.LeaderGroupElector(coordinator)
    ...     elector.run_if_leader("resize-images", lambda: tenure.current_lease().slot)
    0
    """


class Leading(Generic[L]):
    """The context manager that ``leading`` returns. Use it once."""

    def __init__(self, elector: LeadingMixin, name: str, optional: bool) -> None:
        self._elector = elector
        self._optional = optional
        self._run: ElectorRun[None] = elector._new_run(name)
        self._granted: list[Lease | None] = []
        # After an interrupt before the first instruction of ``__exit__``, only the end of this object can still release.
        self._last_chance = weakref.finalize(self, _abandon, self._run, self._granted)
        self._last_chance.atexit = False

    def __enter__(self) -> L:
        if self._granted:
            raise UsageError(f"leading({self._run.name!r}) was entered twice", "call leading(name) for each with block")
        try:
            acquire = self._elector._attempt(self._run.name)
            self._granted.extend(map(acquire, (self._run.name,)))
            lease: Any = self._granted[0]
            if lease is not None:
                self._run.granted(lease)
                if not self._run.may_begin():
                    raise lost_error(lease)
                context.push(lease)
            else:
                self._run.skipped()
                if not self._optional:
                    raise not_granted(self._run.name)
            entered: L = lease
            return entered
        except BaseException as error:
            if not self._granted:
                self._run.unanswered(error)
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
        self._last_chance.detach()
        if error is None:
            self._run.value()


def _abandon(run: ElectorRun[None], granted: list[Lease | None]) -> None:
    """The block was left without ``__exit__``."""
    lease = granted[0] if granted else None
    if lease is not None and not run.released:
        context.remove(lease)
        lease.release_soon(run.outcome())


def _release(run: ElectorRun[T], granted: list[Lease | None]) -> None:
    """Release what was granted, once. Called twice in a row: the second call makes up for an interrupt of the first."""
    lease = granted[0] if granted else None
    if lease is None or run.released:
        return
    if run.lease is None:
        run.granted(lease)
    outcome = run.outcome()
    context.remove(lease)
    try:
        if on_io_thread():
            lease.release_soon(outcome)
        else:
            lease.release(outcome)
    except CoordinationError as error:
        # The work is done, and the caller gets its result. The lease will expire.
        log.warning("release.unconfirmed name=%s token=%d error=%s", lease.name, lease.token, error)
    run.released = True
