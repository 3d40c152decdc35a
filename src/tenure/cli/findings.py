"""The findings that ``tenure doctor`` reports for stores and Raft groups."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Final, Literal

CLOCK_SKEW_MAX_S: Final = 1.0

Severity = Literal["error", "warning", "notice"]


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem found by ``tenure doctor``. ``remedy`` is a command to run, or a description of the fix."""

    severity: Severity
    text: str
    remedy: str


def utc(seconds: float) -> str:
    """Format a Unix time for a finding."""
    return f"{datetime.fromtimestamp(seconds, timezone.utc):%Y-%m-%d %H:%M:%S} UTC"
