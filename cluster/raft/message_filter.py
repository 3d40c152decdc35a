"""Detects stale Raft messages."""

from __future__ import annotations

from math import inf
from typing import Any

from tenure.cluster._peer import MessageFilterFields
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine


class MessageFilter(MessageFilterFields):
    """Checks each incoming message against the current connection and term."""

    def __init__(self, engine: PysyncobjEngine, leader: Replication) -> None:
        self._engine = engine
        self._leader = leader
        self._newest: tuple[int, float] = (0, -inf)

    # Safeguard "current_connection_only": late messages from a replaced connection are not processed.
    def is_from_current_connection(self, peer: Peer, message: list[Any]) -> bool:
        """Return whether a message belongs to the peer's current connection and arrived in order.

        The network layer keeps one connection per peer, and this check drops any stale message that still gets through:
        a response to a message sent before the connection was opened, or an append that is older than the leader's
        latest one. pysyncobj keeps reading a replaced connection alongside the new one.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        if not peer.connected:
            return False
        kind = message[0]
        if kind in m.FROM_LEADER:
            # A term has only one leader, and that leader's timestamps never decrease.
            stamp = (message[1], message[m.SENT])
            if stamp < self._newest and message[1] == self._newest[0]:
                return False
            if stamp > self._newest:
                self._newest = stamp
        elif kind in m.ANSWERS and message[m.SENT] < peer.connected_at:
            return False
        return True

    # Safeguard "step_down": a deposed leader does not keep acting as the leader.
    def shows_later_term(self, message: list[Any]) -> bool:
        """Return whether a response has a higher term, which makes this node step down. pysyncobj ignores this case.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        return message[0] in m.ANSWERS and message[1] > self._engine.term

    # Safeguard "response_term_check": acknowledgments from an earlier term cannot commit entries.
    def is_from_current_term(self, message: list[Any]) -> bool:
        """Return False for a response from another term, or to a message sent before this node became the leader.

        pysyncobj's responses carry no term, so a delayed response from an earlier term can wrongly advance a follower's
        match index. The timestamp is checked as well, because a follower that has already reached the new term rejects
        an old append with that new term.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        return message[0] not in m.ANSWERS or (
            message[1] == self._engine.term and message[m.SENT] >= self._leader.leading_since
        )
