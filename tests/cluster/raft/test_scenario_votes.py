"""Elections: hazards s15 and s18 in docs/internals/raft.md, pauses, isolated leaders and ``has_fresh_majority``."""

from __future__ import annotations

import pytest

from tenure.cluster.raft.messages import APPEND, PRE_VOTE, REQUEST_VOTE, VOTE, encode
from tenure.core.limits import CLOCK_DRIFT
from tests.simulation.raft.lab import World
from tests.simulation.raft.profiles import Profile
from tests.simulation.raft.variants import UNMODIFIED, Variant, without
from tests.simulation.raft.world import Simulation

pytestmark = pytest.mark.usefixtures("both_paths")

# These scenarios check the effect on the other nodes, so the checks inside each node are disabled.
CALM = Profile(
    inside=False,
    proposals=10.0,
    crashes=0,
    mid_crashes=0,
    pauses=0,
    breaks=0,
    partitions=0,
    stalls=0,
    handovers=0,
    duration_s=600.0,
)


def running(variant: Variant = UNMODIFIED, seed: int = 1, nodes: int = 3) -> tuple[Simulation, str, list[str]]:
    """Start a simulation without faults, and return it along with its leader and followers."""
    w = Simulation(seed, Profile(**{**CALM.__dict__, "nodes": nodes}) if nodes != 3 else CALM, variant)
    w.advance(w.now + 3.0)
    (leader,) = (name for name in w.names if w[name].raft.is_leader)
    return w, leader, [name for name in w.names if name != leader]


def s15_vote_twice(variant: Variant) -> list[tuple[str, str]]:
    """Five nodes, two candidates in one term, and one vote that arrives twice."""
    w = World("ABCDE", variant)
    w.now += 0.7
    for name in "AE":
        node = w[name]
        node.raft._elections.campaign(forced=True)
        node.env.run_soon()
    w.deliver_all("A", "B")
    votes = [message for message in w.pending("B", "A") if message[0] == VOTE]
    assert votes == [[VOTE, 1]]
    for _ in range(2):
        w.inject("B", "A", encode(*votes[0]))
    for voter in "CD":
        w.deliver_all("E", voter)
        w.deliver_all(voter, "E")
    assert w["E"].raft.is_leader
    return w.checker.violations


@pytest.mark.shows("s15")
def test_duplicate_vote_counts_once_election_safety() -> None:
    assert s15_vote_twice(UNMODIFIED) == []
    assert [rule for rule, _ in s15_vote_twice(without("count_votes_once"))] == ["ElectionSafety"]


def test_stale_vote_does_not_reset_duplicate_detection_election_safety() -> None:
    w = World("ABCDE")
    w.now += 0.7
    a = w["A"]
    for voter in "CB":
        a.raft._elections.campaign(forced=True)
        a.env.run_soon()
        w.deliver_all("A", voter)
    (early,), (*_, late) = ([vote for vote in w.pending(name, "A") if vote[0] == VOTE] for name in "CB")
    assert (early, late) == ([VOTE, 1], [VOTE, 2])
    for sender, vote in (("B", late), ("C", early), ("B", late)):
        w.inject(sender, "A", encode(*vote))
        assert not a.raft.is_leader, "two of five is not a majority"


def s18_deaf_follower(variant: Variant) -> int:
    """Delay a follower's incoming messages for 2.5 of every 3 seconds, and return the number of elections
    in a minute.
    """
    w, leader, (deaf, other) = running(variant)
    before = w.checker.elections
    for _ in range(20):
        for sender in (leader, other):
            w.stalled[sender, deaf] = w.now + 2.5
        w.advance(w.now + 3.0)
    assert not w.checker.violations
    return w.checker.elections - before


@pytest.mark.shows("s18")
def test_follower_that_receives_nothing_does_not_depose_leader() -> None:
    assert s18_deaf_follower(UNMODIFIED) == 0
    assert s18_deaf_follower(without("pre_vote", "leader_stickiness")) > 5
    assert s18_deaf_follower(without("pre_vote")) > 5, "without pre-vote, the follower's higher term deposes the leader"


def r5_paused_follower(variant: Variant) -> int:
    """Pause a follower twenty times for half a second, and return the increase of the term.

    The follower runs its timers before it reads its sockets each time it resumes.
    """
    w, leader, (follower, _) = running(variant)
    before = w[leader].raft.term
    for _ in range(20):
        w.paused[follower] = []
        w.advance(w.now + 0.5)
        w.wake(follower)
        w.advance(w.now + 1.0)
    assert not w.checker.violations
    return max(w[name].raft.term for name in w.names) - before


