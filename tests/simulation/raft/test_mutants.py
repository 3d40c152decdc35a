"""Under random faults no acknowledged entry is lost, and the simulation detects deliberately injected bugs.

A failing run prints the command that reproduces it. The rules are in ``checks``, and the faults in ``world``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest

from tenure.cluster.raft.follower import FollowerLog
from tenure.cluster.raft.leader import Replication
from tenure.cluster.raft.member_changes import MemberChanges
from tenure.cluster.raft.progress import Peer
from tenure.cluster.raft.pysyncobj_engine import CALLED_METHODS, PysyncobjEngine
from tests.simulation.raft.faults import INSIDE
from tests.simulation.raft.parallel_runs import reports
from tests.simulation.raft.profiles import PROFILES
from tests.simulation.raft.variants import HAZARDS, Variant, broken, without
from tests.simulation.raft.world import run_seed
from tests.support.project_files import files, read

SEEDS = 4
SEEDS_WITH_CHANGES = 2
# The "quiet" profile commits so few entries that it needs more runs to be meaningful.
SEEDS_WHEN_QUIET = 8
LONG_SEEDS = 1500


def play(profile: str, seeds: Sequence[int]) -> None:
    found = reports(profile, seeds)
    for report in found:
        assert not report.trouble, (
            f"{report.trouble}; to reproduce: python -m tests.simulation.raft.world {profile} {report.seed}"
        )
    assert len(found) == len(seeds)
    assert sum(report.acked for report in found) > len(seeds), (
        "too few entries were acknowledged for these runs to be meaningful"
    )
    assert sum(report.elections for report in found) >= len(seeds)


@pytest.mark.quick
@pytest.mark.parametrize("profile", ["base", "storm", "wipe"])
@pytest.mark.shows("I9")
def test_simulation_smoke(profile: str) -> None:
    play(profile, range(3))


@pytest.mark.parametrize("profile", sorted(PROFILES))
@pytest.mark.timeout(600)
@pytest.mark.shows("I9")
def test_nothing_acknowledged_is_lost(profile: str) -> None:
    seeds = SEEDS_WITH_CHANGES if PROFILES[profile].changes else SEEDS
    play(profile, range(100, 100 + (SEEDS_WHEN_QUIET if profile == "quiet" else seeds)))


@pytest.mark.long
@pytest.mark.parametrize("profile", sorted(PROFILES))
@pytest.mark.timeout(7200)
@pytest.mark.shows("I9")
def test_nothing_acknowledged_is_lost_in_many_runs(profile: str) -> None:
    play(profile, range(1000, 1000 + LONG_SEEDS))


def test_simulation_is_deterministic() -> None:
    one, other = run_seed(7, "storm"), run_seed(7, "storm")
    assert one.checker.applied == other.checker.applied
    assert one.now == other.now
    assert {name: node.drive.log for name, node in one.nodes.items()} == {
        name: node.drive.log for name, node in other.nodes.items()
    }


# Nodes with a deliberate bug.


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
    """Disables the ``one_change_at_a_time`` safeguard and forgets each change once it is appended, so that changes overlap."""

    def request(self, add: bool, node_id: str, request: bytes, settled: Any) -> None:
        if self.current is not None and self.current.index:
            self.current = None
        super().request(add, node_id, request, settled)

    def _is_uncommitted(self) -> bool:
        return False


BROKEN: list[tuple[Variant, str, set[str]]] = [
    (
        broken(AcksAtOnce),
        "slowdisk",
        {"MinorityCommit", "LeaderCompleteness", "AckedLost", "Stuck", "StateMachineSafety", "Stopped"},
    ),
    (broken(CountsItself), "slowdisk", {"LeaderCompleteness", "AckedLost", "StateMachineSafety", "Stopped"}),
    (broken(TrustsItself), "storm", {"LeaseViolated"}),
    (broken(ForgetsItsVote), "quiet", {"ElectionSafety", "Stopped"}),
    (without("commit_verified_only"), "base", {"MinorityCommit", "StateMachineSafety"}),
    (without("startup_recovery"), "storm", {"LeaderCompleteness", "AckedLost", "Stuck"}),
    (without("leader_stickiness"), "quiet", {"LeaseViolated"}),
    (without("leader_stickiness", "pre_vote"), "quiet", {"LeaseViolated"}),
    (without("response_term_check"), "returns", {"Stuck"}),
    (without("count_votes_once"), "echo5", {"ElectionSafety"}),
    (without("keep_matching_entries"), "echo", {"LeaderCompleteness"}),
    (without("no_rewind"), "echo", {"Stuck"}),
    (without("conflict_backtracking"), "far", {"Stuck"}),
    (without("step_down"), "echo", {"Stuck"}),
    (without("current_connection_only", "snapshot_keeps_log"), "echo", {"Stuck", "LeaderCompleteness", "AckedLost"}),
    (without("current_connection_only", "chunk_order"), "pieces", {"Stuck"}),
    (without("chunk_order", "reject_bad_snapshot"), "pieces", {"StateDivergence"}),
    (without("current_connection_only"), "echo5", {"OldConnection"}),
    (without("chunk_order"), "pieces", {"PiecesMixed"}),
    (without("snapshot_keeps_log"), "far", {"CommittedRemoved"}),
    (without("reject_bad_snapshot"), "failing", {"StateDivergence", "StateMachineSafety"}),
    (without("stop_on_apply_error"), "failing", {"StateDivergence"}),
    (without("pause_detection"), "base", {"StoodUnread"}),
    (without("vote_despite_removal"), "pairs", {"Stuck"}),
    (without("commit_before_change"), "stormmembers", {"ChangedTooEarly"}),
    (broken(SeveralAtOnce), "pairs", {"ElectionSafety", "LeaseViolated", "StateMachineSafety", "Stuck"}),
    (
        without("members_from_log"),
        "members1",
        {"WronglyRemoved", "ElectionSafety", "LeaderCompleteness", "StateMachineSafety"},
    ),
]


FIRST_FAILING_SEED = {
    "CountsItself-slowdisk": 15,
    "TrustsItself-storm": 6,
    "ForgetsItsVote-quiet": 59,
    "without leader_stickiness and pre_vote-quiet": 29,
    "without response_term_check-returns": 6,
    "without count_votes_once-echo5": 129,
    "without keep_matching_entries-echo": 80,
    "without no_rewind-echo": 47,
    "without conflict_backtracking-far": 31,
    "without step_down-echo": 111,
    "without current_connection_only and snapshot_keeps_log-echo": 23,
    "without current_connection_only and chunk_order-pieces": 47,
    "without chunk_order and reject_bad_snapshot-pieces": 9,
    "without chunk_order-pieces": 9,
    "without vote_despite_removal-pairs": 59,
    "without commit_before_change-stormmembers": 27,
    "SeveralAtOnce-pairs": 341,
    "without members_from_log-members1": 2,
}
"""The first seed that exposes each hard-to-find bug. The search starts there, and falls back to other seeds."""


@pytest.mark.parametrize(
    ("variant", "profile", "expected"), BROKEN, ids=[f"{variant.name}-{profile}" for variant, profile, _ in BROKEN]
)
def test_injected_bug_is_detected(variant: Variant, profile: str, expected: set[str]) -> None:
    first = FIRST_FAILING_SEED.get(f"{variant.name}-{profile}", 0)
    for seed in [*range(first, first + 200), *range(first)]:
        violations = run_seed(seed, profile, variant, inside=bool(expected & INSIDE)).checker.violations
        if violations:
            assert violations[0][0] in expected, (seed, violations[0])
            return
    raise AssertionError("bug not detected: try more seeds, and add the first failing one to FIRST_FAILING_SEED")


@pytest.mark.quick
def test_docs_list_hazards_that_simulation_does_not_detect() -> None:
    found = {variant.name for variant, _, _ in BROKEN}
    rest = {hazard for hazard in HAZARDS if f"without {hazard}" not in found}
    assert rest == {"reset_match_index", "one_change_at_a_time", "pre_vote", "check_quorum"}
    documented = read("docs/raft.md").partition("any single safeguard, except for")[2].partition("\n")[0]
    assert all(f"`{each}`" in documented for each in rest)


@pytest.mark.quick
def test_hazard_labels_match_tests_and_docs() -> None:
    code = "".join(read(path) for path in files("cluster/raft") if path.endswith(".py"))
    assert set(re.findall(r'# Safeguard "(\w+)"', code)) == set(HAZARDS)
    table = read("docs/raft.md").partition("| Code | Hazard |")[2]
    assert all(f"`{hazard}`" in table for hazard in HAZARDS)


def test_node_readded_on_old_connection_reports_its_log_again() -> None:
    play("members", [1351])


def test_votes_sent_before_restart_do_not_elect_node() -> None:
    play("pieces", [1194])


def test_removed_node_with_unapplied_addition_is_not_readded() -> None:
    play("members", [1433])
