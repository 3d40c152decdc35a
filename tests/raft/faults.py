"""Messages that arrive twice, and state machines that fail once."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection
from typing import Final

from tenure.cluster.raft.messages import ANSWERS, decode
from tests.raft.lab import Link
from tests.raft.returning_leaders import Returns

INSIDE: Final = frozenset({"ChangedTooEarly", "CommittedRemoved", "OldConnection", "PiecesMixed", "StoodUnread"})
"""Damage in one node that another piece of its variant, or another node, would mend before anybody is hurt."""


class Faults(Returns):
    """``unread``: senders of the messages that a node has not read yet, while its timers fire after a pause."""

    def __init__(self, *args: object, **kwargs: object) -> None:
        self.unread: dict[str, Collection[str]] = {}
        super().__init__(*args, **kwargs)

    def echo(self, receiver: str, sender: str, link: Link, payload: bytes) -> None:
        """Deliver a message again that was sent on this connection or an earlier one."""
        node = self[receiver]
        if sender not in node.net.links:
            return
        kind, term = decode(payload)[:2]
        if node.net.links[sender] is link or kind not in ANSWERS or term != node.raft.term:
            node.net.on_frame(sender, payload)
            return
        before = self.believed(receiver, sender)
        node.net.on_frame(sender, payload)
        if (after := self.believed(receiver, sender)) != before:
            text = f"{receiver} believed {before} of {sender}, and {after} after an answer that an older connection had brought"
            self.damage("OldConnection", text)

    def believed(self, name: str, other: str) -> tuple[object, ...]:
        peer = self[name].raft._members.peers[other]
        return peer.match, peer.next, peer.answered, tuple(peer.in_flight)

    def damage(self, rule: str, what: str) -> None:
        assert rule in INSIDE
        if self.profile.inside:
            self.checker.fail(rule, what)

    def some_failure(self) -> None:
        """A state machine will fail in the middle of its next command or snapshot."""
        node = self[self.some()]
        if node.alive:
            node.machine.fails = True

    def failed(self, name: str) -> None:
        """A node stopped because its state machine failed. It is started again."""
        self[name].fatal.clear()
        self.died(name)

    @abstractmethod
    def died(self, name: str) -> None: ...
