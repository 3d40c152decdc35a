"""The exceptions that tenure raises, and the reasons why a lease can be lost."""

from tenure.runtime.errors import (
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
