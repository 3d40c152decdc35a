"""Which messages are too old to count."""

from __future__ import annotations

from math import inf
from typing import Any

from tenure.cluster._peer import MessageFilterFields
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine


class MessageFilter(MessageFilterFields):
    """Each method looks at one message and its sender."""

    def __init__(self, engine: PysyncobjEngine, leader: Replication) -> None:
        self._engine = engine
        self._leader = leader
        self._newest: tuple[int, float] = (0, -inf)

    # hazard: oneconn
    def is_of_this_connection(self, peer: Peer, message: list[Any]) -> bool:
        """A peer is heard over one connection, in order. The network keeps one per peer, and this drops what it may still let through.

        pysyncobj reads a peer's replaced connection beside the new one (s10). An answer to something that was sent before this connection
        began is out of date. So is an append that was sent before the leader's last one.
        """
        if not peer.connected:
            return False
        kind = message[0]
        if kind in m.FROM_LEADER:
            # One term has one leader, and its clock only goes up.
            stamp = (message[1], message[m.SENT])
            if stamp < self._newest and message[1] == self._newest[0]:
                return False
            if stamp > self._newest:
                self._newest = stamp
        elif kind in m.ANSWERS and message[m.SENT] < peer.connected_at:
            return False
        return True

    # hazard: stepdown
    def shows_later_term(self, message: list[Any]) -> bool:
        """A node that meets a later term follows it, also a leader that finds it in an answer. pysyncobj's leader ignores it there."""
        return message[0] in m.ANSWERS and message[1] > self._engine.term

    # hazard: ackterm
    def is_of_this_term(self, message: list[Any]) -> bool:
        """An answer counts in the term in which it was given, and for the leadership that it answers.

        pysyncobj's answers carry no term. One that this leader was waiting for in an earlier term raises what a follower is believed to
        have (s03). A refusal may even be of this term, from a follower that reached it first.
        """
        return message[0] not in m.ANSWERS or (
            message[1] == self._engine.term and message[m.SENT] >= self._leader.leading_since
        )
