"""The exceptions that tenure raises, and helpers that build the common ones."""

from __future__ import annotations

from enum import Enum
from typing import Final, Literal

Applied = Literal["no", "unknown"]

# After a rollback, data that this release cannot read is the live data of a later one. So no hint advises deleting it.
OTHER_RELEASE_HINT: Final = "keep this data, and run the release of tenure that wrote it, or a later one"


class LossReason(str, Enum):
    """The reason why a lease ended.

    Members compare equal to their string values: ``LossReason.REVOKED == "revoked"``.

    Attributes:
        EXPIRED: the lease expired because it was not renewed.
        UNREACHABLE: the lease expired because renewals could not reach the backend.
        PAUSED: the lease expired while this process was paused, for example by a suspended machine, a debugger, or code
            that held the GIL.
        SESSION_ENDED: the session that renews the lease expired on the backend before the next renewal arrived.
        NOT_HELD: the backend no longer has this lease.
        REVOKED: an operator revoked the lease.
        CLOSING: this process is closing the coordinator.
        CLUSTER_CHANGED: the Raft nodes now belong to a different cluster, for example after a restore.
        PROCESS_FORKED: this process is a forked child, and the lease belongs to its parent.
        RELEASED: you released the lease. This reason only appears on ``LeaseLostError``.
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

    def __str__(self) -> str:
        return str(self.value)


def with_hint(detail: str, hint: str) -> str:
    """Join an error's detail and hint, adding a semicolon unless the detail already ends with punctuation."""
    if not hint:
        return detail
    return f"{detail} {hint}" if detail.endswith((".", "?", "!")) else f"{detail}; {hint}"


class CoordinationError(Exception):
    """Base class of all exceptions that tenure raises.

    Attributes:
        detail: a description of what went wrong.
        hint: advice on how to fix it.
        applied: ``"no"`` if the operation definitely had no effect, or ``"unknown"`` if it may have taken effect.
        retryable: whether retrying the same call later may succeed.
    """

    applied: Applied = "no"
    retryable: bool = False
    # True if the backend itself returned this error, which shows that the backend is reachable.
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
    """The API was used incorrectly, for example with an invalid name, duration or address. Nothing was changed."""


class LeaseLostError(CoordinationError):
    """The lease has ended, and another process may have acquired it since.

    Attributes:
        reason: why the lease ended, or None if that is unknown.
    """

    def __init__(self, detail: str, hint: str = "", *, reason: LossReason | None = None) -> None:
        super().__init__(detail, hint)
        self.reason = reason


class NotLeaderError(CoordinationError):
    """The calling code requires a lease that it does not hold."""


class LockTimeout(NotLeaderError, TimeoutError):
    """A ``Lock`` or ``Limit`` did not become free within its ``wait_time``. The block did not run."""

    retryable = True


class FencedError(CoordinationError):
    """A write was rejected because it did not carry the fencing token of the current lease holder."""

    # True if the record is bound to a different lease name than the one that the writer holds.
    _bound_to_other_name = False


class VersionConflictError(CoordinationError):
    """A write was rejected because the record did not have the expected version. Read it again before you retry."""


class Unavailable(CoordinationError):
    """The backend was unreachable or could not serve the request in time. The operation definitely had no effect."""

    retryable = True


class Indeterminate(CoordinationError):
    """The operation may or may not have taken effect, because no response arrived before the timeout."""

    applied: Applied = "unknown"
    retryable = True


# The errors after which a client does not know who holds a lease.
OUTAGE: Final = (Unavailable, Indeterminate)


class ProtocolError(CoordinationError):
    """The server or peer does not speak tenure's protocol, or uses an incompatible version of it."""


class AuthenticationError(CoordinationError):
    """Authentication failed: the credentials were rejected, or the peer's identity could not be verified."""


def closed_error(about: str) -> UsageError:
    """Return the error for calling the method named ``about`` on a closed coordinator."""
    return UsageError(f"{about}: this coordinator is closed", "open a new coordinator")


def closing_error(about: str, *, applied_unknown: bool = False) -> CoordinationError:
    """Return the error for a call that was in flight when its coordinator was closed."""
    if applied_unknown:
        return Indeterminate(
            f"{about}: the coordinator was closed before a response arrived",
            "if a lease was granted, it will expire on its own",
            retryable=False,
        )
    return Unavailable(f"{about}: the coordinator is being closed", "the operation was not applied", retryable=False)


_LOSS_DESCRIPTIONS = {
    LossReason.EXPIRED: "it expired because it was not renewed",
    LossReason.UNREACHABLE: "it expired because renewals could not reach the backend",
    LossReason.PAUSED: "it expired while this process was paused",
    LossReason.SESSION_ENDED: "its session expired before a renewal arrived",
    LossReason.NOT_HELD: "the backend no longer has this lease",
    LossReason.REVOKED: "an operator revoked it",
    LossReason.CLOSING: "the coordinator is being closed",
    LossReason.CLUSTER_CHANGED: "the Raft nodes now belong to a different cluster",
    LossReason.PROCESS_FORKED: "it belongs to the parent of this forked process",
    LossReason.RELEASED: "it was released",
}


def lost_error(name: str, token: int, reason: LossReason, diagnostics: str) -> LeaseLostError:
    """Return the error for using a lease that has ended. ``diagnostics`` comes from ``LostEvent.detail``."""
    return LeaseLostError(
        f"the lease on {name!r} (token {token}) has ended: "
        f"{_LOSS_DESCRIPTIONS[reason]}{diagnostics and f' ({diagnostics})'}",
        "stop the work that it protects, because another process may hold the lease now",
        reason=reason,
    )


def fenced_error(
    about: str, bound: str, name: str, token: int, expected: int | None = None
) -> FencedError | VersionConflictError:
    """Return the error for a record write that failed the fencing token check.

    Args:
        about: the operation and the record's key, used as the prefix of the message.
        bound: the lease name that the record is bound to, or an empty string.
        name, token: the writer's lease. They are empty and 0 for a write without a lease.
        expected: the version that the writer expected. If it is 0, the writer lost a race to create the record, which
            is reported as a version conflict.
    """
    if bound and bound != name:
        if expected == 0:
            return VersionConflictError(
                f"{about}: expected the record not to exist, but a holder of {bound!r} has already created it",
                "read the existing record",
            )
        writer = f"the write used a lease on {name!r}" if name else "the write was made without a lease"
        error = FencedError(
            f"{about}: the record is bound to the lease name {bound!r}, but {writer}", f"pass a lease on {bound!r}"
        )
        error._bound_to_other_name = True
        return error
    return FencedError(
        f"{about}: fencing token {token} is no longer valid for {name!r}",
        "stop this work, because its lease has ended and another process may hold it now",
    )


def version_error(about: str, expected: int, found: int) -> VersionConflictError:
    wanted = f"expected version {expected}" if expected else "expected the record not to exist"
    actual = f"it has version {found}" if found else "the record does not exist"
    return VersionConflictError(f"{about}: {wanted}, but {actual}", "read the record again before you retry")
