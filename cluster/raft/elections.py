"""When this node stands for election, and whom it votes for.

pysyncobj raises the term, asks for votes and counts them. What is here decides whether it may.
"""

from __future__ import annotations

import itertools
import logging
from typing import Any, Final

from tenure.cluster._peer import ElectionsFields
from tenure.cluster.platform.ports import Hello, boot_of
from tenure.cluster.raft import messages as m
from tenure.cluster.raft.members import Members
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import FOLLOWER, LEADER, PysyncobjEngine
from tenure.cluster.raft.raft_log import RaftLog
from tenure.cluster.raft.runtime import Runtime

logger = logging.getLogger(__name__)

QUICK_SPREAD: Final = 0.3
"""Followers that lose their leader's connection stand one after the other, within this part of the timeouts' range."""
FIRST_TURN: Final = 0.02
"""The first waits for this part, since the others may have heard the leader a moment later."""


class Elections(ElectionsFields):
    """This node's view of the raft leader, its own elections, and its votes.

    Attributes:
        heard_at: when this node last heard the raft leader.
        timeout_s: it stands for election when it has heard no leader for this long.
    """

    def __init__(self, runtime: Runtime, engine: PysyncobjEngine, log: RaftLog, members: Members) -> None:
        self._runtime = runtime
        self._engine = engine
        self._log = log
        self._members = members
        self._clock = runtime.clock
        now = runtime.clock()
        self.heard_at = self._began_at = self._still_until = now
        self.timeout_s = runtime.config.election_max_s
        self._voters: tuple[int, set[str]] = (0, set())
        # Higher than in any earlier life of this node: answers to those count for nothing now.
        self._round = int(now * 1000)
        self._asked_round = -1
        self._grants: set[str] = set()
        # The term and the process of the leader that this node heard last, and the last term whose leader is known to be dead.
        self._followed: tuple[int, object] = (-1, None)
        self._ended_term = -1

    def start(self) -> None:
        self.heard_at = self._clock()
        if self._members.names == (self._runtime.node_id,):
            self._engine.election_deadline = self.heard_at
        else:
            # Random already for the first leader: followers that wait equally long stand at the same moment and split the votes.
            self.timeout_s = self._runtime.election_timeout()
            self._engine.election_deadline = self.heard_at + self.timeout_s

    def postpone(self) -> None:
        """Wait for a new random time from now on."""
        self._engine.election_deadline = self._clock() + self._runtime.election_timeout()

    def may_stand(self) -> bool:
        return not self._log.installing and self._members.may_stand()

    # The leader, as this node knows it.

    def become_follower(self, term: int, why: str) -> None:
        """Follow nobody yet in ``term``, which is the current one or a later one."""
        engine = self._engine
        if term > engine.term:
            engine.save_term(term, None)
        if engine.role != FOLLOWER:
            logger.info("raft.step_down node=%s term=%d why=%s", self._runtime.node_id, term, why)
            self.postpone()
        engine.role, engine.leader = FOLLOWER, None
        self._runtime.update_role()

    def follow(self, leader: Peer, term: int) -> None:
        """An append shows who leads in ``term``."""
        engine = self._engine
        if term > engine.term:
            engine.save_term(term, None)
        elif engine.role == LEADER:
            self._runtime.stop(f"{leader.id} also leads in term {term}: one term has two leaders")
            return
        logger.info("raft.follow node=%s leader=%s term=%d", self._runtime.node_id, leader.id, term)
        engine.role, engine.leader = FOLLOWER, leader.node
        self._followed = (term, leader.hello and leader.hello.boot)
        # Answers to this node's own question are out of date.
        self._round += 1
        self._runtime.update_role()

    # hazard: stickiness
    def _has_leader(self) -> bool:
        """Nobody votes within the shortest election timeout of hearing a leader, and neither does a leader that a majority follows.

        Otherwise a node that cannot hear the others could depose a healthy leader. ``Replication.has_fresh_majority`` relies on this too.
        Only an election that the leader itself asked for is answered at any time.
        """
        since = self._clock() - self._runtime.config.election_min_s
        if self._engine.role == LEADER:
            return self._members.majority_answered(since)
        return (self.heard_at > since and not self._leader_ended()) or self._keeps_still()

    def _leader_ended(self) -> bool:
        """A process that has ended relies on no promise, and no other process can lead in its term."""
        return self._ended_term == self._engine.term

    def node_ended(self, boot_key: bytes) -> None:
        """See ``ports.ReplicatedLog``."""
        term, boot = self._followed
        if boot_of(boot_key) == boot:
            self._end_term(term)

    def on_leader_ended(self, peer: Peer, message: list[Any]) -> None:
        self._end_term(message[1])

    def _end_term(self, term: int) -> None:
        if term != self._engine.term or self._ended_term == term or self._engine.role == LEADER:
            return
        self._ended_term = term
        logger.info("raft.leader_ended node=%s term=%d", self._runtime.node_id, term)
        # Every node passes the news on, so that it arrives before this node's request for votes.
        for peer in self._members.voters:
            self._runtime.send(peer.id, m.encode(m.LEADER_ENDED, term))
        self.campaign()

    # hazard: stickiness
    def _keeps_still(self) -> bool:
        """After its start a node neither votes nor stands for the shortest election timeout, or for that of a peer if it is longer.

        Before it restarted it may have answered a leader that still counts on it, and its own timeout may have been longer then.
        """
        return self._clock() < self._still_until

    def connected(self, hello: Hello) -> None:
        silence_ms = hello.info.get("silence_ms")
        if isinstance(silence_ms, int):
            self._still_until = max(self._still_until, self._began_at + silence_ms / 1000.0)

    def disconnected(self, peer: Peer) -> None:
        """A follower that loses its leader's connection stands as soon as others may vote. If only the connection is gone they refuse."""
        if self._engine.leader is peer.node and not self._runtime.stopped:
            config = self._runtime.config
            voters = self._members.voters
            # The greatest id goes first, as in ``_give_way``.
            before = sum(other.connected and other.id > self._runtime.node_id for other in voters)
            spread = (config.election_max_s - config.election_min_s) * (
                FIRST_TURN + QUICK_SPREAD * before / max(1, len(voters))
            )
            silence_s = 0.0 if self._leader_ended() else config.election_min_s
            soonest = max(self.heard_at + silence_s, self._clock()) + spread
            self._engine.election_deadline = min(self._engine.election_deadline, soonest)
            self._runtime.arm_timer()

    # Standing for election.

    def campaign(self, forced: bool = False) -> None:
        """Stand for election, after asking whether this node would win. ``forced``: the leader asked for it."""
        if self._asks_first(forced):
            self._ask()
        else:
            self._stand(forced)

    # hazard: prevote
    def _asks_first(self, forced: bool) -> bool:
        """Before it raises its term, a node asks the others whether they would vote for it.

        Without this, a node that was paused or cannot hear comes back with a higher term and deposes a healthy leader (R5, s18).
        """
        return not forced and self._members.majority > 1 and self.may_stand()

    def _ask(self) -> None:
        self._round += 1
        self._asked_round = self._round
        self._grants = set()
        self.postpone()
        self._engine.leader = None
        for peer in self._members.voters:
            if peer.connected:
                self._send_question(peer)
        self._runtime.update_role()

    def _send_question(self, peer: Peer) -> None:
        last_term, last_index = self._log.last
        self._runtime.send(peer.id, m.encode(m.PRE_VOTE, self._engine.term, self._round, last_index, last_term))

    def _stand(self, forced: bool = False) -> None:
        if not forced and self._keeps_still():
            self.postpone()
            self._engine.election_deadline = max(self._still_until, self._engine.election_deadline)
            return
        if not self.may_stand():
            self.postpone()
            return
        self._engine.voters = {peer.node for peer in self._members.voters}
        if not self._engine.stand(forced):
            self.postpone()
        self._runtime.update_role()

    def on_timeout_now(self, peer: Peer, message: list[Any]) -> None:
        """The leader asks this node to take over."""
        if message[1] >= self._engine.term and self._engine.leader is peer.node:
            self.campaign(forced=True)

    def on_pre_grant(self, peer: Peer, message: list[Any]) -> None:
        _, term, round_ = message
        if round_ != self._round or self._engine.role == LEADER or peer not in self._members.voters:
            return
        if term > self._engine.term:
            # The election must be in a higher term than the voters'.
            self.become_follower(term, "a voter is in a later term")
        self._grants.add(peer.id)
        if len(self._grants) + 1 >= self._members.majority:
            self._round += 1
            self._stand()

    def on_vote(self, peer: Peer, message: list[Any]) -> None:
        # It was a member when it was asked, and may not be one any more.
        if self._is_first_vote(peer, message[1]) and peer in self._members.voters:
            self._engine.voters = {each.node for each in self._members.voters}
            self._engine.vote_received(peer.node, message[1])
            self._runtime.update_role()

    # hazard: voteid
    def _is_first_vote(self, peer: Peer, term: int) -> bool:
        """One vote per voter and term.

        pysyncobj counts answers, not voters: a vote that arrives twice can elect the leader of a minority (s15).
        """
        if term != self._engine.term:
            return False
        if self._voters[0] != term:
            self._voters = (term, set())
        first = peer.id not in self._voters[1]
        self._voters[1].add(peer.id)
        return first

    # Voting.

    def _may_vote(self, term: int, forced: bool) -> bool:
        return (forced or not self._has_leader()) and self._members.may_vote(term)

    def on_pre_vote(self, peer: Peer, message: list[Any]) -> None:
        _, term, round_, last_index, last_term = message
        own_term = self._engine.term
        if (last_term, last_index) >= self._needed_log(peer) and self._may_vote(max(term, own_term) + 1, False):
            self._runtime.send(peer.id, m.encode(m.PRE_GRANT, own_term, round_))
            if (last_term, last_index, peer.id) > (*self._log.last, self._runtime.node_id):
                self._give_way()
        elif (
            self._asked_round == self._round
            and (last_term, last_index) < self._log.last
            and peer.id not in self._grants
        ):
            # The peer cannot win. It may have ignored this node's question because it still had a leader, and now it has none.
            self._send_question(peer)

    def on_request_vote(self, peer: Peer, message: list[Any]) -> None:
        _, term, last_index, last_term, forced = message
        if self._may_vote(term, forced):
            self._vote(peer, term, last_index, last_term)
        if (self._runtime.meta.term, self._runtime.meta.voted_for) == (term, peer.id):
            self._give_way()

    def _vote(self, peer: Peer, term: int, last_index: int, last_term: int) -> None:
        engine = self._engine
        if term > engine.term and engine.role != FOLLOWER:
            logger.info("raft.step_down node=%s term=%d why=%s asks for votes", self._runtime.node_id, term, peer.id)
        if (last_term, last_index) >= self._needed_log(peer):
            # pysyncobj compares with the whole log.
            last_term, last_index = max((last_term, last_index), self._log.last)
        was_leader = engine.role == LEADER
        engine.vote_requested(peer.node, term, last_index, last_term)
        if was_leader and engine.role != LEADER:
            self.postpone()
        self._runtime.update_role()

    def _give_way(self) -> None:
        """Of several nodes that ask at the same time, one goes first: the one with the longer log, or else the greater id.

        The others ignore the answers to their own question. If they stood as well, one after the other, on a slow network they would
        depose each other term by term. Each gives way once and asks again when its time is over: the other may be unable to win.
        """
        if self._asked_round == self._round:
            self._round += 1
            self.postpone()

    # hazard: unlisted
    def _needed_log(self, candidate: Peer) -> tuple[int, int]:
        """Term and index of the last entry that a candidate must have: the last entry that may be committed because this node has it.

        Usually that is the last entry of the log. For a node whose own removal is in its log, it is the last one before the removal:
        whoever has the removal does not count this node, and whoever lacks it needs this node's vote. Otherwise a leader of two that
        removes the other, and loses that entry with its power, is never elected again: the other has the longer log and does not stand.

        Why this is safe: a majority of the n - 1 new members and a majority of the n old ones share a node other than the removed one.
        So if the removal was committed, nobody without it finds a majority of the old members. Of two members, nothing is committed
        without both. Then the candidate may lack entries since their list began, but none from before.
        """
        me, log, removal = self._runtime.node_id, self._log, 0
        for older, newer in itertools.pairwise(self._members.lists):
            if me in older.names and me not in newer.names:
                before, removal = older, newer.index
        if not removal or self._members.listed:
            return log.last
        index = removal - 1
        if set(before.names) == {me, candidate.id}:
            index = min(index, max(before.index, log.commit_index, log.first))
        return log.term_at(index), index
