"""Decides which node to try next, and when, while searching for the Raft leader. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from tenure.cluster.client.replies import FailureInfo
from tenure.core.limits import ELECTION_TIMEOUT_S
from tenure.runtime.errors import CoordinationError

# If a connection attempt takes longer than this, the next one starts in parallel. Later ones wait longer,
# because the cause may be that the nodes are overloaded with handshakes.
HEDGE_S: Final = 0.15
# How long the client waits for a connected follower to announce the new leader before it tries other nodes. After
# the leader has died, the election ends a little later than one election timeout.
ANNOUNCEMENT_WAIT_S: Final = 1.5 * ELECTION_TIMEOUT_S
# A client that is still connected to a silent leader hears no announcement, so it asks the other nodes this often.
ASK_AGAIN_S: Final = 0.3
PAUSE_MIN_S: Final = 0.2
PAUSE_MAX_S: Final = 5.0
# The maximum backoff is this fraction of the outage's duration so far.
BACKOFF_FRACTION: Final = 0.5
# A new call makes the client try every address again, but no sooner than this after the last attempt.
SEARCH_AGAIN_MIN_S: Final = 0.4
FAILURES_SHOWN_MAX: Final = 8


@dataclass(slots=True)
class _Failure:
    text: str
    kind: type[CoordinationError] | None


class LeaderSearch:
    """The state of a client's search for the Raft leader.

    The client first tries every address once, in random order. After that it backs off for a random time that grows
    with the length of the outage. This keeps the load from many clients low, both while the nodes are down and when
    they come back.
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
        self._untried = 0

    @property
    def addresses(self) -> Sequence[str]:
        """All addresses that a search may try."""
        return self._order

    def learn(self, addresses: Sequence[str]) -> None:
        """Update the list of members, which the client tries in addition to its configured endpoints."""
        self._members = list(addresses)
        self._update_order()

    def discovered(self, endpoints: list[str], now: float) -> bool:
        """Replace the endpoints. Returns whether there is a new one, which is then due immediately."""
        before = set(self._order)
        self._endpoints = endpoints
        self._update_order()
        new = [address for address in self._order if address not in before]
        if new:
            self._order = [*new, *(address for address in self._order if address in before)]
            self._try_all(now)
        return bool(new)

    def _update_order(self) -> None:
        """Add the new addresses, and forget those that are neither endpoints nor members any more."""
        wanted = dict.fromkeys([*self._members, *self._endpoints])
        self._order = list(dict.fromkeys([*(address for address in self._order if address in wanted), *wanted]))
        self._failures = {address: failure for address, failure in self._failures.items() if address in wanted}
        self._node_at = {address: node_id for address, node_id in self._node_at.items() if address in wanted}

    def begin(self, now: float, lost: str = "") -> None:
        """Start a new search. ``lost`` is the address of the leader that was just lost, if any.

        That address is tried after the other members, and addresses that have only ever failed are tried last. Members
        come before spares, because they are the first to learn of a new leader.
        """
        self._began = now
        self._leader = ""
        self._order.sort(key=lambda address: (self._never_reached(address), address == lost, self._is_spare(address)))
        self._try_all(now)

    def shorten_backoff(self, now: float) -> bool:
        """Cut a long backoff short for a new call, and return whether the next attempt was moved forward."""
        if now - self._last_at > PAUSE_MAX_S:
            self.begin(now)
            return True
        at = max(now, self._last_at + SEARCH_AGAIN_MIN_S)
        if at >= self._next_at:
            return False
        self._try_all(at)
        return True

    def _try_all(self, at: float) -> None:
        self._untried = len(self._order)
        self._next_at = at

    def _is_spare(self, address: str) -> bool:
        return self._node_at.get(address, address) not in self._members

    def _never_reached(self, address: str) -> bool:
        return address in self._failures and address not in self._node_at

    def next(self, now: float, connected: str, dialling: Collection[str], *, leading: bool = False) -> str:
        """Return the address to connect to now, or an empty string if no attempt is due.

        A node can have both a name and an IP address, and closes a client's connection when it gets a newer one. So
        this skips all known addresses of the nodes that are being dialled, and of a connected node that is ``leading``.
        """
        if now < self._next_at:
            return ""
        if connected and not leading and self._leader in dialling and self._leader in self._endpoints:
            # The leader is only slow, or the connected node will announce the next one. More handshakes would not help.
            self._next_at = now + ANNOUNCEMENT_WAIT_S
            return ""
        busy_nodes = {self._node_at.get(address) for address in dialling}
        if leading:
            busy_nodes.add(self._node_at.get(connected))
        for address in self._order:
            is_in_use = address == connected or address in dialling
            if not is_in_use and self._node_at.get(address, address) not in busy_nodes:
                self._order.remove(address)
                self._order.append(address)
                self._untried -= 1
                self._last_at = now
                self._next_at = now + HEDGE_S * max(1, len(dialling))
                return address
        self._next_at = now + self._pause_s(now)
        return ""

    def wait_s(self, now: float) -> float:
        """Return the seconds until ``next`` may return an address."""
        return max(0.0, self._next_at - now)

    def failed(
        self, address: str, text: str, kind: type[CoordinationError] | None, now: float, *, at_follower: bool
    ) -> None:
        """Record a failed attempt. ``at_follower`` means that the client is connected to a node that does not lead."""
        self._failures[address] = _Failure(text, kind)
        if at_follower and address in self._node_at:
            # This node is down. If it was the leader, an election is in progress, and the connected node will announce
            # the winner.
            self._next_at = now + ANNOUNCEMENT_WAIT_S
        else:
            self._schedule_next(now)

    def _schedule_next(self, now: float) -> None:
        self._next_at = now if self._untried > 0 else now + self._pause_s(now)

    def _pause_s(self, now: float) -> float:
        """Return a random backoff, up to a limit that grows with the length of the outage."""
        return self._random.uniform(0.0, min(PAUSE_MAX_S, max(PAUSE_MIN_S, BACKOFF_FRACTION * (now - self._began))))

    def reached(self, address: str, node_id: str, leader: str, now: float) -> None:
        """Record that the node at ``address`` is not the leader. ``leader`` is the node it redirects to, if any."""
        self._node_at[address] = node_id
        self._failures[address] = _Failure("it is not the Raft leader, and knows no reachable one", None)
        self.named("" if leader == node_id else leader, now)

    def hung_up(self, now: float) -> None:
        """Record that the client has closed its connection to the node that it has just reached."""
        self._next_at = min(self._next_at, now + ASK_AGAIN_S)

    def named(self, leader: str, now: float) -> None:
        """Follow a node's hint that ``leader`` is the node id of the Raft leader.

        The client connects immediately to the address at which that node responded before, or else to the node id
        itself. With port mapping, the node id may not be reachable from this client. The other addresses are then tried
        next, and in later searches that node id waits for its turn. An endpoint never waits, because discovery can list
        a replica before it listens.
        """
        if not leader:
            # An election is in progress, and the connected node will announce the winner.
            self._next_at = now + max(ANNOUNCEMENT_WAIT_S, self._pause_s(now))
        elif leader == self._leader and leader in self._endpoints:
            # The other endpoints would only name it again.
            self._order = list(dict.fromkeys([leader, *self._order]))
            self._next_at = now + self._pause_s(now)
        elif leader == self._leader:
            self._schedule_next(now)
        else:
            address = next((address for address, node_id in self._node_at.items() if node_id == leader), leader)
            wanted = {address, *self._endpoints, *self._members}
            known = [each for each in self._order if each in wanted]
            promising = address in self._endpoints or not self._never_reached(address)
            self._order = list(dict.fromkeys([address, *known] if promising else [*known, address]))
            self._try_all(now)
        self._leader = leader

    def found(self, address: str, node_id: str) -> None:
        """Record that the node at ``address`` is the leader."""
        self._node_at[address] = node_id
        self._failures = {other: failure for other, failure in self._failures.items() if self._never_reached(other)}

    def all_failed_with(self) -> type[CoordinationError] | None:
        """Return the exception type if every endpoint rejected this client with the same type, otherwise None."""
        kinds = {failure.kind if (failure := self._failures.get(address)) else None for address in self._endpoints}
        return kinds.pop() if len(kinds) == 1 else None

    def failure_info(self, connected: str, leading: bool, problem: str = "") -> FailureInfo:
        """Describe the failures. ``problem`` is a cause that the connector knows of."""
        if leading:
            return FailureInfo(f"{connected} did not respond")
        parts = [f"{address}: {failure.text}" for address, failure in sorted(dict(self._failures).items())]
        return FailureInfo("; ".join(filter(None, [problem, *parts[:FAILURES_SHOWN_MAX]])), self.all_failed_with())
