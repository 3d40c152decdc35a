"""The settings of a job."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from tenure.core import arguments
from tenure.core.arguments import Seconds
from tenure.core.errors import UsageError
from tenure.core.limits import RENEWED_LEASE_S
from tenure.core.runtime.env import entropy

YEARS_MS: Final = 10 * 366 * 24 * 3600 * 1000
AT_ONCE_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class JobOptions:
    """How a job retries, and how much it does at once. Durations are seconds or a ``timedelta``.

    Attributes:
        tries: a run fails after this many tries without progress. A finished step or item is progress.
        backoff: the first and the longest pause between tries. It doubles, and a random part of up to half is left out.
        keep: how long the id of a finished run is remembered. After that it can run again. A schedule remembers its newest 20 runs.
        at_once: how many runs of the job one process works on at once. It is 1 for a job with times or ``resources``.
        lease_time: how long a run waits for a process that is frozen or cut off. The lease is renewed while the run works.
        poll: how often a process looks for work that other processes have submitted, and for a pause or a cancellation.
        accept_lost_writes: allow steps without ``key_lasts`` on a store that may forget confirmed writes. Then they can happen twice.

    Raises:
        UsageError: a bad value.
    """

    tries: int = 10
    backoff: tuple[Seconds, Seconds] = (1, 3600)
    keep: Seconds = timedelta(days=7)
    at_once: int = 4
    lease_time: Seconds = RENEWED_LEASE_S
    poll: Seconds = 1
    accept_lost_writes: bool = False

    def __post_init__(self) -> None:
        if type(self.tries) is not int or self.tries < 1:
            raise UsageError(f"tries={self.tries!r} is out of range", "give a whole number from 1 on")
        if type(self.at_once) is not int or not 1 <= self.at_once <= AT_ONCE_MAX:
            raise UsageError(f"at_once={self.at_once!r} is out of range", f"give 1 to {AT_ONCE_MAX} runs")
        pair = isinstance(self.backoff, (tuple, list)) and len(self.backoff) == 2
        if not pair or seconds(self.backoff[0], "backoff") > seconds(self.backoff[1], "backoff"):
            raise UsageError(
                f"backoff={self.backoff!r} is not a first and a longest pause", "give seconds, such as (1, 3600)"
            )
        arguments.duration_ms(self.keep, "keep", 1000, YEARS_MS)
        arguments.duration_ms(self.poll, "poll", 1, 3_600_000)
        arguments.lease_ms(self.lease_time)
        arguments.flag(self.accept_lost_writes, "accept_lost_writes")


def seconds(value: object, field: str = "the duration") -> float:
    return arguments.duration_ms(value, field, 0, YEARS_MS) / 1000


def pause_after(options: JobOptions, failures: int) -> float:
    """Seconds to wait after this many failures in a row."""
    first, longest = map(seconds, options.backoff)
    return min(longest, first * 2.0 ** min(failures - 1, 64)) * (1 - entropy(1)[0] / 512)
