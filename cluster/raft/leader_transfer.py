"""Transfers leadership to another member, either on request or because the leader's disk has stalled."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tenure.cluster._peer import LeaderTransferFields
from tenure.cluster.platform.ports import ChangeOutcome
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import PysyncobjEngine
from tenure.cluster.raft.runtime import Runtime
from tenure.runtime import logs
from tenure.runtime.backoff import doubled

logger = logs.Logger(__name__)

Settled = Callable[[ChangeOutcome], None]

DONE: Final = ChangeOutcome("done")
UNSURE: Final = ChangeOutcome("unsure")

DISK_STALL_TIMEOUTS: Final = 6
"""How long a leader with a stalled disk waits before it may transfer leadership, in maximum election timeouts.

The node must have been the leader, and its successor must have been connected, for this long (12 s by default).
"""

SUCCESSOR_LAG_MAX: Final = 64
"""Maximum number of entries by which a successor may lag. Proposals are paused until it catches up."""

BACKOFF_FACTOR_MAX: Final = 256
"""The longest wait before another automatic transfer, as a multiple of the first."""


def refused(text: str, hint: str, *, again: bool = False) -> ChangeOutcome:
    return ChangeOutcome("refused", text, hint, again)


class LeaderTransfer(LeaderTransferFields):
    """Pauses proposals, waits for the target to catch up, and then tells it to start an election.

    The transfer is aborted if it takes longer than the maximum election timeout.
    """

    def __init__(self, runtime: Runtime, engine: PysyncobjEngine, members: Members, leader: Replication) -> None:
        self._runtime = runtime
        self._engine = engine
        self._members = members
        self._leader = leader
        self._target: Peer | None = None
        self._asked = False
        self._settled: Settled | None = None
        self._attempts = 0

    def request(self, to: str | None, settled: Settled) -> None:
        """See ``ports.ReplicatedLog``."""
        leads = self._leader.leads
        if to == self._runtime.node_id and leads:
            settled(DONE)
        elif to is not None and to not in self._members.names:
            settled(refused(f"{to} is not a member", f"the members are {', '.join(self._members.names)}"))
        elif self._members.majority == 1 and leads:
            settled(refused("there is no other member to transfer leadership to", "add a member first"))
        elif not leads:
            settled(UNSURE)
        elif not self.start(to, settled):
            text = f"{to} cannot take over now" if to else "no other member can take over now"
            hint = (
                "the new leader must be connected and up to date, and no other transfer may be in progress; "
                "try again shortly"
            )
            settled(refused(text, hint, again=True))

    def start(self, to: str | None, settled: Settled | None = None) -> bool:
        """Start transferring leadership to ``to``, or to the most up-to-date member if ``to`` is None.

        ``settled`` is called with the outcome. Proposals are paused for at most the maximum election timeout. If the
        transfer fails, this node remains the leader, but once it has sent TIMEOUT_NOW, ``has_fresh_majority`` is false
        for the rest of the term.

        Returns False and does nothing if this node is not the leader, another transfer is in progress, or the target is
        not a connected member.
        """
        if not self._leader.leads or self._target is not None:
            return False
        eligible = [peer for peer in self._members.voters if peer.connected and peer.voter and to in (None, peer.id)]
        if not eligible:
            return False
        # In an idle group, a member that has frozen is as up to date as the others.
        target = max(eligible, key=lambda peer: (peer.match, peer.answered))
        self._target = target
        self._asked = False
        self._settled = settled
        self._leader.paused = True
        logger.info("raft.transfer_started node=%s to=%s term=%d", self._runtime.node_id, target.id, self._engine.term)
        self._runtime.later(self._runtime.config.election_max_s, self._on_timeout, self._engine.term)
        self.answered(target)
        return True

    def answered(self, peer: Peer) -> None:
        """Send TIMEOUT_NOW to the target of the transfer once it has the whole log.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        if peer is self._target and not self._asked and peer.match == self._runtime.journal.last_index:
            self._asked = True
            # From now on, the other nodes may vote for the target even while they receive this leader's heartbeats.
            self._leader.trusted = False
            self._runtime.send(peer.id, m.encode(m.TIMEOUT_NOW, self._engine.term))

    def _on_timeout(self, term: int) -> None:
        leads = self._leader.leads
        if self._target is not None and self._engine.term == term:
            if leads:
                logger.warning("raft.transfer_failed node=%s to=%s", self._runtime.node_id, self._target.id)
            self._target = None
            self._leader.paused = False
        if leads and self._target is None:
            self._end(refused("the other member did not take over in time", "try again shortly", again=True))

    def _end(self, outcome: ChangeOutcome) -> None:
        settled, self._settled = self._settled, None
        if settled is not None:
            settled(outcome)

    def leadership_began(self) -> None:
        self._target = None
        self._attempts = 0

    def leadership_ended(self) -> None:
        self._end(DONE)

    def transfer_if_disk_stalled(self, now: float) -> None:
        """Transfer leadership to another member if this node's disk has stalled.

        Attempts back off exponentially, because after a failed transfer all reads must go through the log for the rest
        of the term.
        """
        config = self._runtime.config
        journal = self._runtime.journal
        min_wait_s = DISK_STALL_TIMEOUTS * config.election_max_s
        wait_s = doubled(min_wait_s, times=self._attempts, max_s=BACKOFF_FACTOR_MAX * min_wait_s)
        if now - self._leader.leading_since < wait_s:
            return
        last = journal.last_index
        behind = journal.unsettled_bytes
        # The followers can commit without the leader's disk. Unwritten entries then accumulate in the leader's memory,
        # and its log cannot be compacted.
        if behind <= config.compact_bytes:
            return
        eligible = [
            peer
            for peer in self._members.voters
            if peer.voter
            and peer.connected
            and now - peer.connected_at >= min_wait_s
            and last - peer.match <= SUCCESSOR_LAG_MAX
        ]
        if eligible:
            logger.error(
                "raft.disk_slow node=%s bytes=%d hint=this node's disk has stalled or is too slow",
                self._runtime.node_id,
                behind,
            )
            self._attempts += 1
            self.start(max(eligible, key=lambda peer: (peer.match, peer.id)).id)
