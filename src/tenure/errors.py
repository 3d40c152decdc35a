"""Every error that tenure raises, and the reasons for which a lease is lost."""

from tenure.core.errors import (
    AuthenticationError,
    CoordinationError,
    FencedError,
    Indeterminate,
    LeaseLostError,
    LossReason,
    NotLeaderError,
    ProtocolError,
    Unavailable,
    UsageError,
    VersionConflictError,
)

__all__ = [
    "AuthenticationError",
    "CoordinationError",
    "FencedError",
    "Indeterminate",
    "LeaseLostError",
    "LossReason",
    "NotLeaderError",
    "ProtocolError",
    "Unavailable",
    "UsageError",
    "VersionConflictError",
]
