"""A process's bid for long-running leadership, as made by a latch or by ``tenure lock``.

Without a strategy, the process waits in the lease's queue. With one, it registers as a candidate, and may give way to
a better candidate later. Cooperative preemption follows Kubernetes' coordinated leader election (KEP-4355).
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from tenure.core import arguments, candidates
from tenure.core.candidate_api import TTL_S
from tenure.core.candidates import Candidacy, CandidateInfo, Strategy
from tenure.core.coordinator import AsyncBaseCoordinator
from tenure.core.errors import CoordinationError, Indeterminate, Unavailable, UsageError
from tenure.core.lease import AsyncLease
from tenure.core.limits import LEASE_MAX_MS
from tenure.core.pause import TimedPause
from tenure.core.ranking import is_random, is_standby, preemption_in
from tenure.core.runtime import logs
from tenure.core.values import WORKER_VERSION, LeasePeriod

log = logs.Logger(__name__)

# The shortest interval between two reads of the candidates, and the shortest lifetime of a registration.
POLL_S: Final = 0.5
TTL_MIN_S: Final = 3.0
# After a preemption that went wrong, a leader keeps the lease for up to this many times ``preempt_after``.
BACKOFF_MAX: Final = 32


@dataclass(frozen=True, slots=True)
class Preference:
    """The strategy options of a latch, which ``LeaderLatch`` describes. Raises UsageError if they are invalid."""

    strategy: Strategy | None = None
    rank: int = 0
    weight: float = 1.0
    metadata: Mapping[str, Any] | None = None
    preempt_after: arguments.Seconds | None = None

    def __post_init__(self) -> None:
        candidates.checked(self.candidate("-", None))
        if self.strategy is None:
            for field, default in (("rank", 0), ("weight", 1), ("metadata", None), ("preempt_after", None)):
                if getattr(self, field) != default:
                    raise UsageError(
                        f"{field} has no effect without a strategy",
                        f"pass a strategy such as tenure.strategic.RankedStrategy(), or omit {field}",
                    )
            return
        candidates.checked_strategy(self.strategy)
        if self.preempt_after_s is not None and is_random(self.strategy):
            raise UsageError(
                f"preempt_after cannot be used with {type(self.strategy).__name__}, under which no candidate is better",
                "omit preempt_after, or use RankedStrategy or ScoredStrategy",
            )

    @property
    def preempt_after_s(self) -> float | None:
        if self.preempt_after is None:
            return None
        return arguments.duration_ms(self.preempt_after, "preempt_after", 0, LEASE_MAX_MS) / 1000

    def candidate(self, node_id: str, worker_version: str | None) -> CandidateInfo:
        metadata = {} if self.metadata is None else self.metadata
        if worker_version is not None:
            metadata = {**metadata, WORKER_VERSION: worker_version}
        return CandidateInfo(node_id, self.weight, self.rank, metadata)


def next_backoff(backoff: int, successor: LeasePeriod | None, brief_s: float) -> int:
    """Return the factor on ``preempt_after`` for a leader that gave way, and has got the lease back soon afterwards.

    Args:
        successor: the period of the next holder of the slot, or None if nobody else took it.
        brief_s: a successor that died is only suspected of a crash loop if its lease lasted less than this.
    """
    if successor is not None and successor.reason == "failed":
        return BACKOFF_MAX
    crashed = successor is None or (
        (successor.end == "expired" or successor.reason == "process_ended") and (successor.held_for or 0.0) < brief_s
    )
    return min(2 * backoff, BACKOFF_MAX) if crashed else 1


class Campaign:
    """Acquires one lease name, again and again, according to a ``Preference``. Use it on one event loop."""

    def __init__(self, coordinator: AsyncBaseCoordinator, name: str, preference: Preference) -> None:
        self._coordinator = coordinator
        self._clock = coordinator.blocking.monotonic
        self._name = name
        self._preference = preference
        self._candidacy: Candidacy | None = None
        self._node_id: str | None = None
        self._max_leaders = 1
        self._aside_until: float | None = None
        self._backoff = 1
        # The lease that was last given up for a better candidate, and when.
        self._gave_way: tuple[AsyncLease, float] | None = None

    async def acquire(self, request: Mapping[str, Any]) -> AsyncLease | None:
        """Wait for the lease. ``request`` holds the keyword arguments of ``Coordinator.acquire``."""
        strategy = self._preference.strategy
        if strategy is None:
            return await self._coordinator.acquire(self._name, **request)
        self._max_leaders = request["max_leaders"]
        if self._candidacy is None:
            # Wait out an outage, or the forming of a Raft group, as the request for the lease does.
            timeout_s = min(request["wait_time"] + self._coordinator._backend.timeout_s, arguments.TIMEOUT_MAX_S)
            await self._wait_aside(timeout_s)
            await self._register(request, timeout_s)
        return await self._coordinator.acquire_elected(self._name, strategy, **{**request, "node_id": self._node_id})

    async def _register(self, request: Mapping[str, Any], timeout_s: float) -> None:
        self._node_id = node_id = self._node_id or request["node_id"] or self._coordinator.node_id
        info = self._preference.candidate(node_id, (request["metadata"] or {}).get(WORKER_VERSION))
        # A dead leader's registration must not outlast its lease, and a leader only sees that a candidate is still
        # waiting when that candidate renews its registration, three times per TTL.
        after_s = self._preference.preempt_after_s
        ttl_s = min(request["lease_time"], TTL_S, TTL_S if after_s is None else max(TTL_MIN_S, 3 * after_s))
        # An earlier process with this node id may have crashed. Its time as a candidate must not count for this one.
        await self._coordinator.unregister_candidate(self._name, node_id, timeout=timeout_s)
        self._candidacy = await self._coordinator.keep_candidate(self._name, info, ttl_s, timeout=timeout_s)

    def withdraw(self) -> None:
        """Stop being a candidate. Call this before the release, so that the others do not wait for this process."""
        if self._candidacy is not None:
            self._candidacy.close()
            self._candidacy = None

    def stand_aside(self, seconds: float) -> None:
        """Withdraw until ``seconds`` have passed and there is a successor, or until no standby is left."""
        self.withdraw()
        self._aside_until = self._clock() + seconds

    async def _wait_aside(self, timeout_s: float) -> None:
        while self._aside_until is not None:
            polled_at = self._clock()
            view = await self._coordinator.candidates(self._name, timeout=timeout_s)
            others = [info for info in view if info.node_id != self._node_id]
            is_full = sum(info.leading for info in others) >= self._max_leaders
            if self._clock() >= self._aside_until if is_full else not any(map(is_standby, others)):
                self._aside_until = None
            else:
                await self._sleep_until(polled_at + POLL_S)

    async def _sleep_until(self, until: float) -> None:
        backend = self._coordinator._backend
        await backend.run_async(TimedPause(backend.loop, until))

    async def preempted(self, lease: AsyncLease) -> bool:
        """Wait until ``lease`` should be given up for a better candidate. Returns False if that will never be so."""
        strategy, after_s = self._preference.strategy, self._preference.preempt_after_s
        if strategy is None or after_s is None:
            return False
        polled_at = lease._state.renewed_at
        pause_s: float | None = await self._shortest_term_s(lease, after_s)
        while pause_s is not None:
            try:
                await self._sleep_until(polled_at + max(POLL_S, pause_s))
                polled_at = self._clock()
                view = await self._coordinator.candidates(self._name)
                pause_s = preemption_in(strategy, view, lease.node_id, self._max_leaders, after_s)
            except Exception as error:
                if lease.lost.is_set() or self._coordinator._backend.loop.closing:
                    return False
                # The backend is unavailable or the user's strategy raised, and neither is a reason to step down.
                if not isinstance(error, (Unavailable, Indeterminate)):
                    log.exception("latch.strategy_failed name=%s", self._name)
                pause_s = max(after_s, TTL_MIN_S)
        self._gave_way = lease, self._clock()
        return True

    async def _shortest_term_s(self, lease: AsyncLease, after_s: float) -> float:
        """Return how long to keep a new lease in any case, which is longer if the last preemption went wrong."""
        unit_s = max(after_s, 1.0)
        gave_way, self._gave_way = self._gave_way, None
        if gave_way is None or self._clock() - gave_way[1] > BACKOFF_MAX * unit_s + 2 * lease.lease_time:
            self._backoff = 1
            return after_s
        history: list[LeasePeriod] = []
        with contextlib.suppress(CoordinationError):
            history = await self._coordinator.lease_history(self._name)
        given = gave_way[0]
        between = [each for each in history if each.slot == given.slot and given.token < each.token < lease.token]
        self._backoff = next_backoff(self._backoff, between[-1] if between else None, unit_s + lease.lease_time)
        if self._backoff == 1:
            return after_s
        log.warning("latch.preemption_delayed name=%s for_s=%g", self._name, self._backoff * unit_s)
        return self._backoff * unit_s
