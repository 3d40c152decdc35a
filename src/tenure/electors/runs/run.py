"""The state of one run of an elector's action, from acquiring the lease to releasing it.

All kinds of electors record their progress here, so they all follow the same rules:

- The action runs at most once, and only after the lease was granted.
- If the lease is not granted, the result is ``Skipped``, or None for ``run_if_leader``.
- The action's exception reaches the caller unchanged.
- ``outcome`` is determined before the release, so every release reports how the work ended.
- The caller's cancellation takes precedence over any result.
- If the lease was lost before the work finished, the result is ``LeaseLost``.
"""

from __future__ import annotations

import asyncio
from typing import Final, Generic, TypeVar

from tenure.core.api.interrupts import LeaseGuard
from tenure.core.api.lease import lost_during_work, mark_if_interrupted, outcome_of
from tenure.core.values import Outcome
from tenure.electors import context
from tenure.electors.context import AnyLease
from tenure.electors.observers import Listeners, RunReport
from tenure.electors.reports.reporter import UNPUBLISHED, RunObserver
from tenure.electors.results import ActionFailed, Elected, LeaseLost, RunResult, Skipped
from tenure.runtime.errors import (
    OUTAGE,
    LossReason,
    NotLeaderError,
    UsageError,
)

T = TypeVar("T")

# The timeout for looking up the current holder after a run was skipped.
HOLDER_TIMEOUT_S: Final = 1.0


