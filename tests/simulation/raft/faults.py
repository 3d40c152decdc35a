"""Simulated faults: duplicated messages and transient state machine failures."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection
from typing import Final

from tenure.cluster.raft.messages import ANSWERS, decode
from tests.simulation.raft.lab import Link
from tests.simulation.raft.returning_leaders import LeaderReturns

INSIDE: Final = frozenset({"ChangedTooEarly", "CommittedRemoved", "OldConnection", "PiecesMixed", "StoodUnread"})
"""Violations inside a single node that another safeguard or another node would repair before a client is affected."""


class Faults(LeaderReturns):
    """Injects duplicated messages and state machine failures.

    Attributes:
        unread: for each node that is resuming from a pause, the senders whose messages it has not read yet.
    """

    def __init__(self, *args: object, **kwargs: object) -> None:
        self.unread: dict[str, Collection[str]] = {}
        super().__init__(*args, **kwargs)

    def echo(self, receiver: str, sender: str, link: Link, payload: bytes) -> None:
        """Redeliver a message that was sent on the current connection or on an earlier one."""
        node = self[receiver]
        if sender not in node.net.links:
            return
        kind, term = decode(payload)[:2]
        if node.net.links[sender] is link or kind not in ANSWERS or term != node.raft.term:
            node.net.on_frame(sender, payload)
            return
        before = self.replication_state(receiver, sender)
        node.net.on_frame(sender, payload)
        if (after := self.replication_state(receiver, sender)) != before:
            text = f"a stale reply changed {receiver}'s replication state for {sender} from {before} to {after}"
            self.damage("OldConnection", text)

    def replication_state(self, name: str, other: str) -> tuple[object, ...]:
        peer = self[name].raft._members.peers[other]
        return peer.match, peer.next, peer.answered, tuple(peer.in_flight)

    def damage(self, rule: str, what: str) -> None:
        assert rule in INSIDE
        if self.profile.inside:
            self.checker.fail(rule, what)

    def random_machine_failure(self) -> None:
        """Make a random node's state machine fail while it applies its next command or snapshot."""
        node = self[self.random_node()]
        if node.alive:
            node.machine.fails = True

    def failed(self, name: str) -> None:
        """Restart a node that stopped because its state machine failed."""
        self[name].fatal.clear()
        self.died(name)

    @abstractmethod
    def died(self, name: str) -> None: ...
