"""Giving leadership to another member: on request, or because this node's disk hangs."""

from __future__ import annotations

import logging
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

logger = logging.getLogger(__name__)

Settled = Callable[[ChangeOutcome], None]

DONE: Final = ChangeOutcome("done")
UNSURE: Final = ChangeOutcome("unsure")

PATIENCE_ROUNDS: Final = 20
"""A leader whose disk hangs steps down only after this many of the longest election timeouts: 12 s by default. Its successor must have
been connected for as long."""

SUCCESSOR_LAG_MAX: Final = 64
"""Entries. Nothing is proposed during a transfer, so the new leader must catch up quickly."""

DOUBLINGS_MAX: Final = 8


def refused(text: str, hint: str, *, again: bool = False) -> ChangeOutcome:
    return ChangeOutcome("refused", text, hint, again)


class LeaderTransfer(LeaderTransferFields):
    """Proposals wait, the new leader catches up, then it is asked to stand for election. All this takes one election timeout at most."""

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
            settled(refused("there is no other member to take over", "add one first"))
        elif not leads:
            settled(UNSURE)
        elif not self.start(to, settled):
            hint = (
                "the new leader must be connected and up to date, and no other transfer may be running; try again soon"
            )
            settled(
                refused(f"{to} cannot take over now" if to else "no other member can take over now", hint, again=True)
            )

    def start(self, to: str | None, settled: Settled | None = None) -> bool:
        """Transfer leadership to ``to``, or to the member that is furthest if None. ``settled`` is called when it has ended.

        Nothing is proposed for at most the longest election timeout. If the transfer fails this node goes on leading. But once the other
        member was asked, ``has_fresh_majority`` is false for the rest of the term.

        Returns False, changing nothing, if this node does not lead, a transfer is under way, or the target is not a connected member.
        """
        if not self._leader.leads or self._target is not None:
            return False
        able = [peer for peer in self._members.voters if peer.connected and peer.voter and to in (None, peer.id)]
        if not able:
            return False
        target = max(able, key=lambda peer: peer.match)
        self._target, self._asked, self._settled = target, False, settled
        self._leader.paused = True
        logger.info("raft.handover node=%s to=%s term=%d", self._runtime.node_id, target.id, self._engine.term)
        self._runtime.later(self._runtime.config.election_max_s, self._give_up, self._engine.term)
        self.answered(target)
        return True

    def answered(self, peer: Peer) -> None:
        """Ask the new leader to stand for election once it has the whole log."""
        if peer is self._target and not self._asked and peer.match == self._runtime.journal[-1][1]:
            self._asked = True
            # From here on the others vote for it at any time, although they hear this leader.
            self._leader.trusted = False
            self._runtime.send(peer.id, m.encode(m.TIMEOUT_NOW, self._engine.term))

    def _give_up(self, term: int) -> None:
        leads = self._leader.leads
        if self._target is not None and self._engine.term == term:
            if leads:
                logger.warning("raft.handover_failed node=%s to=%s", self._runtime.node_id, self._target.id)
            self._target, self._leader.paused = None, False
        if leads and self._target is None:
            self._end(refused("the other member did not take over in time", "try again soon", again=True))

    def _end(self, outcome: ChangeOutcome) -> None:
        settled, self._settled = self._settled, None
        if settled is not None:
            settled(outcome)

    def leadership_began(self) -> None:
        self._target, self._attempts = None, 0

    def leadership_ended(self) -> None:
        self._end(DONE)

    def leave_if_disk_hangs(self, now: float) -> None:
        """Transfer leadership to another member if this node's disk hangs.

        A failed attempt costs the rest of the term its reads from memory, so each attempt comes after twice the time of the one before.
        """
        config, journal = self._runtime.config, self._runtime.journal
        patience_s = PATIENCE_ROUNDS * config.election_max_s
        if now - self._leader.leading_since < patience_s * 2 ** min(self._attempts, DOUBLINGS_MAX):
            return
        last, behind = journal[-1][1], journal.unsettled_bytes
        # The others go on without this node's disk. What it does not take stays in memory, and no snapshot can shorten the log.
        if behind <= config.compact_bytes:
            return
        able = [
            peer
            for peer in self._members.voters
            if peer.voter
            and peer.connected
            and now - peer.connected_at >= patience_s
            and last - peer.match <= SUCCESSOR_LAG_MAX
        ]
        if able:
            logger.error(
                "raft.disk_behind node=%s bytes=%d hint=its disk hangs or is too slow", self._runtime.node_id, behind
            )
            self._attempts += 1
            self.start(max(able, key=lambda peer: (peer.match, peer.id)).id)
