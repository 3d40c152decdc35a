"""The circuit breaker, which keeps an outage of a service from putting a whole backlog in doubt.

It only counts the calls that are not safe to repeat, because any other call is simply retried. Nor does it count
a step that fails again after its lookup, because the retries of a few bad entries would then use up every probe.
"""

from __future__ import annotations

from typing import Final, Literal

from tenure.runtime import logs

logger = logs.Logger(__name__)

CallOutcome = Literal["answered", "unknown"]
"""A call is ``"answered"`` if it returned or raised ``Cancel``, either of which shows that the service works."""

OPENS_AFTER: Final = 10
PAUSE_MIN_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0


class CircuitBreaker:
    """Slows one job down in one process after ``OPENS_AFTER`` calls in a row with an unknown outcome.

    While it is open, the worker starts one run at a time, and pauses after each further unknown outcome. A pause is as
    long as the breaker has been open, so that a few bad entries in a list delay the others by only a few seconds.
    Times are monotonic.
    """

    def __init__(self) -> None:
        self._unknown_calls = 0
        self._opened_at = 0.0
        self._paused_until = 0.0

    @property
    def is_open(self) -> bool:
        return self._unknown_calls >= OPENS_AFTER

    def pause_s(self, now: float) -> float:
        """Return the seconds until the next run may start."""
        return max(0.0, self._paused_until - now) if self.is_open else 0.0

    def record(self, job: str, outcome: CallOutcome, now: float) -> None:
        if outcome == "answered":
            if self.is_open:
                logger.info("job.circuit_closed name=%s after_s=%.0f", job, now - self._opened_at)
            self._unknown_calls = 0
            return
        self._unknown_calls += 1
        if self._unknown_calls == OPENS_AFTER:
            self._opened_at = now
            hint = "this worker starts one run at a time until a call succeeds"
            logger.warning("job.circuit_opened name=%s unknown_calls=%d hint=%s", job, OPENS_AFTER, hint)
        self._paused_until = now + min(max(now - self._opened_at, PAUSE_MIN_S), PAUSE_MAX_S)
