"""The result types of ``run_if_leader_result``, designed for use in ``match`` statements."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Generic, TypeAlias, TypeVar

from tenure.runtime.errors import CoordinationError, LossReason

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Elected(Generic[T]):
    """The action completed while the lease was held.

    Attributes:
        value: the action's return value, which may be None.
        node_id: the holder's node id.
        token: the fencing token of this run.
    """

    value: T
    node_id: str
    token: int


@dataclass(frozen=True, slots=True)
class Skipped:
    """The action did not run.

    Attributes:
        reason: ``"held"`` if other processes held the lease or were ahead in the queue for the whole wait time,
            ``"not_elected"`` if a strategic elector did not get its turn, or ``"unavailable"`` if
            ``failure_mode="skip"`` skipped the run during an outage.
        holder: the node id of the holder when the wait ended, or None if unknown. For display only.
        applied: always False. It exists because ``Skipped`` is also an outcome of ``MigrationGate.run``.
    """

    reason: str
    holder: str | None = None
    applied: ClassVar[bool] = False


@dataclass(frozen=True, slots=True)
class ActionFailed:
    """The action raised an exception while the lease was held.

    Attributes:
        cause: the action's exception.
        token: the fencing token of this run.
    """

    cause: Exception
    token: int


@dataclass(frozen=True, slots=True)
class LeaseLost(Generic[T]):
    """The lease was lost before the action finished, so another process may have been leader at the same time.

    Attributes:
        value: the action's return value if it still completed, otherwise None.
        cause: the action's exception, if any. The cancellation that the elector sent after the loss does not count.
        token: the fencing token of this run, which is now stale.
        reason: why the lease was lost.
        detail: the time since the last renewal, and any connection error.
    """

    value: T | None
    cause: BaseException | None
    token: int
    reason: LossReason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class RanWithoutLease(Generic[T]):
    """The action ran without a lease during an outage, because of ``failure_mode="run_anyway"``.

    Other processes may have run it too.

    Attributes:
        value: the action's return value, or None if it raised.
        cause: the action's exception, or None if it completed.
        outage: the error that prevented acquiring the lease.
    """

    value: T | None
    cause: Exception | None
    outage: CoordinationError


RunResult: TypeAlias = Elected[T] | Skipped | ActionFailed | LeaseLost[T]
