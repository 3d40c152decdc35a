"""Decides which node to connect to next in the search for the raft leader, and when. No I/O."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from tenure.cluster.client.replies import Trouble
from tenure.core.errors import CoordinationError

# An attempt that takes longer does not hold up the next one.
HEDGE_S: Final = 0.15
# For this long, the client waits for a node that does not lead to name the raft leader.
SCOUT_STALE_S: Final = 1.0
PAUSE_MIN_S: Final = 0.2
PAUSE_MAX_S: Final = 5.0
# The longest pause grows with the outage: it is this share of its duration.
PAUSE_SHARE: Final = 0.5
# For a new caller the client tries every address again, but not sooner than this after the last attempt.
HURRY_S: Final = 0.4


@dataclass(slots=True)
class _Failure:
    text: str
    kind: type[CoordinationError] | None


class LeaderSearch:
    """The state of one search.

    The client first tries every address once, in an order of its own. After that it pauses between attempts, at random, and longer the
    longer the outage lasts. So many clients cost the nodes little, both while they are down and when they come back.
    """

    def __init__(self, endpoints: list[str], source: random.Random) -> None:
        self._random = source
        self._endpoints = endpoints
        self._members: list[str] = []
        self._order = list(endpoints)
        source.shuffle(self._order)
        self._node_at: dict[str, str] = {}
        self._failures: dict[str, _Failure] = {}
        self._leader = ""
        self._began = 0.0
        self._last_at = float("-inf")
        self._next_at = 0.0
        self._at_once = 0

    def learn(self, addresses: Sequence[str]) -> None:
        """The raft group has these members now. The client may connect to them as well as to its endpoints."""
        self._members = list(addresses)
        self._order = [address for address in self._order if address in self._endpoints or address in addresses]
        self._order += [address for address in dict.fromkeys(addresses) if address not in self._order]

    def begin(self, now: float, lost: str = "") -> None:
        """The client needs the raft leader, or lost it at the address ``lost``. Addresses where no node ever answered come last."""
        self._began = now
        self._leader = ""
        self._order.sort(key=lambda address: (self._in_vain(address), address == lost))
        self._try_all(now)

    def hurry(self, now: float) -> bool:
        """A new caller should not wait for the end of a long pause. Returns whether that changes the next attempt."""
        if now - self._last_at > PAUSE_MAX_S:
            self.begin(now)
            return True
        at = max(now, self._last_at + HURRY_S)
        if at >= self._next_at:
            return False
        self._try_all(at)
        return True

    def _try_all(self, at: float) -> None:
        self._at_once = len(self._order)
        self._next_at = at

    def _in_vain(self, address: str) -> bool:
        return address in self._failures and address not in self._node_at

    def next(self, now: float, connected: str, dialling: Collection[str]) -> str:
        """The address to connect to now, or empty."""
        if now < self._next_at:
            return ""
        for address in self._order:
            if address != connected and address not in dialling:
                self._order.remove(address)
                self._order.append(address)
                self._at_once -= 1
                self._last_at = now
                self._next_at = now + HEDGE_S
                return address
        self._next_at = now + self._pause_s(now)
        return ""

    def wait_s(self, now: float) -> float:
        """Seconds until ``next`` may return an address."""
        return max(0.0, self._next_at - now)

    def failed(
        self, address: str, text: str, kind: type[CoordinationError] | None, now: float, *, scouting: bool
    ) -> None:
        """An attempt failed. ``scouting``: the client is connected to a node that does not lead."""
        self._failures[address] = _Failure(text, kind)
        if scouting and address in self._node_at:
            # This node is down. If it led, the others are electing a new leader, and the scout will name it.
            self._next_at = now + SCOUT_STALE_S
        else:
            self._go_on(now)

    def _go_on(self, now: float) -> None:
        self._next_at = now if self._at_once > 0 else now + self._pause_s(now)

    def _pause_s(self, now: float) -> float:
        """A random pause, up to a limit that grows with the outage."""
        return self._random.uniform(0.0, min(PAUSE_MAX_S, max(PAUSE_MIN_S, PAUSE_SHARE * (now - self._began))))

    def reached(self, address: str, node_id: str, leader: str, now: float) -> None:
        """The node at ``address`` answered and does not lead. ``leader``: the node id that it names, or empty."""
        self._node_at[address] = node_id
        self._failures[address] = _Failure("it knows no raft leader, or leads no more", None)
        self.named("" if leader == node_id else leader, now)

    def named(self, leader: str, now: float) -> None:
        """A node named the raft leader by its id. Connect to it at once, at the address where it answered before, or else at its id.

        Behind mapped ports, a node id may be no address that this client can reach. Then the other addresses follow, and next time
        they come first.
        """
        if not leader:
            # An election is under way, and the node will name the new leader.
            self._next_at = now + max(SCOUT_STALE_S, self._pause_s(now))
        elif leader == self._leader:
            self._go_on(now)
        else:
            address = next((address for address, node_id in self._node_at.items() if node_id == leader), leader)
            others = [
                other
                for other in self._order
                if other != address and (other in self._endpoints or other in self._members)
            ]
            self._order = [*others, address] if self._in_vain(address) else [address, *others]
            self._try_all(now)
        self._leader = leader

    def found(self, address: str, node_id: str) -> None:
        """The node at ``address`` leads."""
        self._node_at[address] = node_id
        self._failures = {other: failure for other, failure in self._failures.items() if self._in_vain(other)}

    def all_failed_with(self) -> type[CoordinationError] | None:
        """The type of error, if every endpoint refused this client for the same reason."""
        kinds = {failure.kind if (failure := self._failures.get(address)) else None for address in self._endpoints}
        return kinds.pop() if len(kinds) == 1 else None

    def trouble(self, connected: str, leading: bool) -> Trouble:
        if leading:
            return Trouble(f"{connected} did not answer")
        parts = [f"{address}: {failure.text}" for address, failure in sorted(dict(self._failures).items())]
        return Trouble("; ".join(parts), self.all_failed_with())
