"""``Lease`` and ``AsyncLease``, the handles through which applications use a lease."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, TypeVar

from tenure.core import arguments
from tenure.core.backend import Backend
from tenure.core.lease_state import Confidence, LeaseState, LostEvent
from tenure.core.values import ExtendOutcome, Outcome
from tenure.runtime import logs
from tenure.runtime.call_loop import Call
from tenure.runtime.errors import CoordinationError, LeaseLostError, LossReason, UsageError, lost_error
from tenure.runtime.forks import this_process
from tenure.runtime.io_thread import on_io_thread
from tenure.runtime.waiters import TaskWaiter, ThreadWaiter, Waiter

logger = logs.Logger(__name__)

# ``release`` waits for the backend's confirmation if ``lease.reason`` is one of these, because the lease may still
# exist there. The empty string means that the lease is still held.
_RELEASABLE_REASONS: Final = frozenset(("", LossReason.REVOKED, LossReason.CLOSING))

B = TypeVar("B", bound="Block")
A = TypeVar("A", bound="AsyncBlock")


def mark_if_interrupted(error: BaseException | None, *leases: LeaseBase) -> None:
    """Flag the leases if their work was interrupted or cancelled.

    The whole exception chain is searched, because cleanup code may have raised another exception in the meantime.
    """
    seen: set[int] = set()
    while isinstance(error, Exception) and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    if error is not None and not isinstance(error, Exception):
        for lease in leases:
            lease._state.interrupted = True


def outcome_of(error: BaseException | None) -> Outcome:
    """Return the outcome of a ``with`` block that exited with ``error``."""
    if error is None:
        return Outcome.COMPLETED
    return Outcome.FAILED if isinstance(error, Exception) else Outcome.CANCELLED


def begin_release(backend: Backend, lease: LeaseState, outcome: Outcome, waiter: Waiter | None) -> str | None:
    """Start releasing a lease.

    Returns None if there is nothing to wait for. Otherwise returns the reason why the lease had already ended, or
    an empty string if it was still held.
    """
    outcome = Outcome(outcome)
    until = lease.deadline()
    on_release, lease.on_release = lease.on_release, None
    if on_release is not None:
        on_release(outcome)
    was_interrupted = lease.interrupted or outcome in (Outcome.CANCELLED, Outcome.LOST)
    if was_interrupted and not lease.free_early:
        # The work was interrupted, and part of it may still be running elsewhere. Stop renewing the lease and let
        # it expire.
        lease.mark_released()
        backend.held.remove(lease)
        return None
    try:
        reason = lease.mark_released()
        if reason is None or backend.loop.stopped:
            return None
        request = backend.release(lease, until, outcome)
        if reason not in _RELEASABLE_REASONS:
            backend.loop.start(request, None)
            return None
        backend.loop.start(request, waiter)
        return reason
    except BaseException:
        # Ctrl-C may arrive after the lease was marked as released but before the call started. Releasing twice is
        # harmless.
        if lease.released_by_holder:
            backend.loop.start(backend.release(lease, until, outcome), None)
        raise


def _warn_handle_dropped(state: LeaseState, _: object) -> None:
    """Warn that a lease handle was garbage-collected. The lease is kept, because its work may still be running."""
    if not state.reason and state.process is this_process():
        logger.warning(
            "lease.garbage_collected name=%s token=%d "
            "hint=the lease was garbage-collected without a release, and is renewed until the coordinator closes; "
            "if it is meant to expire, pass lease_time",
            state.shown, state.token,
        )  # fmt: skip


class LeaseBase:
    """The non-blocking, thread-safe methods that ``Lease`` and ``AsyncLease`` share."""

    __slots__ = {
        "__weakref__": None,
        "_backend": None,
        "_state": None,
        "lost": "An event that is set if the lease ends before you release it. It has a ``reason`` and a ``detail``.",
    }

    def __init__(self, backend: Backend, state: LeaseState) -> None:
        self._backend = backend
        self._state = state
        self.lost = LostEvent(state)
        if state.auto_extend and state.handle is None:
            # Use a weak reference rather than ``__del__``, which would run for every lease and swallow a
            # KeyboardInterrupt raised during it.
            state.handle = weakref.ref(self, functools.partial(_warn_handle_dropped, state))

    @property
    def name(self) -> str:
        """The lease name, including any tenant prefix."""
        return self._state.shown

    @property
    def token(self) -> int:
        """The fencing token, which increases every time the lease is granted."""
        return self._state.token

    @property
    def slot(self) -> int:
        return self._state.slot

    @property
    def node_id(self) -> str:
        """The holder's display name."""
        return self._state.node_id.decode("utf-8", "replace")

    @property
    def lease_time(self) -> float:
        """The lease time that was requested, in seconds."""
        return self._state.lease_ms / 1000

    def remaining(self) -> float:
        """Return how many more seconds the lease is guaranteed to last, or 0.0 if it has ended.

        The estimate uses this process's clock and is conservative: it counts from when the request was sent, and
        subtracts 1% for clock drift plus a 10 ms margin. With ``auto_extend``, every renewal increases it again.
        """
        return self._state.remaining()

    @property
    def confidence(self) -> Confidence:
        """The current status of the lease: ``"held"``, ``"uncertain"`` or ``"lost"``.

        ``"uncertain"`` means that an automatic renewal is overdue, but the lease has not expired yet. A released lease
        is ``"lost"``. The value is computed from the clock on every access.
        """
        return self._state.confidence()

    @property
    def warnings(self) -> int:
        """How many times the client warned that 80% of the lease time had passed.

        Such a warning suggests that ``lease_time`` is too short for the work. It is never issued with ``auto_extend``.
        """
        return self._state.warnings

    def check(self) -> None:
        """Check that the lease is still held, using the local clock and without contacting the backend.

        Raises:
            LeaseLostError: the lease was lost or released.
        """
        state = self._state
        if state.over() and state.reason:
            raise lost_error(state.shown, state.token, state.reason, state.detail)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} slot={self.slot} token={self.token} {self.confidence}>"

    def __copy__(self) -> LeaseBase:
        return self

    def _fencing(self) -> LeaseBase | None:
        """Return the lease whose token the backend checks for writes made under this handle.

        Only the lease of a job's run (``run.lease``) overrides this. It returns a different lease, or None once the
        run's attempt has ended.
        """
        return self

    @property
    def _leases(self) -> Sequence[LeaseBase]:
        return (self,)

    def _lease_ms(self, lease_time: object) -> int:
        return self._state.lease_ms if lease_time is None else arguments.lease_ms(lease_time)

    def _extension(self, lease_time: object) -> Call[ExtendOutcome]:
        return self._backend.extend(self._state, self._lease_ms(lease_time))

    def _release_soon(self, outcome: Outcome = Outcome.COMPLETED) -> None:
        """Release the lease in the background, for code that cannot wait, such as a coroutine that is being closed.

        This may be called from any thread, including the coordinator's I/O thread. Like ``release``, it is idempotent.

        Raises:
            UsageError: called in a forked child.
        """
        self._backend.loop.check_process()
        begin_release(self._backend, self._state, outcome, None)


