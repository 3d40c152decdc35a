"""One candidate's part in a strategic election: staying registered, and acquiring the lease when it is its turn."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import Any, Final

from tenure.core import arguments
from tenure.core.api.coordinator import AnyCoordinator
from tenure.core.api.interrupts import LeaseGuard
from tenure.core.api.lease import LeaseBase, release_all_soon
from tenure.core.backend import Backend
from tenure.core.limits import MAX_LEADERS_MAX, WAIT_MAX_S
from tenure.core.pause import TimedPause
from tenure.core.requests import Requests
from tenure.core.values import Outcome
from tenure.electors.candidates.ranking import ClaimTurn, free_slots, idle_s, turn_of
from tenure.electors.candidates.replicas import replica_of
from tenure.electors.candidates.roster import ENTRIES, CandidateEntry, Roster, read_holders, read_roster, roster_name
from tenure.electors.candidates.values import CandidateInfo, Strategy
from tenure.electors.reports.records import backend_time
from tenure.electors.runs.background import background
from tenure.runtime.errors import OUTAGE, CoordinationError, Unavailable, closing_error
from tenure.runtime.steps import settled

TTL_S: Final = 30.0
CLAIM_TIMEOUT_S: Final = 1.0
# How often a candidate polls while better ones have their turn, and otherwise. Most changes wake it sooner.
TURN_POLL_S: Final = 0.1
POLL_S: Final = 1.0
PASSED_MAX: Final = 8


async def _sleep(requests: Requests, seconds: float) -> None:
    loop = requests.backend.loop
    await requests.wait(TimedPause(loop, loop.clock() + seconds))


class _Registration:
    """Holds the lease that makes this process a candidate. Thread-safe.

    The metadata of a lease cannot change, so new counters are published by acquiring another lease and then releasing
    the old one. Nothing is left behind by a candidate that dies.
    """

    def __init__(self, name: str, info: CandidateInfo, ttl_s: float) -> None:
        self.name = roster_name(name)
        self.withdrawn = False
        self._node_id = info.node_id
        self._entry = CandidateEntry(ttl_s, float(info.weight), info.rank, dict(info.metadata))
        self._published_token = 0
        # The last one is current.
        self.leases: list[LeaseBase] = []
        self._watched: LeaseBase | None = None

    async def publish(self, coordinator: AnyCoordinator, wait_s: float) -> None:
        """Acquire a lease, unless the current one is still held and up to date."""
        entry = self._entry
        last_token = entry.last_token
        held = [lease for lease in self.leases[-1:] if lease.remaining()]
        if self.withdrawn or (held and self._published_token == last_token):
            return
        requests = coordinator._requests("acquire")
        if held:
            entry.position = entry.position or held[0].token
        else:
            # The backend's clock is only known after a response.
            await read_holders(requests, self.name)
            entry.position = 0
            entry.replica = replica_of(requests.backend, self._node_id, entry.rank, entry.weight)
            entry.registered_at = await backend_time(requests)
        guard = LeaseGuard()
        try:
            result = coordinator.acquire(
                self.name,
                lease_time=guard.attach_to(entry.ttl),
                wait_time=wait_s,
                max_leaders=MAX_LEADERS_MAX,
                auto_extend=True,
                metadata=ENTRIES.dump(entry),
                node_id=self._node_id,
            )
            lease = await settled(result)
            if lease is None:
                raise Unavailable(f"{self.name!r} already has {MAX_LEADERS_MAX} candidates", "use fewer candidates")
            self.leases.append(lease)
            self._published_token = last_token
            self._keep_newest(coordinator)
        except BaseException:
            guard.release(Outcome.NOT_STARTED)
            raise

    def _keep_newest(self, coordinator: AnyCoordinator) -> None:
        self._release(self.leases[:-1])
        for lease in self.leases[-1:]:
            lease._backend.loop.open_calls[self] = None
            if self.withdrawn or lease._backend.loop.closing:
                self.close()
            elif lease is not self._watched:
                self._watched = lease
                lease.lost.on_set(lambda: background().run(self._regain(coordinator.aio)))

    async def _regain(self, coordinator: AnyCoordinator) -> None:
        """Register again after an outage or a pause. Only a closed coordinator ends the attempts."""
        with contextlib.suppress(CoordinationError):
            while True:
                with contextlib.suppress(*OUTAGE):
                    return await self.publish(coordinator, WAIT_MAX_S)
                await _sleep(coordinator._requests("acquire"), POLL_S)

    def count(self, backend: Backend, token: int, started: float, passed: tuple[int, ...], outcome: Outcome) -> None:
        """Note how a term as leader ended, for the next ``publish``."""
        entry = self._entry
        entry.last_start = started
        entry.passed = passed
        if outcome is not Outcome.NOT_STARTED:
            entry.last_completion = max(started, backend.server_wall() or backend.loop.wall())
        if outcome is Outcome.COMPLETED:
            entry.success_count += 1
        if outcome in (Outcome.FAILED, Outcome.LOST):
            entry.failure_count += 1
        entry.last_token = token

    def close(self) -> None:
        """Release the lease. A closing coordinator calls this too, so that it does not wait for candidates."""
        leases = self.leases[:]
        self._release(leases)
        for lease in leases:
            lease._backend.loop.open_calls.pop(self, None)

    def _release(self, leases: list[LeaseBase]) -> None:
        release_all_soon(leases)
        for lease in leases:
            with contextlib.suppress(ValueError):
                self.leases.remove(lease)


class StrategicCandidate:
    """A candidate for one lease name, from its first use until it is closed. Thread-safe.

    With a blocking coordinator, its coroutines block instead of suspending.

    Args:
        ttl_s: how long the registration outlives this process.
        claim_s: how long each better candidate has to take a free slot, from when this one first finds it free.
    """

    def __init__(
        self,
        coordinator: AnyCoordinator,
        name: str,
        info: CandidateInfo,
        strategy: Strategy,
        ttl_s: float = TTL_S,
        claim_s: float = CLAIM_TIMEOUT_S,
    ) -> None:
        self._coordinator = coordinator
        self._name = name
        self._node_id = info.node_id
        self._strategy = strategy
        self._claim_s = claim_s
        self._registration = _Registration(name, info, ttl_s)
        # The token after which a slot was found free, and when.
        self._vacancy: tuple[int, float] | None = None

    async def register(self) -> None:
        """Register, or publish how the last term ended. Does nothing if both are done. Raises as ``acquire`` does."""
        await self._registration.publish(self._coordinator, 0.0)

    def close(self) -> None:
        """Withdraw in the background. A waiting ``acquire`` returns None within a second."""
        self._registration.withdrawn = True
        self._registration.close()

    async def acquire(self, request: Mapping[str, Any]) -> Any:
        """Wait for this candidate's turn, and return the lease, or None after ``wait_time``.

        Args:
            request: the keyword arguments of ``Coordinator.acquire``, whose errors apply, as do the strategy's.
        """
        requests = self._coordinator._requests("acquire")
        backend = requests.backend
        clock = backend.loop.clock
        until = clock() + arguments.wait_s(request["wait_time"])
        cursors: dict[str, int | None] = {}
        is_new = not self._registration.leases
        while not self._registration.withdrawn:
            is_last = clock() >= until
            try:
                await self._registration.publish(self._coordinator, min(WAIT_MAX_S, max(0.0, until - clock())))
                result = await self._try_once(requests, request, last_chance=is_new and is_last)
                if isinstance(result, LeaseBase):
                    return result
                if is_last:
                    return None
                name, pause_s = result
                wake_at = min(until, clock() + pause_s)
                cursors[name] = await requests.wait(backend.lease_changed(name.encode(), cursors.get(name), wake_at))
            except CoordinationError as error:
                if backend.loop.closing:
                    raise closing_error("acquire") from None
                if not isinstance(error, OUTAGE) or error.answered or clock() >= until:
                    raise
                await _sleep(requests, TURN_POLL_S)
        return None

    async def _try_once(
        self, requests: Requests, request: Mapping[str, Any], *, last_chance: bool
    ) -> LeaseBase | tuple[str, float]:
        """Claim a slot if it is this candidate's turn. Return the lease name to watch otherwise, and for how long."""
        state = await read_holders(requests, self._name)
        free = free_slots(request["max_leaders"], state)
        if not free or any(each.node_id == self._node_id for each in state.leaders):
            self._vacancy = None
            return self._name, POLL_S
        roster = await read_roster(requests, state)
        turn = turn_of(self._strategy, roster.view, self._node_id, free)
        if turn is None:
            return self._registration.name, POLL_S
        now = requests.backend.loop.clock()
        vacancy = self._vacancy
        if vacancy is None or vacancy[0] != roster.view.last_token:
            vacancy = self._vacancy = (roster.view.last_token, now)
        # A script is a new candidate each time that it runs, so its own waits would never add up to its turn.
        since = min(vacancy[1], now - idle_s(roster.view, turn.passed)) if last_chance else vacancy[1]
        if (left_s := since + turn.place * self._claim_s - now) > 0:
            return self._registration.name, min(left_s, TURN_POLL_S)
        options = {**request, "wait_time": 0, "node_id": self._node_id}
        lease: LeaseBase | None = await settled(self._coordinator.acquire(self._name, **options))
        if lease is None:
            return self._name, POLL_S
        try:
            if request["max_leaders"] > 1 and await self._has_earlier_slot(requests, lease):
                lease._release_soon(Outcome.NOT_STARTED)
                return self._name, POLL_S
            self._begin_term(lease, roster, turn)
            return lease
        except BaseException:
            lease._release_soon(Outcome.NOT_STARTED)
            raise

    async def _has_earlier_slot(self, requests: Requests, lease: LeaseBase) -> bool:
        """Return whether another caller with this node id was quicker, since a candidate gets only one slot."""
        state = await read_holders(requests, self._name)
        return any(each.node_id == self._node_id and each.token < lease.token for each in state.leaders)

    def _begin_term(self, lease: LeaseBase, roster: Roster, turn: ClaimTurn) -> None:
        silent = [info.node_id for info in roster.view if info.node_id in turn.passed or info.seen_at is None]
        passed = tuple(roster.tokens[node_id] for node_id in silent[:PASSED_MAX])
        lease._state.choice = turn.choice
        lease._state.on_release = functools.partial(
            self._registration.count, lease._backend, lease.token, roster.view.cluster_time, passed
        )
