"""Keeps jobs from filling a backend with limited capacity, because even finishing a run needs some free space."""

from __future__ import annotations

from typing import Final

from tenure.core.errors import Unavailable
from tenure.core.limits import FULL_THRESHOLD
from tenure.core.runtime import logs
from tenure.jobs.states import RetryPolicy
from tenure.jobs.storage import JobStorage

log = logs.Logger(__name__)

# Above this usage, workers also slow down jobs whose attempts fail.
BACKPRESSURE_THRESHOLD: Final = 0.8
# Above this usage, only a successful retry resets the backoff, because first attempts also succeed in a partial outage.
CRITICAL_THRESHOLD: Final = 0.9
BACKPRESSURE_BACKOFF: Final = RetryPolicy(max_attempts=0, first=1.0, longest=300.0)
# Below ``FULL_THRESHOLD``, the usage is read again after this time, or after writing this much.
CHECK_S: Final = 5.0
CHECK_BYTES: Final = 256 * 1024
# An estimate of what a failed attempt adds to its run: an error, a traceback and the results of its steps.
FAILURE_BYTES: Final = 8 * 1024


async def usage(storage: JobStorage, written: int = 0) -> float:
    """Return the fraction of the capacity in use, or 0 if it is unlimited. ``written`` is the caller's new bytes."""
    if not storage.backend.limits_records:
        return 0.0
    shared, now = storage.shared, storage.monotonic()
    shared.written_since_check += written
    stale = now - shared.capacity_checked_at >= CHECK_S or shared.written_since_check >= CHECK_BYTES
    if stale or shared.capacity_used > FULL_THRESHOLD:
        shared.capacity_used = await storage.capacity_used()
        shared.capacity_checked_at, shared.written_since_check = now, 0
    return shared.capacity_used


async def check_room(storage: JobStorage, size: int) -> None:
    """Raise Unavailable if the backend is too full to accept a new run of about ``size`` bytes."""
    if (used := await usage(storage, size)) > FULL_THRESHOLD:
        raise Unavailable(
            f"the run was not submitted, because {used:.0%} of the Raft group's storage is used",
            "the rest is reserved so that open runs can finish; submit again when the backlog has shrunk",
        )


class Backpressure:
    """A circuit breaker for one job on one worker. Not thread-safe.

    A run grows when an attempt fails, so an outage of an external service could make a backlog fill the backend. Each
    failure that takes the usage to a new peak above ``BACKPRESSURE_THRESHOLD`` therefore causes a longer delay, after
    which the worker starts a single trial run. Runs that succeed cause no delay, and normally reset the backoff.
    """

    def __init__(self, storage: JobStorage, job: str) -> None:
        self._storage, self._job = storage, job
        self._reset()

    def _reset(self) -> None:
        self._peak, self._delays = BACKPRESSURE_THRESHOLD, 0
        self._delay_s = self._resume_at = self._trial_until = 0.0

    def delay_s(self) -> float:
        """Return the seconds until the next run may start, based on the last result of ``usage``."""
        if self._storage.shared.capacity_used <= BACKPRESSURE_THRESHOLD:
            self._reset()
        return max(0.0, max(self._resume_at, self._trial_until) - self._storage.monotonic())

    def run_taken(self) -> None:
        """Wait for the outcome of a trial run, but no longer than the last delay, because it may take hours."""
        self._trial_until = self._storage.monotonic() + self._delay_s

    def run_skipped(self) -> None:
        self._trial_until = 0.0

    def attempt_ended(self, *, failed: bool, recovered: bool) -> None:
        storage, used = self._storage, self._storage.shared.capacity_used
        if recovered or (not failed and used <= CRITICAL_THRESHOLD):
            self._delays = 0
        if storage.monotonic() < self._resume_at:
            # This attempt started before the delay.
            return
        self._delay_s = self._trial_until = 0.0
        if failed and used > self._peak:
            self._peak, self._delays = used, self._delays + 1
            self._delay_s = BACKPRESSURE_BACKOFF.delay(self._delays, storage.random())
            self._resume_at = storage.monotonic() + self._delay_s
            log.warning("job.storage_nearly_full name=%s used=%.2f retry_in=%.1f", self._job, used, self._delay_s)
