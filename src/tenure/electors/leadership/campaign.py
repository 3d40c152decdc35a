"""A process's bid for long-running leadership, as made by a latch or by ``tenure lock``.

Without a strategy, the process waits in the lease's queue. With one, it registers as a candidate, and may give way to
a better candidate later. Cooperative preemption follows Kubernetes' coordinated leader election (KEP-4355).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

from tenure.core import arguments
from tenure.core.api.coordinator import AsyncBaseCoordinator
from tenure.core.api.lease import AsyncLease
from tenure.core.limits import LEASE_MAX_MS
from tenure.core.pause import TimedPause
from tenure.core.values import WORKER_VERSION, LeasePeriod
from tenure.electors.candidates.candidacy import TTL_S, Candidacy
from tenure.electors.candidates.ranking import is_random, is_standby, preemption_in, ranking
from tenure.electors.candidates.roster import read_candidates
from tenure.electors.candidates.values import CandidateInfo, Strategy, checked, checked_strategy
from tenure.runtime import logs
from tenure.runtime.errors import Indeterminate, Unavailable, UsageError

log = logs.Logger(__name__)

# The shortest interval between two reads of the candidates, and the shortest lifetime of a registration.
POLL_S: Final = 0.5
TTL_MIN_S: Final = 3.0
# After a preemption that went wrong, a leader keeps the lease for up to this many times ``preempt_after``.
BACKOFF_MAX: Final = 32
# A latch that stands aside fills in after it has seen a free slot in this many consecutive polls.
VACANT_POLLS: Final = 10
RETRY_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Preference:
    """The strategy options of a latch, which ``LeaderLatch`` describes. Raises UsageError if they are invalid."""

    strategy: Strategy | None = None
    rank: int = 0
    weight: float = 1.0
    metadata: Mapping[str, Any] | None = None
    preempt_after: arguments.Seconds | None = None

    def __post_init__(self) -> None:
        checked(self.candidate("-", None))
        if self.strategy is None:
            for field, default in (("rank", 0), ("weight", 1), ("metadata", None), ("preempt_after", None)):
                if getattr(self, field) != default:
                    raise UsageError(
                        f"{field} has no effect without a strategy",
                        f"pass a strategy such as tenure.strategic.RankedStrategy(), or omit {field}",
                    )
            return
        checked_strategy(self.strategy)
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


def backoff(earlier: Sequence[LeasePeriod], node_id: str, unit_s: float, lease_s: float) -> int:
    """Return for how many times ``unit_s`` a leader keeps its lease in any case, which is 0 unless a handover failed.

    Args:
        earlier: the periods before its own in the same slot, newest first.
    """
    window_s = BACKOFF_MAX * unit_s

    def went_wrong(period: LeasePeriod) -> bool:
        died = period.end == "expired" or period.reason == "process_ended"
        return died and period.held_for is not None and period.held_for < unit_s + lease_s

    if not earlier:
        return 0
    last = earlier[0]
    if last.reason == "failed":
        # If the period before it failed too, as under a bad release, then no working leader was displaced.
        displaced = len(earlier) > 1 and earlier[1].end == "released" and earlier[1].reason != "failed"
        is_brief = last.held_for is not None and last.held_for < window_s
        return BACKOFF_MAX if displaced and is_brief and last.node_id != node_id else 0
    if last.node_id == node_id and last.end == "released":
        # The candidate to which this leader gave way did not take the lease.
        strikes = len(list(takewhile(lambda period: period.node_id == node_id, earlier)))
    else:
        # Between two crashes of a loop there is one period of the leader that took the lease back.
        strikes = len(list(takewhile(went_wrong, earlier[::2])))
    return min(1 << strikes, BACKOFF_MAX) if strikes else 0


@dataclass(slots=True)
class _Aside:
    """An operator's request to stay out of the election ``until`` a time.

    Attributes:
        offered: the registrations that have had their chance to take the lease, by node id and time.
    """

    until: float
    offered: set[tuple[str, float]] | None = None

    def offer(self, standbys: Iterable[CandidateInfo]) -> bool:
        """Note that these standbys get a chance, and return whether it is the first for any of them."""
        before = self.offered or set()
        self.offered = before | {(info.node_id, info.registered_at) for info in standbys}
        return self.offered != before


class Campaign:
    """Acquires one lease name, again and again, according to a ``Preference``. Use it on one event loop."""

    def __init__(self, coordinator: AsyncBaseCoordinator, name: str, preference: Preference) -> None:
        self._coordinator = coordinator
        self._name = name
        self._preference = preference
        self._candidacy: Candidacy | None = None
        self._node_id: str | None = None
        self._max_leaders = 1
        self._aside: _Aside | None = None

    def _clock(self) -> float:
        return self._coordinator.blocking.monotonic()

    async def acquire(self, request: Mapping[str, Any]) -> AsyncLease | None:
        """Wait for the lease. ``request`` holds the keyword arguments of ``Coordinator.acquire``."""
        strategy = self._preference.strategy
        if strategy is None:
            return await self._coordinator.acquire(self._name, **request)
        self._max_leaders = request["max_leaders"]
        if self._candidacy is None:
            # Wait out an outage, or the forming of a Raft group, as the request for the lease does.
            timeout_s = min(request["wait_time"] + self._coordinator._backend.timeout_s, arguments.TIMEOUT_MAX_S)
            if self._aside is not None:
                await self._wait_aside(self._aside, timeout_s)
            self._candidacy = self._new_candidacy(request, strategy)
        lease: AsyncLease | None = await self._candidacy.acquire(request)
        return lease

    def _new_candidacy(self, request: Mapping[str, Any], strategy: Strategy) -> Candidacy:
        self._node_id = node_id = self._node_id or request["node_id"] or self._coordinator.node_id
        info = self._preference.candidate(node_id, (request["metadata"] or {}).get(WORKER_VERSION))
        # A dead leader's registration must not outlast its lease, and a leader only sees that a candidate is still
        # waiting when that candidate renews its registration, three times per TTL.
        after_s = self._preference.preempt_after_s
        ttl_s = min(request["lease_time"], TTL_S, TTL_S if after_s is None else max(TTL_MIN_S, 3 * after_s))
        return Candidacy(self._coordinator, self._name, info, strategy, ttl_s)

    def withdraw(self) -> None:
        """Stop being a candidate. Call this before the release, so that the others do not wait for this process."""
        if self._candidacy is not None:
            self._candidacy.close()
            self._candidacy = None

    def stand_aside(self, seconds: float) -> None:
        """Withdraw until ``seconds`` have passed and there is a successor.

        If nobody takes a free slot meanwhile, this process fills in until a new standby appears.
        """
        self.withdraw()
        self._aside = _Aside(self._clock() + seconds)

    async def _wait_aside(self, aside: _Aside, timeout_s: float) -> None:
        if aside.offered is None:
            aside.offer(await read_candidates(self._coordinator, self._name, timeout=timeout_s))
        elif not self._filling_in():
            return
        vacant_polls = 0
        while vacant_polls < VACANT_POLLS:
            polled_at = self._clock()
            state = await self._coordinator.group_state(self._name, consistent=True, timeout=timeout_s)
            is_full = state.active_count >= self._max_leaders
            if is_full and self._clock() >= aside.until:
                return
            vacant_polls = 0 if is_full else vacant_polls + 1
            await self._sleep_until(polled_at + POLL_S)

    async def _sleep_until(self, until: float) -> None:
        backend = self._coordinator._backend
        await backend.run_async(TimedPause(backend.loop, until))

    async def preempted(self, lease: AsyncLease) -> bool:
        """Wait until ``lease`` should be given up for another candidate. Returns False if that will never be so."""
        if (strategy := self._preference.strategy) is None:
            return False
        after_s = self._preference.preempt_after_s
        granted_at = polled_at = lease._state.renewed_at
        pause_s: float | None = POLL_S if self._filling_in() else after_s
        while pause_s is not None:
            try:
                await self._sleep_until(polled_at + max(POLL_S, pause_s))
                polled_at = self._clock()
                if aside := self._filling_in():
                    ranked = ranking(strategy, await read_candidates(self._coordinator, self._name))
                    if aside.offer(info for info, _ in ranked if is_standby(info)):
                        self.withdraw()
                        return True
                elif after_s is None:
                    return False
                else:
                    pause_s = await self._preemption_in(strategy, lease, after_s, polled_at - granted_at)
                    if pause_s is None:
                        return True
            except Exception as error:
                if lease.lost.is_set() or self._coordinator._backend.loop.closing:
                    return False
                # The backend is unavailable or the user's strategy raised, and neither is a reason to step down.
                if not isinstance(error, (Unavailable, Indeterminate)):
                    log.exception("latch.strategy_failed name=%s", self._name)
                pause_s = RETRY_S
        return False

    def _filling_in(self) -> _Aside | None:
        return self._aside if self._aside is not None and self._clock() < self._aside.until else None

    async def _preemption_in(self, strategy: Strategy, lease: AsyncLease, after_s: float, led_s: float) -> float | None:
        """Like ``preemption_in``, but also apply the backoff."""
        view = await read_candidates(self._coordinator, self._name)
        if (pause_s := preemption_in(strategy, view, lease.node_id, self._max_leaders, after_s)) is not None:
            return pause_s
        # The backoff comes from the history, so that it also applies to a process that has just been restarted.
        history = await self._coordinator.lease_history(self._name)
        earlier = [each for each in history if each.slot == lease.slot and each.token < lease.token]
        unit_s = max(after_s, 1.0)
        if (left_s := backoff(earlier, lease.node_id, unit_s, lease.lease_time) * unit_s - led_s) <= 0:
            return None
        log.warning("latch.preemption_delayed name=%s for_s=%.0f", self._name, left_s)
        return left_s
