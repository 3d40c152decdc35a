"""What a caller holds: leases, for threads and for tasks. All handles of one grant share one state."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import weakref
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TypeVar

from tenure.core import arguments
from tenure.core.backend import Backend
from tenure.core.errors import CoordinationError, LossReason, UsageError, lost_error
from tenure.core.lease_state import Confidence, LeaseState, LostEvent
from tenure.core.runtime.call_loop import Call
from tenure.core.runtime.forks import this_process
from tenure.core.runtime.io_thread import on_io_thread
from tenure.core.runtime.waiters import TaskWaiter, ThreadWaiter
from tenure.core.values import ExtendOutcome, Outcome

logger = logging.getLogger(__name__)

B = TypeVar("B", bound="Block")
A = TypeVar("A", bound="AsyncBlock")


def note_end(error: BaseException | None, *leases: LeaseBase) -> None:
    """Mark the leases if their work was interrupted or cancelled. Its clean-up may have raised another error in place of that."""
    seen: set[int] = set()
    while isinstance(error, Exception) and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    if error is not None and not isinstance(error, Exception):
        for lease in leases:
            lease._state.cut_off = True


def outcome_of(error: BaseException | None) -> Outcome:
    """How a ``with`` block ended."""
    if error is None:
        return Outcome.COMPLETED
    return Outcome.FAILED if isinstance(error, Exception) else Outcome.CANCELLED


def _dropped(state: LeaseState, _: object) -> None:
    """Nobody has the handle any more. Its work may still run, so the lease is not released."""
    if not state.reason and state.process is this_process():
        logger.warning(
            "lease.handle_dropped name=%s token=%d hint=nobody can release it, and it is renewed until the coordinator closes",
            state.shown, state.token,
        )  # fmt: skip


class LeaseBase:
    """What both kinds of leases share: everything that does not wait. Any thread may use it."""

    __slots__ = {
        "__weakref__": None,
        "_backend": None,
        "_state": None,
        "lost": "Set when the lease ends before you release it. Threads and tasks can wait for it; it has a ``reason`` and a ``detail``.",
    }

    def __init__(self, backend: Backend, state: LeaseState) -> None:
        self._backend = backend
        self._state = state
        self.lost = LostEvent(state)
        if state.auto_extend and state.handle is None:
            # No ``__del__``: it would run for every lease, and Python ignores a Ctrl-C that arrives in it.
            state.handle = weakref.ref(self, functools.partial(_dropped, state))

    @property
    def name(self) -> str:
        """The name, as it is stored."""
        return self._state.shown

    @property
    def token(self) -> int:
        """The fencing token, new and larger at every grant."""
        return self._state.token

    @property
    def slot(self) -> int:
        return self._state.slot

    @property
    def node_id(self) -> str:
        """The holder's name for people."""
        return self._state.node_id.decode("utf-8", "replace")

    @property
    def lease_time(self) -> float:
        """The lease time that was requested, in seconds."""
        return self._state.lease_ms / 1000

    def remaining(self) -> float:
        """Seconds for which the lease certainly lasts, by this process's own clock. 0.0 when it is over or released.

        The value is cautious: it counts from when the request was sent, less 1 % for clocks that run at different rates, less 10 ms.
        Every renewal of an auto-extended lease raises it again.
        """
        return self._state.remaining()

    @property
    def confidence(self) -> Confidence:
        """``"held"``, ``"lost"`` (over, or released), or ``"uncertain"``: the lease is auto-extended and its renewal is overdue, but its
        deadline has not passed. Every look reads the clock again.
        """
        return self._state.confidence()

    @property
    def warnings(self) -> int:
        """How often the client warned that 80 % of the lease time had passed. Then the lease is not auto-extended, and too short for its
        work.
        """
        return self._state.warnings

    def check(self) -> None:
        """Continue only while the lease is not over.

        Raises:
            LeaseLostError: the lease is lost, or was released.
        """
        state = self._state
        if state.over() and state.reason:
            raise lost_error(state.shown, state.token, state.reason, state.detail)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} slot={self.slot} token={self.token} {self.confidence}>"

    def __copy__(self) -> LeaseBase:
        return self

    def _fencing(self) -> LeaseBase | None:
        """The grant whose token the backend checks for this lease. It differs only for the lease of a job's run, and is None once
        that has ended.
        """
        return self

    @property
    def _leases(self) -> Sequence[LeaseBase]:
        return (self,)

    def _lease_ms(self, lease_time: object) -> int:
        return self._state.lease_ms if lease_time is None else arguments.lease_ms(lease_time)

    def _extension(self, lease_time: object) -> Call[ExtendOutcome]:
        return self._backend.extend(self._state, self._lease_ms(lease_time))

    def release_soon(self, outcome: Outcome = Outcome.COMPLETED) -> None:
        """Begin to give the name back, without waiting. For callers that cannot wait, such as a coroutine that is being closed.

        From any thread, also the coordinator's I/O thread. Idempotent, and final like ``release``.

        Raises:
            UsageError: called in a forked child.
        """
        self._backend.check_process()
        self._backend.begin_release(self._state, outcome, None)