@pytest.mark.shows("R5")
def test_follower_pauses_do_not_change_term() -> None:
    assert r5_paused_follower(UNMODIFIED) == 0
    assert r5_paused_follower(without("pause_detection")) == 0, "pre-vote is enough"
    without_votes = r5_paused_follower(without("pre_vote", "leader_stickiness"))
    without_all = r5_paused_follower(without("pre_vote", "leader_stickiness", "pause_detection"))
    assert without_votes <= 8 < 15 <= without_all, (
        "reading the sockets first helps, except for timers that expire just before the pause ends"
    )


def r6_isolated_leader(variant: Variant) -> bool:
    """Isolate the leader, and return whether it still considers itself the leader two seconds later."""
    w, leader, followers = running(variant)
    for follower in followers:
        w.partitioned.add(frozenset((leader, follower)))
        w.cut(leader, follower)
    config = w[leader].raft._runtime.config
    w.advance(w.now + config.election_min_s)
    assert not w[leader].raft.has_fresh_majority(), "the majority is no longer fresh, regardless of the role"
    w.advance(w.now + config.election_max_s + 2 * config.heartbeat_s - config.election_min_s)
    soon = w[leader].raft.is_leader
    w.advance(w.now + 2.0)
    assert any(w[name].raft.is_leader for name in followers)
    assert soon == w[leader].raft.is_leader
    assert not w.checker.violations
    return soon


@pytest.mark.shows("R6", "E2")
def test_isolated_leader_steps_down_within_election_timeout() -> None:
    assert not r6_isolated_leader(UNMODIFIED)
    assert r6_isolated_leader(without("check_quorum"))


def old_leader_returns(variant: Variant) -> bool:
    """Reconnect a deposed leader, and return whether a follower's reply is enough to make it step down."""
    w = World("ABC", variant)
    w.form("A")
    w.isolate("A")
    w.elect("B", "C")
    w.link("A", "C")
    w.lose("C", "A")
    w.tick("A")
    w.deliver_all("A", "C")
    w.deliver_all("C", "A")
    return not w["A"].raft.is_leader


def test_old_leader_steps_down_on_reply_with_higher_term() -> None:
    assert old_leader_returns(UNMODIFIED)
    assert not old_leader_returns(without("step_down"))


def test_no_vote_within_minimum_timeout_of_leader_contact() -> None:
    w = World("ABC")
    w.form("A")
    config = w["B"].raft._runtime.config
    w.tick("A")
    w.deliver_all("A", "B")
    last_contact = w.now
    for at, answered in ((last_contact + config.election_min_s - 0.001, 0), (last_contact + config.election_min_s, 1)):
        w.now = at
        w.inject("C", "B", encode(PRE_VOTE, 1, 7, 100, 1))
        assert len(w.pending("B", "C")) == answered
        w.lose("B", "C")
    w.now = last_contact + config.election_min_s - 0.001
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, False))
    assert w["B"].raft.term == 1, "B must not even adopt the higher term"
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, True))
    assert w.pending("B", "C") == [[VOTE, 2]], "a forced election, requested by the leader, gets the vote"


def test_no_vote_within_minimum_timeout_of_startup() -> None:
    w = World("ABC")
    w.form("A")
    w.kill("B")
    w.now += 5.0
    w.restart("B", "AC")
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, False))
    assert not w.pending("B", "C")
    w.now += w["B"].raft._runtime.config.election_min_s
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, False))
    assert w.pending("B", "C") == [[VOTE, 2]]


def test_fresh_majority_is_measured_from_send_time() -> None:
    w = World("ABC")
    w.form("A")
    window = w["A"].raft._runtime.config.election_min_s * (1 - CLOCK_DRIFT)
    w.now += 10.0
    assert not w["A"].raft.has_fresh_majority()
    w.propose("A", "x0")
    sent = w.now
    w.deliver_all("A", "B")
    w.now += window - 0.01
    w.deliver_all("B", "A")  # The reply is late, so it counts only for the remainder of the window.
    assert w["A"].raft.has_fresh_majority()
    w.now = sent + window + 0.001
    assert not w["A"].raft.has_fresh_majority()


def test_vote_request_after_restart_gets_no_second_vote_election_safety() -> None:
    w = World("ABC")
    w.now += 0.7
    for name in "AC":
        w[name].raft._elections.campaign(forced=True)
    w.deliver_all("A", "B")
    w.kill("B")
    w.restart("B", "AC")
    w.now += 0.7
    w.inject("C", "B", encode(REQUEST_VOTE, 1, 1, 0, True))
    assert not w.pending("B", "C"), "the vote of this term was kept on disk"