class ElectorRun(Generic[T]):
    """The state of one run. It is not thread-safe, and is only updated by the elector that created it.

    Args:
        name: the lease name, including any tenant prefix.
        listeners: notified of each event.
        observer: publishes the run to other processes.

    Attributes:
        guard: must be attached to the call of ``acquire``, so that ``abandon`` finds the lease.
        is_strategic: whether this is a strategic election, in which a run can be skipped even though the lease is free.
        cancelled_on_loss: whether the elector cancelled the work because the lease was lost.
        result_error: the error to raise because the action returned an unsuitable value, such as a coroutine.
        interruption: the caller's cancellation, if it came after the lease was granted.
    """

    # Class-level defaults keep construction cheap, since most runs only change a few of these.
    lease: AnyLease | None = None
    holder: str | None = None
    is_strategic = False
    begun = False
    released = False
    cancelled_on_loss = False
    result_error: UsageError | None = None
    interruption: BaseException | None = None
    error: BaseException | None = None
    _is_waiting = True
    _lost: bool | None = None

    def __init__(self, name: str, listeners: Listeners | None = None, observer: RunObserver = UNPUBLISHED) -> None:
        self.name = name
        self.guard = LeaseGuard()
        self.observer = observer
        self._report = RunReport(listeners, name) if listeners else None
        self._values: list[T] = []

    def answered(self, lease: AnyLease | None) -> None:
        """Record the result of ``acquire``."""
        self._is_waiting = False
        self.lease = lease
        if lease is not None:
            self.guard.keep_only(lease)
            self.observer.elected(lease)
        if self._report is None:
            return
        if lease is not None:
            self._report.elected(lease)
        else:
            self._report.skipped("not_elected" if self.is_strategic else "held")

    def acquire_failed(self, error: BaseException) -> None:
        """Record that ``error`` ended the wait for the lease. Does nothing if that wait was already over."""
        if not self._is_waiting:
            return
        self._is_waiting = False
        if not isinstance(error, OUTAGE):
            self.observer.blocked(error)
        if self._report is not None:
            self._report.acquire_failed(error)

    def may_begin(self) -> bool:
        """Return whether to start the action. This is True only once, and only while the lease is held."""
        if self.lease is None or self.begun or self.released or self.lease.lost.is_set():
            return False
        self.begun = True
        self.observer.began(self.lease)
        return True

    def completed(self, value: T) -> None:
        self._values.append(value)

    def failed(self, error: BaseException) -> None:
        self.error = error

    def block_ended(self: ElectorRun[None], error: BaseException | None) -> None:
        if error is None:
            self.completed(None)
        else:
            self.failed(error)

    def callback_raised(self, error: BaseException) -> None:
        """Report an error that does not affect the outcome, such as one of ``on_lost`` or of a supervisor's call."""
        if isinstance(error, Exception):
            self.observer.raised(error)
            if self._report is not None:
                self._report.raised(error)

    def abandon(self) -> None:
        """Release the lease in the background if it is still held, for a caller that cannot wait. Idempotent."""
        if self.lease is not None:
            context.remove(self.lease)
        self.guard.release(self.outcome())
        self.released = True

    @property
    def lost(self) -> bool:
        """Whether the lease had been lost when the work finished. Cached, so that a later expiry does not count."""
        if self._lost is None:
            self._lost = self.lease is not None and self.lease.lost.is_set()
        return self._lost

    def outcome(self) -> Outcome:
        """Return the outcome for the release. Call this right after the work finishes, because it caches ``lost``."""
        outcome = self._outcome()
        if self.lease is None:
            return outcome
        mark_if_interrupted(self.error, self.lease)
        error = self.result_error or self.error
        # Report the end only once.
        observer, self.observer = self.observer, UNPUBLISHED
        report, self._report = self._report, None
        observer.ended(self.lease, outcome, error)
        if report is not None:
            report.ended(self.lease, outcome, error, lost=self.lost)
        return outcome

    def _outcome(self) -> Outcome:
        lost = self.lost
        if not self.begun:
            return Outcome.NOT_STARTED
        if lost:
            return Outcome.LOST
        if self.result_error is not None:
            return Outcome.FAILED
        if self.error is None and not self._values:
            return Outcome.CANCELLED
        return outcome_of(self.error)

    def result(self) -> RunResult[T]:
        """Return the result object for the run. Call either this or ``value``, once.

        Raises:
            UsageError: the action returned an unsuitable value.
            BaseException: the caller's cancellation, or an exception from the action that is not an ``Exception``, such
                as ``KeyboardInterrupt``. These are never wrapped in a result.
        """
        try:
            return self._result()
        finally:
            self.forget_errors()

    def forget_errors(self) -> None:
        """Drop the errors once the caller has them.

        Their tracebacks refer to this run, and that cycle would keep the variables of the action and of its callers
        alive until the garbage collector runs.
        """
        self.error = self.interruption = self.result_error = None

    def _result(self) -> RunResult[T]:
        if self.interruption is not None:
            # The action may have raised an error of its own when it was cancelled. Keep it as the cause.
            raise self.interruption from (self.error if isinstance(self.error, Exception) else None)
        if self.result_error is not None:
            raise self.result_error
        if self.lease is None:
            if self.is_strategic and self.holder is None:
                return Skipped("not_elected", None)
            return Skipped("held", self.holder)
        if self.cancelled_on_loss and isinstance(self.error, asyncio.CancelledError):
            self.error = None
        if self.error is not None and not isinstance(self.error, Exception):
            raise self.error
        error = self.error
        if self.lost:
            lost = self.lease.lost
            value = self._values[0] if self._values else None
            return LeaseLost(value, error, self.lease.token, lost.reason or LossReason.EXPIRED, lost.detail)
        if error is not None:
            return ActionFailed(error, self.lease.token)
        return Elected(self._values[0], self.lease.node_id, self.lease.token)

    def value(self) -> T | None:
        """Return the action's value, or None if it did not run.

        Raises:
            LeaseLostError: the lease was lost before the action ended.
            BaseException: the exception of the action, or the caller's cancellation.
        """
        result = self.result()
        if isinstance(result, Elected):
            return result.value
        if isinstance(result, ActionFailed):
            try:
                raise result.cause
            finally:
                # See ``forget_errors``.
                del result
        if isinstance(result, LeaseLost) and self.lease is not None:
            raise lost_during_work(self.lease) from result.cause
        return None


def not_granted(name: str) -> NotLeaderError:
    """Return the error for a ``with`` block that could not acquire its lease."""
    return NotLeaderError(
        f"the lease on {name!r} was not granted within the wait time, because others hold it or are waiting for it",
        "increase wait_time, or catch NotLeaderError to skip the work",
    )