def release_all_soon(leases: Sequence[LeaseBase], outcome: Outcome) -> None:
    """Release leases while an exception propagates. In a forked child it does nothing, because they belong to the parent."""
    with contextlib.suppress(UsageError):
        for lease in leases:
            lease.release_soon(outcome)


def _exit_soon(leases: Sequence[LeaseBase], error: BaseException | None) -> None:
    note_end(error, *leases)
    release_all_soon(leases, outcome_of(error))


def _unreleased(lease: LeaseBase, failure: CoordinationError, error: BaseException | None) -> None:
    """The release at the end of a block has failed. Only misuse is raised, and never in place of the block's own error."""
    if error is None and isinstance(failure, UsageError):
        raise failure
    logger.warning("lease.release_unconfirmed name=%s token=%d error=%s", lease.name, lease.token, failure)


class Block(ABC):
    """``with`` for one lease or several. A signal handler can raise after any call, so each method is a single ``try``."""

    __slots__ = ()

    @property
    @abstractmethod
    def _leases(self) -> Sequence[LeaseBase]: ...
    @abstractmethod
    def check(self) -> None: ...
    @abstractmethod
    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool: ...

    def __enter__(self: B) -> B:
        try:
            self.check()
            return self
        except BaseException:
            release_all_soon(self._leases, Outcome.NOT_STARTED)
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if on_io_thread():
                _exit_soon(self._leases, error)
            else:
                note_end(error, *self._leases)
                self.release(outcome_of(error))
        except CoordinationError as failure:
            _unreleased(self._leases[0], failure, error)
        except BaseException:
            _exit_soon(self._leases, error)
            raise


class AsyncBlock(ABC):
    """``Block`` for tasks."""

    __slots__ = ()

    @property
    @abstractmethod
    def _leases(self) -> Sequence[LeaseBase]: ...
    @abstractmethod
    def check(self) -> None: ...
    @abstractmethod
    async def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool: ...

    async def __aenter__(self: A) -> A:
        try:
            self.check()
            return self
        except BaseException:
            release_all_soon(self._leases, Outcome.NOT_STARTED)
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, GeneratorExit):
                # A coroutine that is being closed must not await.
                _exit_soon(self._leases, error)
            else:
                note_end(error, *self._leases)
                await self.release(outcome_of(error))
        except CoordinationError as failure:
            _unreleased(self._leases[0], failure, error)
        except BaseException:
            _exit_soon(self._leases, error)
            raise


