"""The findings that ``tenure doctor`` reports for stores and Raft groups."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

CLOCK_SKEW_MAX_S: Final = 1.0

Severity = Literal["error", "warning", "notice"]


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem found by ``tenure doctor``. ``remedy`` is a command to run, or a description of the fix."""

    severity: Severity
    text: str
    remedy: str
