"""Strategic elections on a store: keeps candidates registered, and acquires the lease for the chosen candidate."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Final, NamedTuple

from tenure.core.arguments import TIMEOUT_MIN_S, AcquireSpec
from tenure.core.backend import Grants, Steps
from tenure.core.candidates import Candidacy, Candidates, Strategy
from tenure.core.lease_state import RENEW_AT
from tenure.core.ranking import free_slots, turn_of
from tenure.runtime.call_loop import LoopListener
from tenure.runtime.env import Timer
from tenure.stores.holding import NOTIFIED_POLL_S, POLL_MAX_S, Holding
from tenure.stores.rules import candidates
from tenure.stores.rules.candidates import Description
from tenure.stores.rules.names import NAMES
from tenure.stores.rules.requests import Rule, Sleep
from tenure.stores.tasks import Task

# How often a candidate polls while the lease is free but higher-ranked candidates may still claim it.
FREE_POLL_S: Final = 0.1
# The limit on immediate retries, so that a constantly changing candidate list cannot cause a busy loop.
IMMEDIATE_RETRIES_MAX: Final = 3


class _Poll(NamedTuple):
    """The candidates, the number of free slots, and the seconds until the next poll (0 if a claim is possible)."""

    view: Candidates
    free: int
    held_s: float


@dataclass(slots=True)
class _Registration:
    candidate: Description
    ttl_s: float
    users: int = 0
    timer: Timer | None = None


class StoreRegistrations(LoopListener):
    """Renews this process's candidate registrations, which are keyed by lease name and node id."""

    def __init__(self, holding: Holding) -> None:
        self._holding = holding
        self._loop = holding.loop
        self.kept: dict[tuple[str, str], _Registration] = {}

    def keep(self, name: str, candidate: Description, ttl_s: float, timeout_s: float) -> Task[Candidacy]:
        key = (name, candidate.node)

        def rule(task: Task[Candidacy]) -> Rule[Candidacy]:
            yield from candidates.register(self._holding.rules, name, candidate, ttl_s, "", False)
            kept = self.kept.setdefault(key, _Registration(candidate, ttl_s))
            kept.candidate = candidate
            kept.ttl_s = ttl_s
            kept.users = kept.users + 1
            self._arm(key, kept)
            return Candidacy(*key, functools.partial(self._drop_soon, key))

        return Task(self._loop, f"register a candidate for {name!r}", rule, timeout_s, waits=True)

    def renewal(self, key: tuple[str, str]) -> Rule[None]:
        if kept := self.kept.get(key):
            yield from candidates.register(self._holding.rules, key[0], kept.candidate, kept.ttl_s, "", False)

    def _arm(self, key: tuple[str, str], kept: _Registration) -> None:
        if kept.timer is not None:
            kept.timer.cancel()
        kept.timer = self._loop.call_later(kept.ttl_s * RENEW_AT, self._renew, key, kept)

    def _renew(self, key: tuple[str, str], kept: _Registration) -> None:
        def ended(error: BaseException | None) -> None:
            if self.kept.get(key) is kept and not self._loop.stopped:
                self._arm(key, kept)

        self._holding.spawn(f"renew a candidate for {key[0]!r}", lambda _: self.renewal(key)).ended = ended

    def _drop_soon(self, key: tuple[str, str]) -> None:
        # The registration belongs to the parent process, so a forked child must not remove it.
        if not self._loop.forked:
            self._loop.post(self._drop, key)

    def _drop(self, key: tuple[str, str]) -> None:
        if kept := self.kept.get(key):
            kept.users -= 1
            if not kept.users:
                self._end(key)

    def _end(self, key: tuple[str, str]) -> None:
        def rule(task: Task[None]) -> Rule[None]:
            if key not in self.kept:
                yield from candidates.unregister(self._holding.rules, *key)

        if timer := self.kept.pop(key).timer:
            timer.cancel()
        self._holding.spawn(f"unregister a candidate for {key[0]!r}", rule)

    def closing(self) -> None:
        for key in list(self.kept):
            self._end(key)


class StoreElection:
    """One candidate's attempt to win a lease. ``steps`` and the strategy run in the calling thread or task."""

    def __init__(
        self,
        holding: Holding,
        registrations: StoreRegistrations,
        spec: AcquireSpec,
        strategy: Strategy,
        claim_ms: int,
        timeout_s: float,
    ) -> None:
        self._holding = holding
        self._loop = holding.loop
        self._registrations = registrations
        self._spec = spec._replace(wait_ms=0)
        self._key = self._name, self._node = spec.names[0].decode(), spec.node_id.decode("utf-8", "replace")
        self._strategy = strategy
        self._claim_s = claim_ms / 1000
        self._timeout_s = timeout_s
        self._until = self._loop.clock() + spec.wait_ms / 1000
        self._claim: Task[Grants] | None = None

    def steps(self) -> Steps[Grants]:
        kept = self._key in self._registrations.kept
        retries = 0
        last_rejected = None
        pause_s = 0.0
        while True:
            polled: _Poll = yield self._poll(pause_s)
            view, free, held_s = polled
            if not held_s and (turn := turn_of(self._strategy, view, self._node, free)):
                veto = functools.partial(candidates.veto, self._holding.rules, view, turn, self._claim_s)
                self._claim = self._holding.acquire(self._spec, self._timeout_s, veto)
                self._claim.until += max(0.0, self._until - self._loop.clock())
                leases: Grants = yield self._claim
                if leases is not None:
                    leases[0].choice = turn.choice
                    return leases
                if (
                    last_rejected != (last_rejected := (view.revision, len(view)))
                    and (retries := retries + 1) <= IMMEDIATE_RETRIES_MAX
                ):
                    # The candidates may have changed since the last poll, so poll again immediately.
                    pause_s = 0.0
                    continue
            left_s = self._until - self._loop.clock()
            if left_s <= 0 or (kept and self._key not in self._registrations.kept and not self._loop.closing):
                return None
            pause_s = min(left_s, min(held_s, NOTIFIED_POLL_S if self._loop.listening else POLL_MAX_S) or FREE_POLL_S)

    def give_up(self) -> None:
        if self._claim is not None:
            self._claim.give_up()

    def _poll(self, pause_s: float) -> Task[_Poll]:
        """Sleep, and then read the state of the election."""
        rules = self._holding.rules
        key = NAMES + self._name
        after = self._loop.clock() + pause_s

        def rule(task: Task[_Poll]) -> Rule[_Poll]:
            if self._loop.clock() < after:
                task.listen(key, rules.documents.new_id())
                self._loop.listen()
                yield Sleep(max(0.0, after - self._loop.clock()))
            # Removing an expired holder updates the candidates' statistics, so write that change before the strategy
            # reads them.
            body = yield from rules.names.pruned(self._name)
            if self._key in self._registrations.kept and candidates.find(body, self._node) is None:
                yield from self._registrations.renewal(self._key)
                body = yield from rules.names.pruned(self._name)
            free = free_slots(self._spec.max_leaders, [each.max_leaders for each in body.holders])
            blocked = not free or any(each.node == self._node and not each.ended for each in body.holders)
            held_s = max(TIMEOUT_MIN_S, self._holding.grants.next_poll_s(body)) if blocked else 0.0
            return _Poll(candidates.view(rules, self._name, body), free, held_s)

        task = Task(self._loop, f"acquire {self._name!r}", rule, self._timeout_s, waits=True)
        task.until += max(0.0, self._until - self._loop.clock())
        return task