def release_all_soon(leases: Sequence[LeaseBase], outcome: Outcome = Outcome.COMPLETED) -> None:
    """Release leases in the background. Does nothing in a forked child, where they belong to the parent."""
    with contextlib.suppress(UsageError):
        for lease in leases:
            lease._release_soon(outcome)


def _exit_soon(leases: Sequence[LeaseBase], error: BaseException | None) -> None:
    mark_if_interrupted(error, *leases)
    release_all_soon(leases, outcome_of(error))


def _release_failed(lease: LeaseBase, failure: CoordinationError, error: BaseException | None) -> None:
    """Log a failed release at the end of a ``with`` block. A UsageError is raised unless the block itself raised."""
    if error is None and isinstance(failure, UsageError):
        raise failure
    log_unconfirmed_release(lease, failure)


def lost_during_work(lease: LeaseBase) -> LeaseLostError:
    """Return the error for work that lost its lease before it finished."""
    lost = lease.lost
    return LeaseLostError(
        f"the lease on {lease.name!r} (token {lease.token}) was lost before its work ended: "
        f"{lost.reason} ({lost.detail})",
        "another process may have acquired it in the meantime, so protect your writes with the fencing token",
        reason=lost.reason,
    )


def _first_lost(leases: Sequence[LeaseBase]) -> LeaseBase | None:
    for lease in leases:
        if lease.lost.is_set():
            return lease
    return None


def log_unconfirmed_release(lease: LeaseBase, failure: CoordinationError) -> None:
    """Log a release that failed.

    The work is already done, so its caller gets the result anyway. At worst, the lease expires.
    """
    logger.warning("lease.release_unconfirmed name=%s token=%d error=%s", lease.name, lease.token, failure)


class Block(ABC):
    """The context manager protocol for a lease or a set of leases.

    Each method is wrapped in a single ``try``, because a signal handler can raise an exception at any point.
    """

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
            lost = _first_lost(self._leases)
            if on_io_thread():
                _exit_soon(self._leases, error)
            else:
                mark_if_interrupted(error, *self._leases)
                self.release(outcome_of(error))
        except CoordinationError as failure:
            _release_failed(self._leases[0], failure, error)
        except BaseException:
            _exit_soon(self._leases, error)
            raise
        if lost is not None and error is None:
            raise lost_during_work(lost)


