"""Exceptions that a job's function can raise to control whether and when its run is retried."""

from __future__ import annotations

import contextlib
import math
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime
from typing import Final

RETRY_AFTER_MAX_S: Final = 7 * 24 * 3600.0


class NotDone(Exception):
    """Raise this from a step's ``do`` when the call definitely had no effect, so that it is safe to retry.

    A refused connection is a typical example. Outside a step, raise it to retry the run after ``retry_after``.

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


class NonRetryableError(Exception):
    """Raise this to fail the run without further attempts. An operator can still retry it manually."""


class Cancel(Exception):
    """Raise this to end a run without success and without an alarm, as for a declined card.

    The message is kept as ``RunState.error``. Raised inside a step, it also says that the call had no effect.
    A cancelled run is final. To try again, submit a run with another id.

    The idea comes from River's ``JobCancel`` and Oban's ``{:cancel, reason}``.
    """


def _seconds(value: float | timedelta | str | None) -> float | None:
    if isinstance(value, str):
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            value = parsedate_to_datetime(value) - datetime.now(timezone.utc)
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if value is not None:
            seconds = value.total_seconds() if isinstance(value, timedelta) else float(value)
            return None if math.isnan(seconds) else min(max(seconds, 0.0), RETRY_AFTER_MAX_S)
    return None