class Lease(LeaseBase, Block):
    """One grant, for blocking callers. Use it once: a released or lost lease never comes back, so acquire again.

    Keep the lease while your work runs. If you drop an auto-extended lease without a release, the client keeps renewing it and logs a
    warning, because the work may still be running.

    ``with lease:`` raises ``LeaseLostError`` on entry if the lease is over. It releases the lease on every way out, and never hides an
    error of its body. On an I/O thread it only begins the release.
    """

    __slots__ = ()

    def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """Make the lease last ``lease_time`` from now, if that is longer than it would last anyway. The token stays the same.

        Args:
            lease_time: seconds, 0.1 to 7 days. None: the time for which the lease was acquired.

        Returns:
            ``Extended(remaining)``. ``NotHeld``: the lease is over, and nothing changed. ``Unknown``: no answer came within the
                coordinator's timeout. Then the old deadline holds, and may have been extended.

        Raises:
            UsageError: a bad ``lease_time``, or called on the coordinator's I/O thread or in a forked child.
        """
        return self._backend.run(self._extension(lease_time))

    def verify(self) -> None:
        """``check``, and ask the raft group, whose answer holds for a moment between this call and its return.

        Raises:
            LeaseLostError: the lease is lost, or was released.
            Unavailable: no answer within the coordinator's timeout. You know only what ``check`` says.
            UsageError: called on the coordinator's I/O thread or in a forked child.
        """
        self._backend.run(self._backend.verify(self._state))

    def export(self, lease_time: arguments.Seconds | None = None) -> str:
        """Let go of the lease without freeing its name, so that another process can go on with it: see ``Coordinator.resume``.

        Stop your work first. From this call on, this handle is over: ``check`` raises, and nothing renews the lease. It keeps its token, so
        no fence can tell late writes of this process from those of the next.

        Args:
            lease_time: seconds, 0.1 to 7 days: the name stays taken at least this long for whoever resumes the lease. None: the time for
                which it was acquired.

        Returns:
            A text for one ``resume``. It is a secret: who knows it, and can reach the nodes, can take the lease.

        Raises:
            LeaseLostError: the lease is over. It was not exported.
            Unavailable, Indeterminate: no answer within the coordinator's timeout. The client frees the name in the background.
            UsageError: a bad ``lease_time``, or called on the coordinator's I/O thread or in a forked child.
        """
        return self._backend.run(self._backend.export(self._state, self._lease_ms(lease_time)))

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """Release the name now. Idempotent, and never frees a successor's lease.

        Args:
            outcome: how the work ended. With ``NOT_STARTED``, ``min_lease_time`` does not apply.

        Returns:
            True if this holder had the lease until now. False if it was over before, or released already.

        Raises:
            Unavailable, Indeterminate: no answer within the coordinator's timeout. The client goes on releasing in the background
                until the lease could have expired by itself.
            UsageError: called on the coordinator's I/O thread or in a forked child.
        """
        try:
            backend = self._backend
            backend.check_blocking()
            waiter = ThreadWaiter(backend.loop.wake_soon)
            reason = backend.begin_release(self._state, outcome, waiter)
        except UsageError:
            raise
        except BaseException:
            # A signal handler has raised.
            release_all_soon(self._leases, outcome)
            raise
        return reason is not None and bool(waiter.wait(backend.alive)) and reason != LossReason.REVOKED


class AsyncLease(LeaseBase, AsyncBlock):
    """One grant, for tasks: ``Lease`` with verbs that you await, and ``async with``. When the coroutine around an ``async with`` is
    closed, the block only begins the release.

    Cancelling a task that awaits ``release`` does not stop the release.
    """

    __slots__ = ("_twin",)

    def for_threads(self) -> Lease:
        """The same lease for blocking callers. It lives as long as this handle, so the client takes neither of them for dropped."""
        twin: Lease | None = getattr(self, "_twin", None)
        if twin is None:
            twin = self._twin = Lease(self._backend, self._state)
        return twin

    async def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """See ``Lease.extend``."""
        return await self._backend.run_async(self._extension(lease_time))

    async def verify(self) -> None:
        """See ``Lease.verify``."""
        await self._backend.run_async(self._backend.verify(self._state))

    async def export(self, lease_time: arguments.Seconds | None = None) -> str:
        """See ``Lease.export``."""
        return await self._backend.run_async(self._backend.export(self._state, self._lease_ms(lease_time)))

    async def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """See ``Lease.release``."""
        try:
            freed = await self.begin_release(outcome)
        except BaseException:
            # A signal handler may have raised before the release began.
            release_all_soon(self._leases, outcome)
            raise
        return freed and self._state.reason != LossReason.REVOKED

    def begin_release(self, outcome: Outcome = Outcome.COMPLETED) -> asyncio.Future[bool]:
        """Begin a release, whether or not you await the returned future. Its value: whether the cluster freed the name."""
        self._backend.check_process()
        waiter = self._release_waiter(outcome)
        if self._backend.begin_release(self._state, outcome, waiter) is None:
            waiter.settle(False, None)
        return waiter.future

    def _release_waiter(self, outcome: Outcome) -> TaskWaiter:
        try:
            return TaskWaiter()
        except BaseException:
            # No event loop runs: the coroutine was closed. The lease is released, but nobody can wait for it.
            self.release_soon(outcome)
            raise