class AsyncBlock(ABC):
    """The asyncio version of ``Block``."""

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
            lost = _first_lost(self._leases)
            if isinstance(error, GeneratorExit):
                # A coroutine that is being closed must not await.
                _exit_soon(self._leases, error)
            else:
                mark_if_interrupted(error, *self._leases)
                await self.release(outcome_of(error))
        except CoordinationError as failure:
            _release_failed(self._leases[0], failure, error)
        except BaseException:
            _exit_soon(self._leases, error)
            raise
        if lost is not None and error is None:
            raise lost_during_work(lost)


class Lease(LeaseBase, Block):
    """A lease held by this process. Once it is released or lost it cannot be reused, so acquire a new one.

    Keep a reference to the lease while your work runs. If a lease that is being renewed is garbage-collected without
    being released, the client logs a warning and keeps renewing it, because the work may still be running.

    ``with lease:`` raises ``LeaseLostError`` on entry if the lease has already ended, and on exit if it was lost during
    the block. It always releases the lease on exit, and never masks an exception from the block. On an I/O thread it
    does not wait for the release.
    """

    __slots__ = ()

    def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """Extend the lease so that it lasts at least ``lease_time`` from now. The fencing token does not change.

        Args:
            lease_time: seconds, 0.1 to 7 days. Defaults to the lease time that was passed to ``acquire``.

        Returns:
            ``Extended(remaining)`` on success, ``NotHeld`` if the lease has already ended, or ``Unknown`` if the
            request timed out. After ``Unknown``, rely only on the old deadline.

        Raises:
            UsageError: ``lease_time`` is invalid, or the method was called on the coordinator's I/O thread or in a
                forked child.
        """
        return self._backend.run(self._extension(lease_time))

    def verify(self) -> None:
        """Like ``check``, but also confirm with the backend that the lease was held at some point during this call.

        Raises:
            LeaseLostError: the lease was lost or released.
            Unavailable: the backend did not respond within the coordinator's timeout.
            UsageError: called on the coordinator's I/O thread or in a forked child.
        """
        self._backend.run(self._backend.verify(self._state))

    def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """Release the lease. This is idempotent, and never affects a later holder of the same name.

        Args:
            outcome: how the work ended. With ``NOT_STARTED``, ``min_lease_time`` does not apply.

        Returns:
            True if the lease was held until now, or False if it had already been lost or released.

        Raises:
            Unavailable, Indeterminate: the request timed out. The client keeps retrying in the background until the
                lease would have expired anyway.
            UsageError: called on the coordinator's I/O thread or in a forked child.
        """
        try:
            backend = self._backend
            backend.loop.check_blocking()
            waiter = ThreadWaiter(backend.loop.wake_soon)
            reason = begin_release(backend, self._state, outcome, waiter)
        except UsageError:
            raise
        except BaseException:
            # A signal handler raised an exception, such as KeyboardInterrupt.
            release_all_soon(self._leases, outcome)
            raise
        if reason is None:
            return False
        was_freed = bool(waiter.wait(backend.shutdown.alive))
        return was_freed and reason != LossReason.REVOKED


class AsyncLease(LeaseBase, AsyncBlock):
    """The asyncio version of ``Lease``, for use with ``await`` and ``async with``.

    Cancelling a task that is awaiting ``release`` does not cancel the release. If a coroutine is closed inside an
    ``async with`` block, the lease is released in the background.
    """

    __slots__ = ("_blocking_handle",)

    def _for_threads(self) -> Lease:
        """Return a blocking handle for the same lease. This object keeps the returned handle alive."""
        handle: Lease | None = getattr(self, "_blocking_handle", None)
        if handle is None:
            handle = self._blocking_handle = Lease(self._backend, self._state)
        return handle

    async def extend(self, lease_time: arguments.Seconds | None = None) -> ExtendOutcome:
        """See ``Lease.extend``."""
        return await self._backend.run_async(self._extension(lease_time))

    async def verify(self) -> None:
        """See ``Lease.verify``."""
        await self._backend.run_async(self._backend.verify(self._state))

    async def release(self, outcome: Outcome = Outcome.COMPLETED) -> bool:
        """See ``Lease.release``."""
        try:
            freed = await self._begin_release(outcome)
        except BaseException:
            # A signal handler may have raised an exception before the release started.
            release_all_soon(self._leases, outcome)
            raise
        return freed and self._state.reason != LossReason.REVOKED

    def _begin_release(self, outcome: Outcome = Outcome.COMPLETED) -> asyncio.Future[bool]:
        """Start releasing the lease, and return a future for whether it was released. Awaiting it is optional."""
        self._backend.loop.check_process()
        waiter = self._release_waiter(outcome)
        if begin_release(self._backend, self._state, outcome, waiter) is None:
            waiter.settle(False, None)
        return waiter.future

    def _release_waiter(self, outcome: Outcome) -> TaskWaiter:
        try:
            return TaskWaiter()
        except BaseException:
            # There is no running event loop because the coroutine was closed, so release the lease in the background.
            self._release_soon(outcome)
            raise
