"""Pauses the items of a job after failures in a row, because the external service is probably down."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.jobs.model.codec import Stored

# The pauses get further apart, because the cause may just be a series of bad items followed by good ones.
PAUSE_AFTER_FAILURES: Final = (10, 20, 40, 80, 160)
PAUSE_EVERY_FAILURES: Final = 100
PAUSE_MAX_S: Final = 60.0


@dataclass
class Brake(Stored):
    """Each loop has one, and the job's retries share another.

    Attributes:
        until: no item may start before this Unix time.
        failures, pauses: the attempts in a row that have raised or timed out, and the pauses that they have caused.
    """

    until: float = 0.0
    failures: int = 0
    pauses: int = 0

    def succeeded(self) -> None:
        self.failures = self.pauses = 0

    def failed(self, now: float, *, leaves_doubt: bool) -> bool:
        """Count a failure, and return whether a pause begins. Once there are many, each doubt causes one."""
        self.failures += 1
        beyond = self.failures - PAUSE_AFTER_FAILURES[-1]
        is_due = self.failures in PAUSE_AFTER_FAILURES or (beyond > 0 and beyond % PAUSE_EVERY_FAILURES == 0)
        begins = now >= self.until and (is_due or (leaves_doubt and self.failures >= PAUSE_AFTER_FAILURES[0]))
        self.pauses += begins
        return begins

    def allowed(self, wanted: int, busy: int) -> int:
        """Return how many items may start. After a pause, they run one at a time until one succeeds."""
        return min(wanted, 1 - busy) if self.pauses else wanted
