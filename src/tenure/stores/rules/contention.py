"""Lets a distant caller change a document that a nearer one rewrites all the time.

With compare-and-swap alone, the distant caller always loses, because the document has changed again before its swap arrives. So a
caller that keeps losing asks for priority in a second document, which has no such traffic. The writers of a busy document read that
request once per tick, and pause at the start of each tick while it lasts. All of them count ticks by the same clock, so their pauses
overlap. Safety does not depend on any of this.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.stores.store import Seen

PRIORITY: Final = "p/"
TICK_S: Final = 0.25
# A document is busy after so many writes with less than GAP_S between them.
BUSY_STREAK: Final = 8
GAP_S: Final = 0.3
# A caller asks for priority when it has lost so many swaps in a row, and has been trying for this long.
LOSSES: Final = 3
PATIENCE_S: Final = 0.15
# The pause must cover a swap that was already in flight, the caller's next refused swap, and the swap that succeeds.
PAUSE_ROUND_TRIPS: Final = 3
PAUSE_MAX_S: Final = 1.0
_ABSENT: Final = Seen(None, None, None)


@dataclass(slots=True)
class Race:
    """One caller's attempts to change one document. Times are by its monotonic clock.

    Attributes:
        pause_max_s: how long this caller can still afford to pause for others.
        round_trip_s: how long its last refused swap took.
        asked_until: when its request for priority ends.
        request: the document of that request, as far as it is known.
        checked: it has read the requests of others.
    """

    pause_max_s: float = PAUSE_MAX_S
    losses: int = 0
    since: float = 0.0
    round_trip_s: float = 0.0
    asked_until: float = 0.0
    request: Seen = _ABSENT
    checked: bool = False

    def lost(self, sent: float, now: float) -> None:
        if not self.losses:
            self.since = sent
        self.losses += 1
        self.round_trip_s = now - sent

    def starving(self, now: float) -> bool:
        return self.losses >= LOSSES and now - self.since >= PATIENCE_S

    @property
    def needs_s(self) -> float:
        return min(PAUSE_MAX_S, PAUSE_ROUND_TRIPS * self.round_trip_s)
