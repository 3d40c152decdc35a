"""``ElectionOptions``, which are validated on construction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Literal

from tenure.core import arguments
from tenure.core.limits import ELECTION_TIMEOUT_S, LEASE_TIMEOUTS_MIN
from tenure.core.values import WORKER_VERSION
from tenure.runtime import logs
from tenure.runtime.errors import UsageError

logger = logs.Logger(__name__)

OnLost = Literal["cancel", "signal"]
NodeId = str | Callable[[], str]

# A shorter lease can expire during a backend failover, even though its holder is healthy.
_RECOMMENDED_LEASE_MIN_S: Final = LEASE_TIMEOUTS_MIN * ELECTION_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class ElectionOptions:
    """The options of an elector. Durations are numbers of seconds or ``timedelta`` objects.

    Args:
        wait_time: how long to wait for the lease, 0 s to 30 days. With 0, only one attempt is made.
        lease_time: how long the lease lasts without a renewal, 0.1 s to 7 days. Values below 4 s log a warning, because
            a backend failover can take longer than that.
        node_id: the holder's display name (1 to 255 bytes), or a function that returns it on every attempt (see
            ``tenure.electors.identity``). Defaults to the coordinator's node id, normally ``hostname:pid``. Two
            electors with the same node id still compete with each other.
        min_lease_time: keep the name locked for at least this long after acquiring it, even if the work finishes
            earlier. 0 s to ``lease_time``.
        auto_extend: renew the lease for as long as the action runs. By default, it is renewed unless you pass
            ``lease_time``.
        on_lost: what to do with a running action if its lease is lost. ``"cancel"`` cancels it, and is the default for
            asyncio and future electors; other electors reject it. ``"signal"`` only sets ``lease.lost``.
        worker_version: your application's version, 1 to 64 bytes of printable text. It is shown by
            ``coordinator.leases`` and ``tenure leases``.
        max_leaders: how many leaders may run concurrently, 1 to 1024. If processes pass different values, the smallest
            applies.
        free_early: if False, the lease is left to expire when the work is interrupted or cancelled. Use this for work
            that continues elsewhere, such as a database statement.

    Raises:
        UsageError: a value is invalid.

    >>> ElectionOptions(wait_time=1, lease_time=timedelta(minutes=5)).lease_time
    300.0
    """

    wait_time: float | timedelta = 5.0
    lease_time: float | timedelta = arguments.DEFAULT_LEASE_TIME
    node_id: NodeId | None = None
    min_lease_time: float | timedelta = 0.0
    auto_extend: bool | None = None
    on_lost: OnLost | None = None
    worker_version: str | None = None
    max_leaders: int = 1
    free_early: bool = True

    def __post_init__(self) -> None:
        arguments.grant_numbers(
            self.lease_time, self.wait_time, self.max_leaders, self.min_lease_time, self.auto_extend
        )
        arguments.flag(self.free_early, "free_early")
        lease_s = _seconds(self.lease_time)
        if self.node_id is not None and not callable(self.node_id):
            arguments.node_id(self.node_id)
        if self.worker_version is not None:
            arguments.worker_version(self.worker_version)
        if self.on_lost not in (None, "cancel", "signal"):
            raise UsageError(f"on_lost={self.on_lost!r} is not valid", 'pass "cancel", "signal" or None')
        object.__setattr__(self, "wait_time", _seconds(self.wait_time))
        object.__setattr__(self, "lease_time", lease_s)
        object.__setattr__(self, "min_lease_time", _seconds(self.min_lease_time))
        if lease_s < _RECOMMENDED_LEASE_MIN_S:
            logger.warning_once(
                "options.short_lease lease_time_s=%g advised_s=%g: the lease may expire during a backend failover",
                lease_s,
                _RECOMMENDED_LEASE_MIN_S,
            )


def acquire_arguments(options: ElectionOptions) -> dict[str, Any]:
    """Return the keyword arguments of ``acquire`` that do not change between attempts."""
    return {
        "lease_time": options.lease_time,
        "wait_time": options.wait_time,
        "max_leaders": options.max_leaders,
        "min_lease_time": options.min_lease_time,
        "auto_extend": arguments.is_renewed(options.lease_time, options.auto_extend),
        "free_early": options.free_early,
        "metadata": None if options.worker_version is None else {WORKER_VERSION: options.worker_version},
    }


def _seconds(value: float | timedelta) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    # A conversion would make the default lease time look like one that the caller has chosen.
    return value if isinstance(value, arguments.DefaultLeaseTime) else float(value)
