"""How a run ended, as values for ``match``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Generic, TypeAlias, TypeVar

from tenure.core.errors import CoordinationError, LossReason

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Elected(Generic[T]):
    """The action ran to its end while the name was held. ``value`` may be None, which is not the same as ``Skipped``.

    Attributes:
        value: the action's value.
        node_id: the node id that held the name.
        token: the fencing token of this run.
    """

    value: T
    node_id: str
    token: int


@dataclass(frozen=True, slots=True)
class Skipped:
    """The action did not run.

    Attributes:
        reason: ``"held"``: others held the name, or waited for it, during the whole wait time. ``"not_elected"``: a strategic
            elector was not elected, or its turn did not come. ``"unavailable"``: nobody answered, and ``failure_mode="skip"`` of a
            decorator skipped the run.
        holder: the node id of who held the name at the end, for people; None if it is not known.
        applied: always False, for the outcomes of a ``MigrationGate``.
    """

    reason: str
    holder: str | None = None
    applied: ClassVar[bool] = False


@dataclass(frozen=True, slots=True)
class ActionFailed:
    """The action raised an exception while the name was held.

    Attributes:
        cause: the action's own exception.
        token: the fencing token of this run.
    """

    cause: Exception
    token: int


@dataclass(frozen=True, slots=True)
class LeaseLost(Generic[T]):
    """The lease ended before the action did, and another process may have led meanwhile.

    Attributes:
        value: the action's value, if it ended normally anyway; else None.
        cause: the action's own exception, if there is one. The cancellation after the loss is none.
        token: the fencing token of this run, which is refused now.
        reason: why the lease was lost.
        detail: what was known then: the last renewal, and the state of the connection.
    """

    value: T | None
    cause: BaseException | None
    token: int
    reason: LossReason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Unled(Generic[T]):
    """The action ran without a lease, in an outage, because ``failure_mode="run_anyway"`` of a decorator let it. Others may have
    run it, too.

    Attributes:
        value: the action's value, if it ended normally; else None.
        cause: the action's exception, if it raised one; else None.
        outage: the error of the acquisition.
    """

    value: T | None
    cause: Exception | None
    outage: CoordinationError


RunResult: TypeAlias = Elected[T] | Skipped | ActionFailed | LeaseLost[T]
