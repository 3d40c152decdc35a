"""What ``doctor`` reports, on a store and on a Raft group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

CLOCKS_APART_MAX_S: Final = 1.0

Severity = Literal["error", "warning", "notice"]


@dataclass(frozen=True, slots=True)
class Finding:
    """``remedy``: a command where there is one, otherwise what to change."""

    severity: Severity
    text: str
    remedy: str
