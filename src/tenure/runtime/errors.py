"""The errors of leases, records and backends, and helpers that build the common ones.

The classes are defined in ``tenure.errors``. Stored runs name them by this module, so it must keep all of them.
"""

from __future__ import annotations

from typing import Final

from tenure.errors import AuthenticationError as AuthenticationError
from tenure.errors import CoordinationError as CoordinationError
from tenure.errors import FencedError as FencedError
from tenure.errors import Indeterminate as Indeterminate
from tenure.errors import LeaseLostError as LeaseLostError
from tenure.errors import LockTimeout as LockTimeout
from tenure.errors import LossReason as LossReason
from tenure.errors import NotLeaderError as NotLeaderError
from tenure.errors import ProtocolError as ProtocolError
from tenure.errors import Unavailable as Unavailable
from tenure.errors import UsageError as UsageError
from tenure.errors import VersionConflictError as VersionConflictError

# After a rollback, data that this release cannot read is the live data of a later one. So no hint advises deleting it.
OTHER_RELEASE_HINT: Final = "keep this data, and run the release of tenure that wrote it, or a later one"

# The errors after which a client does not know who holds a lease.
OUTAGE: Final = (Unavailable, Indeterminate)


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