def test_next_append_carries_commit_index() -> None:
    w = World("ABC")
    w.form("A")
    w.propose("A", "x0")
    w.deliver_all("A", "B")
    w.deliver_all("B", "A")
    assert w["A"].machine.commands == [b"x0"], "the entry is applied when the reply arrives, without a tick"
    w.propose("A", "x1")
    assert w.pending("A", "B")[-1][0] == APPEND
    w.deliver_all("A", "B")
    assert w["B"].machine.commands == [b"x0"]


def leaderless() -> World:
    """Return a group of three whose leader has died and whose election timeouts have elapsed."""
    w = World("ABC")
    w.form("A")
    w.kill("A")
    w.now += 0.7
    return w


def start_campaign(w: World, name: str) -> None:
    w[name].raft._runtime.guard(w[name].raft._elections.campaign)
    w[name].env.run_soon()


def test_simultaneous_pre_votes_produce_one_candidate() -> None:
    w = leaderless()
    start_campaign(w, "B")
    start_campaign(w, "C")
    for _ in range(3):
        w.deliver_all("B", "C")
        w.deliver_all("C", "B")
    assert [w[name].raft.is_leader for name in "BC"] == [False, True]
    assert [w[name].raft.term for name in "BC"] == [2, 2]


def test_voter_abandons_its_own_pre_vote() -> None:
    w = leaderless()
    start_campaign(w, "B")
    w.deliver_all("B", "C")
    w.deliver_all("C", "B")
    asked = [message for message in w.pending("B", "C") if message[0] == REQUEST_VOTE]
    assert asked, "B is a candidate"
    start_campaign(w, "C")
    w.deliver_all("C", "B")
    for _ in range(3):
        w.deliver_all("B", "C")
        w.deliver_all("C", "B")
    assert [w[name].raft.is_leader for name in "BC"] == [True, False]
    assert [w[name].raft.term for name in "BC"] == [2, 2]


@pytest.mark.parametrize("nodes", [3, 5])
def test_killed_leader_is_replaced_right_after_minimum_timeout(nodes: int) -> None:
    w = World("ABCDE"[:nodes])
    w.form()
    *others, first = w.names[1:]
    w.heartbeat("A", w.names[1:])
    w.kill("A")
    for step_s in 0, 0.31:
        w.now += step_s
        for name in w.names[1:]:
            w.tick(name, 0)
    assert not any(w.pending(name, first) for name in others), "one at a time"
    for name in 2 * others:
        w.deliver_all(first, name)
        w.deliver_all(name, first)
    assert w[first].raft.is_leader


def test_only_electable_node_retries_premature_pre_vote() -> None:
    w = World()
    w.form()
    w.tick("A")
    w.propose("A", "only for C")
    w.deliver_all("A", "C")
    w.now += 0.03
    w.deliver("A", "B")
    w.kill("A")
    assert w["B"].last < w["C"].last
    for _ in range(80):
        for name, other in "BC", "CB":
            w.tick(name, 0.0025)
            w.deliver_all(name, other)
    assert w["C"].raft.is_leader


def test_heartbeats_stay_aligned_after_follower_reconnects() -> None:
    """Otherwise the follower that received the latest heartbeat would reject the first candidate."""
    w = World()
    w.form()
    w.tick("A")
    w.now += 0.03
    w.link("A", "C")
    for _ in range(30):
        for name in "BC":
            w.deliver_all("A", name)
            w.deliver_all(name, "A")
        w.tick("A", 0.01)
    for _ in range(30):
        assert len(w.pending("A", "B")) == len(w.pending("A", "C"))
        w.tick("A", 0.005)
    assert w.pending("A", "B")


def test_grants_of_different_pre_votes_are_not_added_up() -> None:
    w = World("ABCDE")
    w.form("A")
    w.kill("A")
    w.now += 0.7
    for voters, term in (("C", 1), ("D", 1), ("CD", 2)):
        start_campaign(w, "B")
        for voter in voters:
            w.deliver_all("B", voter)
            w.deliver_all(voter, "B")
        assert w["B"].raft.term == term


def test_leader_stops_if_it_meets_another_leader_of_its_term() -> None:
    w = World("ABC")
    w.form("A")
    term, last = w["A"].raft.term, w["A"].last
    w.inject("B", "A", encode(APPEND, term, w.now, last, term, last, [[term, b"xx"]]))
    assert w["A"].last == last
    assert "two leaders were elected" in w["A"].fatal[0]
