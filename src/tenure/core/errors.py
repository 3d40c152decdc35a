"""The errors that callers see."""

from __future__ import annotations

from enum import Enum
from typing import Literal

Applied = Literal["no", "unknown"]


class LossReason(str, Enum):
    """Why a lease ended. Each member equals its text: ``LossReason.REVOKED == "revoked"``.

    Attributes:
        EXPIRED: its time passed, and nothing was renewing it.
        UNREACHABLE: its time passed, because no renewal reached the raft leader.
        PAUSED: its time passed while this process stood still: a suspended machine, a debugger, or code that blocked Python.
        SESSION_ENDED: the raft group had ended its session before a renewal arrived.
        NOT_HELD: the raft group does not know it any more.
        REVOKED: an operator revoked it.
        CLOSING: this process closes the coordinator.
        CLUSTER_CHANGED: the nodes serve another cluster now, for example after a restore.
        PROCESS_FORKED: it belongs to the parent of this process.
        RELEASED: you released it. Only ``LeaseLostError`` of a released lease has this reason.
        EXPORTED: it was exported, and another process may have resumed it. Only ``LeaseLostError`` has this reason.
    """

    EXPIRED = "expired"
    UNREACHABLE = "unreachable"
    PAUSED = "paused"
    SESSION_ENDED = "session_ended"
    NOT_HELD = "not_held"
    REVOKED = "revoked"
    CLOSING = "closing"
    CLUSTER_CHANGED = "cluster_changed"
    PROCESS_FORKED = "process_forked"
    RELEASED = "released"
    EXPORTED = "exported"

    def __str__(self) -> str:
        return str(self.value)


def with_hint(detail: str, hint: str) -> str:
    """Join both into one message. A driver's message may already end with a punctuation mark."""
    if not hint:
        return detail
    return f"{detail} {hint}" if detail.endswith((".", "?", "!")) else f"{detail}. {hint}"


class CoordinationError(Exception):
    """Base of every error of this library.

    Attributes:
        detail: what happened, and to which name.
        hint: what to do next.
        applied: ``"no"`` if the operation certainly had no effect, ``"unknown"`` if it may have had one.
        retryable: whether the same call may succeed later, unchanged.
    """

    applied: Applied = "no"
    retryable: bool = False
    # True if the raft group or the store replied: then it is no outage, whatever the type.
    answered: bool = False

    def __init__(
        self, detail: str, hint: str = "", *, applied: Applied | None = None, retryable: bool | None = None
    ) -> None:
        self.detail = detail
        self.hint = hint
        if applied is not None:
            self.applied = applied
        if retryable is not None:
            self.retryable = retryable
        super().__init__(with_hint(detail, hint))

    def __reduce__(self) -> tuple[object, ...]:
        return (type(self), (self.detail, self.hint), self.__dict__)


class UsageError(CoordinationError, ValueError):
    """The call itself is wrong: a bad name, duration, address or combination. Nothing was sent."""


class LeaseLostError(CoordinationError):
    """The lease is over, and another process may hold the name.

    Attributes:
        reason: why it is over; None if nobody knows.
    """

    def __init__(self, detail: str, hint: str = "", *, reason: LossReason | None = None) -> None:
        super().__init__(detail, hint)
        self.reason = reason


class NotLeaderError(CoordinationError):
    """The caller does not hold the name."""


class FencedError(CoordinationError):
    """A write with a token that is not the name's live one was refused."""

    # The record is bound to another name than the writer's.
    _foreign = False


class VersionConflictError(CoordinationError):
    """A write expected another version of the record and was refused. Read the record, and decide again."""


class Unavailable(CoordinationError):
    """The operation certainly had no effect: no raft leader with a majority was reached in time."""

    retryable = True


class Indeterminate(CoordinationError):
    """The operation may have had an effect: the reply was lost, and repeated requests did not clarify it in time."""

    applied: Applied = "unknown"
    retryable = True


class ProtocolError(CoordinationError):
    """The other side does not speak this protocol, or speaks another version of it."""


class AuthenticationError(CoordinationError):
    """The other side does not know the shared secret, or is not who it claims to be."""


def closed_error(about: str) -> UsageError:
    """Return the error for a call to a closed coordinator. ``about``: the verb."""
    return UsageError(f"{about}: this coordinator is closed", "open another one")


def closing_error(about: str, *, applied_unknown: bool = False) -> CoordinationError:
    """Return the error for a call that was under way when its coordinator closed."""
    if applied_unknown:
        return Indeterminate(
            f"{about}: the coordinator was closed before an answer came",
            "the lease, if any, runs out by itself",
            retryable=False,
        )
    return Unavailable(f"{about}: the coordinator is being closed", "it did not happen", retryable=False)


_LOST = {
    LossReason.EXPIRED: "its time passed, and nothing was renewing it",
    LossReason.UNREACHABLE: "its time passed, and no renewal reached the raft leader or the store",
    LossReason.PAUSED: "its time passed while this process stood still",
    LossReason.SESSION_ENDED: "its session ended before a renewal arrived",
    LossReason.NOT_HELD: "the raft group or the store does not know it any more",
    LossReason.REVOKED: "an operator revoked it",
    LossReason.CLOSING: "the coordinator is being closed",
    LossReason.CLUSTER_CHANGED: "the nodes serve another cluster now",
    LossReason.PROCESS_FORKED: "this process was forked from its holder",
    LossReason.RELEASED: "it was released",
    LossReason.EXPORTED: "it was handed over, and another may have resumed it",
}


def lost_error(name: str, token: int, reason: LossReason, known: str) -> LeaseLostError:
    """Return the error for a lease that is over. ``known``: see ``LostEvent.detail``."""
    return LeaseLostError(
        f"the lease on {name!r} (token {token}) is over: {_LOST[reason]}{known and f' ({known})'}",
        "stop the work that it protects; another may hold the name",
        reason=reason,
    )


def fenced_error(
    about: str, bound: str, name: str, token: int, expected: int | None = None
) -> FencedError | VersionConflictError:
    """The error for a write that a fence refused.

    Args:
        about: the verb and the key.
        bound: the name that the record is bound to, or empty.
        name, token: of the writer's lease, or empty and 0.
        expected: the version that the writer expected. With 0 it only wanted to be first, and another writer was.
    """
    if bound and bound != name:
        if expected == 0:
            return VersionConflictError(
                f"{about}: it was expected not to exist, and a holder of {bound!r} has written it", "read it"
            )
        writer = f"the write was made under {name!r}" if name else "the write was made under no lease"
        error = FencedError(
            f"{about}: the record is bound to {bound!r}, and {writer}", f"write it under a lease on {bound!r}"
        )
        error._foreign = True
        return error
    return FencedError(
        f"{about}: token {token} is not a live one of {name!r}",
        "stop this work: its lease is over, and another may hold the name",
    )


def version_error(about: str, expected: int, found: int) -> VersionConflictError:
    wanted = f"version {expected} was expected" if expected else "it was expected not to exist"
    is_now = f"it has version {found}" if found else "it does not exist"
    return VersionConflictError(f"{about}: {wanted}, and {is_now}", "read it, and decide again")
