"""The exceptions with which a job's function says how its run should continue."""

from __future__ import annotations

import contextlib
import math
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime
from typing import Final

RETRY_AFTER_MAX_S: Final = 7 * 24 * 3600.0


class NotDone(Exception):
    """Raise this in a step's ``do`` if the call certainly had no effect, as after a refused connection. The run is retried.

    Args:
        retry_after: do not retry before this long has passed, up to a week. In a loop, all items wait. Pass seconds, a ``timedelta`` or
            the value of an HTTP ``Retry-After`` header. Anything else is ignored, because an error here would hide that the call had no
            effect.
    """

    retry_after: float | None = None

    def __init__(self, *args: object, retry_after: float | timedelta | str | None = None) -> None:
        self.retry_after = _seconds(retry_after)
        if not args and retry_after is not None:
            args = (f"retry_after={retry_after!r}" + (" is invalid" if self.retry_after is None else ""),)
        super().__init__(*args)


class NonRetryableError(Exception):
    """Raise this to fail the run immediately, or in a loop only the item. An operator can still retry it."""


def _seconds(value: float | timedelta | str | None) -> float | None:
    if isinstance(value, str):
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            value = parsedate_to_datetime(value) - datetime.now(timezone.utc)
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if value is not None:
            seconds = value.total_seconds() if isinstance(value, timedelta) else float(value)
            return None if math.isnan(seconds) else min(max(seconds, 0.0), RETRY_AFTER_MAX_S)
    return None
