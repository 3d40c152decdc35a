"""Keeps a high-latency client from starving when a nearby client constantly rewrites the same document.

With compare-and-swap alone, the distant client always loses, because the document changes again before its write
arrives. A client that keeps losing therefore writes a priority request to a second, uncontended document. The writers
of a busy document read that request once per tick, and pause at the start of each tick while it is active. All
processes derive the ticks from the same clock, so their pauses overlap. This affects only fairness, not safety.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.stores.store import Seen

PRIORITY: Final = "p/"
TICK_S: Final = 0.25
# A document counts as busy after this many consecutive writes that are less than ``GAP_S`` apart.
BUSY_STREAK: Final = 8
GAP_S: Final = 0.3
# A client requests priority once this many swaps in a row have failed and it has been trying for ``PRIORITY_AFTER_S``.
FAILED_SWAPS_MIN: Final = 3
PRIORITY_AFTER_S: Final = 0.15
# The pause must last for three round trips: one for a write that is already in flight, one for the slow client's next
# swap, which is rejected, and one for its successful retry.
PAUSE_ROUND_TRIPS: Final = 3
PAUSE_MAX_S: Final = 1.0
_ABSENT: Final = Seen(None, None, None)


@dataclass(slots=True)
class Race:
    """Tracks one client's attempts to update a contended document. Times come from the monotonic clock.

    Attributes:
        pause_max_s: the maximum number of seconds that this client may still pause to let other clients write.
        round_trip_s: how long this client's last rejected conditional write took.
        priority_until: when this client's priority request expires.
        request: the last known state of the document that holds priority requests.
        checked: whether this client has already checked for priority requests from other clients.
    """

    pause_max_s: float = PAUSE_MAX_S
    losses: int = 0
    since: float = 0.0
    round_trip_s: float = 0.0
    priority_until: float = 0.0
    request: Seen = _ABSENT
    checked: bool = False

    def lost(self, sent: float, now: float) -> None:
        if not self.losses:
            self.since = sent
        self.losses += 1
        self.round_trip_s = now - sent

    def starving(self, now: float) -> bool:
        return self.losses >= FAILED_SWAPS_MIN and now - self.since >= PRIORITY_AFTER_S

    @property
    def pause_needed_s(self) -> float:
        return min(PAUSE_MAX_S, PAUSE_ROUND_TRIPS * self.round_trip_s)
