"""One run of an action under a lease: what may happen next, and what its end means to the caller.

Every form of elector reports its steps here and asks here, so a rule that holds in one form holds in all of them. The rules have the
numbers of the contract of ``run_if_leader``:

1. The action runs once, and only after ``granted``.
2. Without a grant the result is ``Skipped``, and None in the plain form.
3. The caller gets the action's own exception, unchanged.
4. ``outcome`` comes before the release, so every release says how the work ended.
5. The caller's cancellation wins over every result.
7. If the lease was lost before the work ended, the result is ``LeaseLost``.
"""

from __future__ import annotations

import asyncio
from typing import Final, Generic, TypeVar

from tenure.core.errors import Indeterminate, LeaseLostError, LossReason, NotLeaderError, Unavailable, UsageError
from tenure.core.lease import note_end
from tenure.core.values import Outcome
from tenure.electors.context import AnyLease
from tenure.electors.observers import Listeners, RunReport
from tenure.electors.results import ActionFailed, Elected, LeaseLost, RunResult, Skipped

T = TypeVar("T")

# Errors of an acquisition after which nobody can tell who leads. The action has not begun.
OUTAGE: Final = (Unavailable, Indeterminate)
# How long a skipped run may ask who holds the name.
HOLDER_TIMEOUT_S: Final = 1.0


class ElectorRun(Generic[T]):
    """The record of one run, from before its grant to after its release. One form writes it, on one thread.

    Args:
        name: the stored name.
        listeners: they hear of each step.

    Attributes:
        elective: a strategy may have passed over a name that nobody holds.
        cancelled_on_loss: the elector has cancelled the work because the lease was lost.
        refused: the action turned out to be unfit after it was called.
        given_up: the caller's own cancellation.
    """

    # The defaults live in the class: most runs change few of them.
    lease: AnyLease | None = None
    holder: str | None = None
    elective = False
    begun = False
    released = False
    cancelled_on_loss = False
    refused: UsageError | None = None
    given_up: BaseException | None = None
    error: BaseException | None = None
    _lost: bool | None = None

    def __init__(self, name: str, listeners: Listeners | None = None) -> None:
        self.name = name
        self._report = RunReport(listeners, name) if listeners else None
        self._values: list[T] = []

    def granted(self, lease: AnyLease) -> None:
        if self.lease is None:
            self.lease = lease
            if self._report is not None:
                self._report.elected(lease)

    def skipped(self) -> None:
        """The name was not granted."""
        if self._report is not None:
            self._report.settled("on_skipped", reason="not_elected" if self.elective else "held")

    def unanswered(self, error: BaseException) -> None:
        """The acquisition ended in ``error``."""
        outage = isinstance(error, OUTAGE)
        if self._report is not None and (outage or not isinstance(error, Exception)):
            self._report.settled("on_unanswered", reason="unavailable" if outage else "given_up", error=error)

    def may_begin(self) -> bool:
        """Return True once, if the lease is granted and neither released nor lost yet: start the action then."""
        if self.lease is None or self.begun or self.released or self.lease.lost.is_set():
            return False
        self.begun = True
        return True

    def completed(self, value: T) -> None:
        self._values.append(value)

    def failed(self, error: BaseException) -> None:
        self.error = error

    def callback_raised(self, error: BaseException) -> None:
        """A latch's callback raised ``error``. The latch keeps leading, so the outcome does not change."""
        if self._report is not None and isinstance(error, Exception):
            self._report.raised(error)

    def gave_up(self, error: BaseException) -> None:
        """The caller was cancelled. Only the first cancellation counts."""
        if self.given_up is None:
            self.given_up = error

    @property
    def lost(self) -> bool:
        """True if the lease was lost when the work ended. The first look decides: later the lease may expire anyway."""
        if self._lost is None:
            self._lost = self.lease is not None and self.lease.lost.is_set()
        return self._lost

    def outcome(self) -> Outcome:
        """Return the outcome for the release. Ask after the work has ended and before the release, since this settles ``lost``."""
        outcome = self._outcome()
        if self.lease is not None and self.error is not None:
            note_end(self.error, self.lease)
        report, self._report = self._report, None
        if report is not None and self.lease is not None:
            error = self.refused or self.error
            if self.lost and isinstance(error, (LeaseLostError, asyncio.CancelledError)):
                # This is how the action learned of the loss. It is no error of the action.
                error = None
            report.ended(self.lease, outcome.name.lower(), error, lost=self.lost)
        return outcome

    def _outcome(self) -> Outcome:
        lost = self.lost
        if not self.begun:
            return Outcome.NOT_STARTED
        if lost:
            return Outcome.LOST
        if self.refused is not None:
            return Outcome.FAILED
        if self.error is None:
            return Outcome.COMPLETED if self._values else Outcome.CANCELLED
        return Outcome.FAILED if isinstance(self.error, Exception) else Outcome.CANCELLED

    def result(self) -> RunResult[T]:
        """Return how the run ended.

        Raises:
            UsageError: the action was refused.
            BaseException: the caller's cancellation, or an exception of the action that is no ``Exception`` (``KeyboardInterrupt``,
                ``CancelledError``, ``GeneratorExit``). These never become results.
        """
        if self.given_up is not None:
            # The action may have raised an error of its own when it was cancelled. Keep it as the cause.
            raise self.given_up from (self.error if isinstance(self.error, Exception) else None)
        if self.refused is not None:
            raise self.refused
        if self.lease is None:
            return Skipped("not_elected" if self.elective and self.holder is None else "held", self.holder)
        error = self.error
        if self.cancelled_on_loss and isinstance(error, asyncio.CancelledError):
            error = None
        if error is not None and not isinstance(error, Exception):
            raise error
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
        if self._values and self.error is None and self.given_up is None and self.refused is None and not self.lost:
            return self._values[0]
        result = self.result()
        if isinstance(result, ActionFailed):
            raise result.cause
        if isinstance(result, LeaseLost) and self.lease is not None:
            raise lost_error(self.lease) from result.cause
        return None


def lost_error(lease: AnyLease) -> LeaseLostError:
    """Return the error for work whose lease ended first."""
    lost = lease.lost
    return LeaseLostError(
        f"the lease on {lease.name!r} (token {lease.token}) was lost before its work ended: {lost.reason} ({lost.detail})",
        "another process may have led meanwhile; guard what the work writes with the token",
        reason=lost.reason,
    )


def not_granted(name: str) -> NotLeaderError:
    """Return the error for a ``with`` block that needs the name and did not get it."""
    return NotLeaderError(
        f"{name!r} was not granted within the wait time: others hold it, or wait for it",
        "wait longer, or use leading(name, optional=True), which yields None then",
    )
