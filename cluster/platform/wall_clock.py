"""Converts between wall-clock time and fencing tokens.

A Raft group derives its first token from the wall clock, so that tokens keep increasing even if the group is recreated.
A group can therefore be formed only if the clock is within a supported range.
"""

from __future__ import annotations

from tenure.cluster.protocol.limits import TOKENS_PER_SECOND_BITS, WALL_MAX_MS


def is_plausible(wall_ms: int) -> bool:
    """Return whether a first token can be derived from this time, in milliseconds since the Unix epoch."""
    return 0 <= wall_ms <= WALL_MAX_MS


def formed_at_ms(token: int) -> int:
    """Estimate when the group that issued ``token`` was formed or restored, in milliseconds since the Unix epoch.

    The result uses the group's own clock and has a resolution of one second. It is one second too late for every two
    million tokens and versions that the group has issued.
    """
    return (token >> TOKENS_PER_SECOND_BITS) * 1000


def rejection_reason(wall_s: float) -> str:
    """Return the reason why no group can be formed at this wall-clock time, or an empty string if one can."""
    if is_plausible(int(wall_s * 1000)):
        return ""
    return (
        f"cannot form a Raft group: the wall clock reads {wall_s:.0f} s since 1970, but fencing tokens require a time "
        f"from 0 to {WALL_MAX_MS // 1000} s. Correct this machine's clock, then restart the node"
    )
