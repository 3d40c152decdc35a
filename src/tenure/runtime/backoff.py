"""Exponential backoff. Callers add their own jitter."""

from __future__ import annotations

from typing import Final

# This many doublings take any useful pause to its maximum. A count of failures can grow until the power overflows.
_DOUBLINGS_MAX: Final = 64


def doubled(pause_s: float, *, times: int = 1, min_s: float = 0.0, max_s: float) -> float:
    """Return ``pause_s`` doubled ``times`` times, within the limits. If the limits conflict, ``min_s`` wins."""
    return max(min_s, min(pause_s * 2.0 ** min(times, _DOUBLINGS_MAX), max_s))
