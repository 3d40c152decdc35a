"""Tells how long a follower has lacked committed entries without storing any. Only reports depend on this.

Responses prove nothing, because a node with a hanging disk responds, and so does one with a full disk after each of its
restarts. Lag proves nothing either, because a slow follower still gets there.
"""

from __future__ import annotations

from typing import NamedTuple


class Sample(NamedTuple):
    """What the leader knows about a follower at the time ``at``.

    Attributes:
        heard_at: when it last responded.
        stored: the last index that it has acknowledged, on any connection.
        lacks_entries: whether the commit index is higher than that.
        snapshot_bytes: how much of a snapshot it has received, or 0 if it is not being sent one.
    """

    at: float
    heard_at: float
    stored: int
    lacks_entries: bool
    snapshot_bytes: int = 0


class Stall:
    """Compares the samples of one follower during one term."""

    def __init__(self) -> None:
        self._last: Sample | None = None
        self._stalled_s: float | None = None

    def measure(self, sample: Sample) -> float:
        """Return how long the follower has been stalled, or 0."""
        last, self._last = self._last, sample
        if last is None or not sample.lacks_entries or sample.stored > last.stored:
            self._stalled_s = None
        elif self._stalled_s is None:
            self._stalled_s = sample.at - sample.heard_at
        elif sample.snapshot_bytes in (0, last.snapshot_bytes):
            # Receiving a snapshot only stops the count, because a node with a full disk may begin one again and again.
            self._stalled_s += sample.at - last.at
        return self._stalled_s or 0.0
