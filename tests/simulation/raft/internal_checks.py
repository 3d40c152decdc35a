"""Detects violations inside a node that would otherwise be repaired before they become visible from outside."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tenure.cluster.raft.elections import Elections
from tenure.cluster.raft.formats import SnapshotDecoder, decode_member_list
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.node import TIMER_LATE_S, RaftNode
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.snapshots import Identity, SnapshotReceiver
from tests.simulation.raft.variants import Variant

if TYPE_CHECKING:
    from tests.simulation.raft.world import Simulation


def watched(world: Simulation) -> Variant:
    """Return a variant whose nodes report the following violations to `world`.

    - PiecesMixed: a snapshot reassembled from intact chunks differs from the one that the leader sent.
    - CommittedRemoved: installing a snapshot removed committed entries that follow it in the log.
    - StoodUnread: a node started an election after a pause, although messages from its leader were waiting to be read.
    - ChangedTooEarly: a leader changed the membership before it had committed both an entry from its own term and the
      previous change.
    """

    class Receiver(SnapshotReceiver):
        def _install(self, peer: Peer, sent: float, identity: Identity, decoder: SnapshotDecoder) -> None:
            if decoder.crc != identity.crc:
                name = self._runtime.node_id
                world.damage("PiecesMixed", f"{name} received a snapshot of {identity.index} that was not sent")
            super()._install(peer, sent, identity, decoder)

        def _saved(self, identity: Identity, *args: Any) -> None:
            journal, name = self._runtime.journal, self._runtime.node_id
            had = world.checker.committed_through(journal)
            super()._saved(identity, *args)
            if journal[-1][1] < had:
                text = f"{name} had committed entries through {had}, but its log now ends at {journal[-1][1]}"
                world.damage("CommittedRemoved", text)

    class Listed(Members):
        def appended(self, index: int, command: bytes) -> None:
            raft = world[self._me].raft
            if raft.is_leader:
                log, names = raft._log, decode_member_list(index, command).names
                early = log.term_at(log.commit_index) != raft.term or self.lists[-1].index > log.commit_index
                if early and names != self.names:
                    world.damage("ChangedTooEarly", f"{self._me} changed the members from {self.names} to {names}")
            super().appended(index, command)

    late_s: dict[Any, float] = {}

    class Node(RaftNode):
        def _on_timer(self) -> None:
            late_s[self._elections] = self._runtime.clock() - self._timer_at
            super()._on_timer()

    class Candidate(Elections):
        def campaign(self, forced: bool = False) -> None:
            name, leader = self._runtime.node_id, self._engine.leader
            late = late_s.get(self, 0.0) >= TIMER_LATE_S
            if not forced and late and leader is not None and leader.id in world.unread.get(name, ()):
                world.damage("StoodUnread", f"{name} campaigns with unread messages from its leader {leader.id}")
            super().campaign(forced)

    return Variant("watched", {SnapshotReceiver: Receiver, Members: Listed, RaftNode: Node, Elections: Candidate})
