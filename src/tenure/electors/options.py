"""Options of electors, checked when you make them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Literal

from tenure.core import arguments
from tenure.core.errors import UsageError
from tenure.core.values import WORKER_VERSION

log = logging.getLogger(__name__)

OnLost = Literal["cancel", "signal"]
NodeId = str | Callable[[], str]

# A shorter lease may expire during one change of the raft leader, although its holder is healthy.
_LEASE_ADVISED_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class ElectionOptions:
    """Options of an elector. Durations are seconds, as a number or a ``timedelta``.

    Args:
        wait_time: how long to wait for the name, 0 s to 30 days. 0 is exactly one attempt.
        lease_time: how long the name is held without a renewal, counted from the grant, 0.1 s to 7 days. Below 3 s a warning is
            logged, since one change of the raft leader may outlast it.
        node_id: the text that people see as the holder, 1 to 255 bytes; or a function that returns it, called at every attempt (see
            ``tenure.electors.identity``). None for the coordinator's, by default ``hostname:pid``. Two electors with one node id still
            compete.
        min_lease_time: keep the name occupied for this long after the grant, even if the work ends earlier; 0 s to ``lease_time``.
        auto_extend: renew the lease for as long as the action runs.
        on_lost: what to do with a running action if its lease is lost. ``"cancel"``: cancel it, the default of asyncio and future
            electors, refused by the others. ``"signal"``: only set ``lease.lost``. None: the elector's default.
        worker_version: the release of your program, 1 to 64 bytes of printable text. ``coordinator.leases`` and ``tenure leases``
            show it.
        max_leaders: how many may lead at once, one per slot, 1 to 1024. If callers differ, the smallest number counts.
        free_early: with False, the name stays taken until the lease is over if the work is killed, interrupted or cancelled. Use it
            for work that can outlive its process, such as a statement in a database.

    Raises:
        UsageError: a bad value. The message names the field, the value and the unit.

    >>> ElectionOptions(wait_time=1, lease_time=timedelta(minutes=5)).lease_time
    300.0
    """

    wait_time: float | timedelta = 5.0
    lease_time: float | timedelta = 60.0
    node_id: NodeId | None = None
    min_lease_time: float | timedelta = 0.0
    auto_extend: bool = False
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
            raise UsageError(f"on_lost={self.on_lost!r} is not known", 'give "cancel", "signal" or None')
        object.__setattr__(self, "wait_time", _seconds(self.wait_time))
        object.__setattr__(self, "lease_time", lease_s)
        object.__setattr__(self, "min_lease_time", _seconds(self.min_lease_time))
        if lease_s < _LEASE_ADVISED_S:
            log.warning(
                "options.lease-short lease_time_s=%g advised_s=%g: one change of raft leader may outlast it",
                lease_s,
                _LEASE_ADVISED_S,
            )


def acquire_arguments(options: ElectionOptions) -> dict[str, Any]:
    """Return the arguments of ``acquire`` that are the same at every attempt."""
    return {
        "lease_time": options.lease_time,
        "wait_time": options.wait_time,
        "max_leaders": options.max_leaders,
        "min_lease_time": options.min_lease_time,
        "auto_extend": options.auto_extend,
        "free_early": options.free_early,
        "metadata": None if options.worker_version is None else {WORKER_VERSION: options.worker_version},
    }


def require_one_leader(options: ElectionOptions, what: str) -> None:
    """Raise UsageError if ``options`` allow several leaders. ``what`` needs exactly one."""
    if options.max_leaders != 1:
        raise UsageError(
            f"max_leaders={options.max_leaders}, but {what} has one leader at a time", "leave max_leaders out"
        )


def _seconds(value: float | timedelta) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else float(value)
