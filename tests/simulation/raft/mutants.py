"""Raft nodes with a deliberate bug or without a safeguard."""

from __future__ import annotations

from functools import partial
from typing import Any

from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import CALLED_METHODS, PysyncobjEngine
from tests.simulation.mutant import Mutant
from tests.simulation.raft.faults import INSIDE
from tests.simulation.raft.run import play
from tests.simulation.raft.variants import broken, without


class AcksAtOnce(FollowerLog):
    """A follower that acknowledges entries before they are on its disk."""

    def acknowledge(self, peer: Peer, term: int, sent: float, index: int) -> None:
        self.answer(peer, sent, index, True)


class CountsItself(Replication):
    """A leader that counts entries before they are on its disk."""

    def _commit(self) -> None:
        if not self.leads:
            return
        log, members = self._log, self._members
        held = sorted([peer.match for peer in members.followers if peer.voter] + [log.last[1]], reverse=True)
        index = held[members.majority - 1] if len(held) >= members.majority else 0
        if index > log.commit_index and log.term_at(index) == self._engine.term:
            log.commit_index = index
            log.apply()


class TrustsItself(Replication):
    """A leader that serves reads without confirming that it still has a majority."""

    def has_fresh_majority(self) -> bool:
        return self.leads


class ForgetsItsVote(PysyncobjEngine):
    """A node that does not persist its vote."""

    def save_term(self, term: int, voted_for: str | None) -> None:
        super().save_term(term, None)


setattr(ForgetsItsVote, CALLED_METHODS["save_term"], ForgetsItsVote.save_term)


class SeveralAtOnce(MemberChanges):
    """Disables ``one_change_at_a_time`` and forgets each change once it is appended, so that changes overlap."""

    def request(self, add: bool, node_id: str, request: bytes, settled: Any, replaces: str = "") -> None:
        if self.current is not None and self.current.index:
            self.current = None
        super().request(add, node_id, request, settled, replaces)

    def _is_uncommitted(self) -> bool:
        return False


# Each variant, the profile and seed that expose it, and the rules that it may break first.
_VARIANTS = [
    (
        broken(AcksAtOnce),
        "slowdisk",
        1,
        {"MinorityCommit", "LeaderCompleteness", "AckedLost", "Stuck", "StateMachineSafety", "Stopped"},
    ),
    (broken(CountsItself), "slowdisk", 15, {"LeaderCompleteness", "AckedLost", "StateMachineSafety", "Stopped"}),
    (broken(TrustsItself), "storm", 6, {"LeaseViolated"}),
    (broken(ForgetsItsVote), "quiet", 59, {"ElectionSafety", "Stopped"}),
    (without("commit_verified_only"), "base", 3, {"MinorityCommit", "StateMachineSafety"}),
    (without("startup_recovery"), "storm", 2, {"LeaderCompleteness", "AckedLost", "Stuck"}),
    (without("leader_stickiness"), "quiet", 0, {"LeaseViolated"}),
    (without("leader_stickiness", "pre_vote"), "quiet", 29, {"LeaseViolated"}),
    (without("response_term_check"), "returns", 56, {"Stuck"}),
    (without("count_votes_once"), "echo5", 129, {"ElectionSafety"}),
    (without("keep_matching_entries"), "echo", 80, {"LeaderCompleteness"}),
    (without("no_rewind"), "echo", 59, {"Stuck"}),
    (without("conflict_backtracking"), "far", 31, {"Stuck"}),
    (without("step_down"), "echo", 111, {"Stuck"}),
    (
        without("current_connection_only", "snapshot_keeps_log"),
        "echo",
        28,
        {"Stuck", "LeaderCompleteness", "AckedLost"},
    ),
    (without("current_connection_only", "chunk_order"), "pieces", 465, {"Stuck"}),
    (without("chunk_order", "reject_bad_snapshot"), "pieces", 9, {"StateDivergence"}),
    (without("current_connection_only"), "echo5", 5, {"OldConnection"}),
    (without("chunk_order"), "pieces", 9, {"PiecesMixed"}),
    (without("snapshot_keeps_log"), "far", 3, {"CommittedRemoved"}),
    (without("reject_bad_snapshot"), "failing", 0, {"StateDivergence", "StateMachineSafety"}),
    (without("stop_on_apply_error"), "failing", 0, {"StateDivergence"}),
    (without("pause_detection"), "base", 0, {"StoodUnread"}),
    (without("vote_despite_removal"), "pairs", 59, {"Stuck"}),
    (without("commit_before_change"), "stormmembers", 44, {"ChangedTooEarly"}),
    (broken(SeveralAtOnce), "pairs", 636, {"ElectionSafety", "LeaseViolated", "StateMachineSafety", "Stuck"}),
    (
        without("members_from_log"),
        "members1",
        2,
        {"WronglyRemoved", "ElectionSafety", "LeaderCompleteness", "StateMachineSafety"},
    ),
]
MUTANTS = {
    variant.name: Mutant(
        variant.installed, partial(play, profile, inside=bool(rules & INSIDE)), f"Violation: ({'|'.join(rules)}):", seed
    )
    for variant, profile, seed, rules in _VARIANTS
}
