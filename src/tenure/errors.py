"""Every public exception, and the reasons why a lease can be lost.

They are defined here, in the lowest layer, so that a traceback shows a name that you can import.
"""

from __future__ import annotations

import contextlib
import math
from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import Final, Literal

__all__ = [
    "AuthenticationError",
    "Cancel",
    "CoordinationError",
    "FencedError",
    "Indeterminate",
    "LeaseLostError",
    "LockTimeout",
    "LossReason",
    "NonRetryableError",
    "NotDone",
    "NotLeaderError",
    "ProtocolError",
    "RunNotFound",
    "Unavailable",
    "UsageError",
    "VersionConflictError",
]

Applied = Literal["no", "unknown"]

_RETRY_AFTER_MAX_S: Final = 7 * 24 * 3600.0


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


class RunNotFound(UsageError):
    """The job has no run with this id. It was never submitted, or its retention has passed."""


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


class ProtocolError(CoordinationError):
    """The server or peer does not speak tenure's protocol, or uses an incompatible version of it."""


class AuthenticationError(CoordinationError):
    """Authentication failed: the credentials were rejected, or the peer's identity could not be verified."""


class NotDone(Exception):
    """Raise this from a step's ``do`` when the call definitely had no effect, so that it is safe to retry.

    A refused connection is a typical example. Outside a step, raise it to retry the run after ``retry_after``.
    In a supervisor's function, raise it with ``retry_after`` to delay the key's next call without failing.

    Args:
        retry_after: the minimum delay before the retry, up to one week. Pass seconds, a ``timedelta`` or the value of
            an HTTP ``Retry-After`` header. Invalid values are ignored, because raising a different error here would put
            the step in doubt.
    """

    retry_after: float | None = None

    def __init__(self, *args: object, retry_after: float | timedelta | str | None = None) -> None:
        self.retry_after = _seconds(retry_after)
        if not args and retry_after is not None:
            args = (f"retry_after={retry_after!r}" + (" is invalid" if self.retry_after is None else ""),)
        super().__init__(*args)

    def _delay_s(self) -> float | None:
        # A subclass may have set the attribute to a ``timedelta`` or a header.
        return _seconds(self.retry_after)


class NonRetryableError(Exception):
    """Raise this to fail the run without further attempts. An operator can still retry it manually."""


class Cancel(Exception):
    """Raise this to end a run without success and without an alarm, as for a declined card.

    The message is kept as ``RunState.error``. Raised inside a step, it also says that the call had no effect.
    A cancelled run is final. To try again, submit a run with another id.

    In a supervisor's function, it ends one call, which counts as a success.

    The idea comes from River's ``JobCancel`` and Oban's ``{:cancel, reason}``.
    """


def _seconds(value: float | timedelta | str | None) -> float | None:
    if isinstance(value, str):
        # This import is too slow for every program that uses tenure. Jobs and supervisors do it before they run.
        from email.utils import parsedate_to_datetime

        with contextlib.suppress(TypeError, ValueError, OverflowError):
            value = parsedate_to_datetime(value) - datetime.now(timezone.utc)
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if value is not None:
            seconds = value.total_seconds() if isinstance(value, timedelta) else float(value)
            return None if math.isnan(seconds) else min(max(seconds, 0.0), _RETRY_AFTER_MAX_S)
    return None
