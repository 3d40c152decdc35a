"""Parses the times that operators type on the command line and in the dashboard."""

from __future__ import annotations

import contextlib
import re
from datetime import datetime
from typing import Final

from tenure.runtime.errors import UsageError

# ``fromisoformat`` alone reads 14.30 as a moment after 14:00, and accepts different forms in each version of Python.
_TIME: Final = re.compile(
    r"""(\d{4}) -? (\d\d) -? (\d\d) [T ]
    (\d\d) :? (\d\d) (?: :? (\d\d) (?: [.,] (\d+) )? )?
    (?P<zone> \ ? (?: Z | UTC | ([+-]\d\d) (?: :? ([0-5]\d) )? ) )?""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_EXAMPLES: Final = "for example, 2026-01-01T02:00:00Z or 2026-01-01T03:00:00+01:00"


def aware_time(text: str, what: str) -> datetime:
    """Parse an ISO 8601 time with a time zone. Raises UsageError, which calls the value ``what``."""
    if found := _TIME.fullmatch(text.strip()):
        year, month, day, hour, minute, second, fraction, zone, zone_hours, zone_minutes = found.groups("")
        if not zone:
            raise UsageError(f"{what} must include a time zone, got {text!r}", _EXAMPLES)
        time = f"{hour}:{minute}:{second or '00'}.{fraction:0<6.6}"
        with contextlib.suppress(ValueError):
            return datetime.fromisoformat(f"{year}-{month}-{day}T{time}{zone_hours or '+00'}:{zone_minutes or '00'}")
    raise UsageError(f"{what} must be a time in ISO 8601 format, got {text!r}", _EXAMPLES)
