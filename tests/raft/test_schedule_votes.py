"""Elections: s15, s18, pauses, isolated leaders, and the promise of ``has_fresh_majority``."""

from __future__ import annotations

import pytest

from tenure.cluster.raft.messages import APPEND, PRE_VOTE, REQUEST_VOTE, VOTE, encode
from tenure.core.limits import CLOCK_DRIFT
from tests.raft.lab import World
from tests.raft.profiles import Profile
from tests.raft.sim import Weather
from tests.raft.variants import WHOLE, Variant, without

pytestmark = pytest.mark.fast

# These schedules look at the effect on the other nodes.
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


def running(variant: Variant = WHOLE, seed: int = 1, nodes: int = 3) -> tuple[Weather, str, list[str]]:
    """A group that runs by itself, its leader and its followers."""
    w = Weather(seed, Profile(**{**CALM.__dict__, "nodes": nodes}) if nodes != 3 else CALM, variant)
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
    w.flow("A", "B")
    votes = [message for message in w.pending("B", "A") if message[0] == VOTE]
    assert votes == [[VOTE, 1]]
    for _ in range(2):
        w.inject("B", "A", encode(*votes[0]))
    for voter in "CD":
        w.flow("E", voter)
        w.flow(voter, "E")
    assert w["E"].raft.is_leader
    return w.checker.violations


@pytest.mark.shows("s15")
def test_a_vote_counts_once_election_safety() -> None:
    assert s15_vote_twice(WHOLE) == []
    assert [rule for rule, _ in s15_vote_twice(without("voteid"))] == ["ElectionSafety"]


def test_a_late_vote_of_an_earlier_term_does_not_make_a_vote_count_twice_election_safety() -> None:
    w = World("ABCDE")
    w.now += 0.7
    a = w["A"]
    for voter in "CB":
        a.raft._elections.campaign(forced=True)
        a.env.run_soon()
        w.flow("A", voter)
    (early,), (*_, late) = ([vote for vote in w.pending(name, "A") if vote[0] == VOTE] for name in "CB")
    assert (early, late) == ([VOTE, 1], [VOTE, 2])
    for sender, vote in (("B", late), ("C", early), ("B", late)):
        w.inject(sender, "A", encode(*vote))
        assert not a.raft.is_leader, "two of five"


def s18_deaf_follower(variant: Variant) -> int:
    """For a minute, no message reaches one follower for 2.5 s of every 3, but its own messages arrive. Returns the number of elections."""
    w, leader, (deaf, other) = running(variant)
    before = w.checker.elections
    for _ in range(20):
        for sender in (leader, other):
            w.stalled[sender, deaf] = w.now + 2.5
        w.advance(w.now + 3.0)
    assert not w.checker.violations
    return w.checker.elections - before


@pytest.mark.slow
@pytest.mark.shows("s18")
def test_a_deaf_node_deposes_nobody() -> None:
    assert s18_deaf_follower(WHOLE) == 0
    assert s18_deaf_follower(without("prevote", "stickiness")) > 5
    assert s18_deaf_follower(without("prevote")) > 5, "it raises its term meanwhile, and is heard when it answers"


def r5_paused_follower(variant: Variant) -> int:
    """A follower is paused for half a second, twenty times, and runs its timers first each time. Returns by how much the term rose."""
    w, leader, (follower, _) = running(variant)
    before = w[leader].raft.term
    for _ in range(20):
        w.asleep[follower] = []
        w.advance(w.now + 0.5)
        w.wake(follower)
        w.advance(w.now + 1.0)
    assert not w.checker.violations
    return max(w[name].raft.term for name in w.names) - before


@pytest.mark.slow
@pytest.mark.shows("R5")
def test_twenty_pauses_of_a_follower_change_no_term() -> None:
    assert r5_paused_follower(WHOLE) == 0
    assert r5_paused_follower(without("latetimers")) == 0, "pre-vote is enough"
    without_votes = r5_paused_follower(without("prevote", "stickiness"))
    without_all = r5_paused_follower(without("prevote", "stickiness", "latetimers"))
    assert without_votes <= 8 < 15 <= without_all, (
        "reading the sockets first helps, but for what fell due just before the end"
    )


def r6_isolated_leader(variant: Variant) -> bool:
    """A leader is cut off. Returns whether it still leads two seconds later."""
    w, leader, followers = running(variant)
    for follower in followers:
        w.apart.add(frozenset((leader, follower)))
        w.cut(leader, follower)
    config = w[leader].raft._runtime.config
    w.advance(w.now + config.election_min_s)
    assert not w[leader].raft.has_fresh_majority(), "it trusts itself no longer, whatever its role is"
    w.advance(w.now + config.election_max_s + 2 * config.heartbeat_s - config.election_min_s)
    soon = w[leader].raft.is_leader
    w.advance(w.now + 2.0)
    assert any(w[name].raft.is_leader for name in followers)
    assert soon == w[leader].raft.is_leader
    assert not w.checker.violations
    return soon


@pytest.mark.slow
@pytest.mark.shows("R6", "E2")
def test_an_isolated_leader_steps_down_within_the_election_timeout() -> None:
    assert not r6_isolated_leader(WHOLE)
    assert r6_isolated_leader(without("checkquorum"))


def old_leader_returns(variant: Variant) -> bool:
    """A replaced leader is connected again. Returns whether an answer alone makes it step down."""
    w = World("ABC", variant)
    w.form("A")
    w.isolate("A")
    w.elect("B", "C")
    w.link("A", "C")
    w.lose("C", "A")
    w.tick("A")
    w.flow("A", "C")
    w.flow("C", "A")
    return not w["A"].raft.is_leader


def test_an_old_leader_steps_down_on_an_answer_of_a_greater_term() -> None:
    assert old_leader_returns(WHOLE)
    assert not old_leader_returns(without("stepdown"))


def test_nobody_votes_within_the_shortest_election_timeout_of_hearing_a_leader() -> None:
    w = World("ABC")
    w.form("A")
    config = w["B"].raft._runtime.config
    w.tick("A")
    w.flow("A", "B")
    heard = w.now
    for at, answered in ((heard + config.election_min_s - 0.001, 0), (heard + config.election_min_s, 1)):
        w.now = at
        w.inject("C", "B", encode(PRE_VOTE, 1, 7, 100, 1))
        assert len(w.pending("B", "C")) == answered
        w.lose("B", "C")
    w.now = heard + config.election_min_s - 0.001
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, False))
    assert w["B"].raft.term == 1, "it does not even take the greater term"
    w.inject("C", "B", encode(REQUEST_VOTE, 2, 100, 1, True))
    assert w.pending("B", "C") == [[VOTE, 2]], "unless the leader itself asked for the election"


def test_nobody_votes_for_the_shortest_election_timeout_after_its_start() -> None:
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


def test_freshness_counts_from_the_sending_of_what_was_answered() -> None:
    w = World("ABC")
    w.form("A")
    window = w["A"].raft._runtime.config.election_min_s * (1 - CLOCK_DRIFT)
    w.now += 10.0
    assert not w["A"].raft.has_fresh_majority()
    w.propose("A", "x0")
    sent = w.now
    w.flow("A", "B")
    w.now += window - 0.01
    w.flow("B", "A")  # The answer comes late, and counts only for the rest of the time window.
    assert w["A"].raft.has_fresh_majority()
    w.now = sent + window + 0.001
    assert not w["A"].raft.has_fresh_majority()


def test_a_copy_of_a_vote_request_cannot_make_a_second_vote_in_a_term_election_safety() -> None:
    w = World("ABC")
    w.now += 0.7
    for name in "AC":
        w[name].raft._elections.campaign(forced=True)
    w.flow("A", "B")
    w.kill("B")
    w.restart("B", "AC")
    w.now += 0.7
    w.inject("C", "B", encode(REQUEST_VOTE, 1, 1, 0, True))
    assert not w.pending("B", "C"), "the vote of this term was kept on disk"


def test_appends_carry_the_commit_index_at_once() -> None:
    w = World("ABC")
    w.form("A")
    w.propose("A", "x0")
    w.flow("A", "B")
    w.flow("B", "A")
    assert w["A"].machine.commands == [b"x0"], "committed and applied when the answer came, without a tick"
    w.propose("A", "x1")
    assert w.pending("A", "B")[-1][0] == APPEND
    w.flow("A", "B")
    assert w["B"].machine.commands == [b"x0"]


def leaderless() -> World:
    """The leader of three nodes died, and the others have waited long enough to stand for election."""
    w = World("ABC")
    w.form("A")
    w.kill("A")
    w.now += 0.7
    return w


def asks(w: World, name: str) -> None:
    w[name].raft._runtime.guard(w[name].raft._elections.campaign)
    w[name].env.run_soon()


def test_of_two_that_ask_at_the_same_time_one_stands() -> None:
    w = leaderless()
    asks(w, "B")
    asks(w, "C")
    for _ in range(3):
        w.flow("B", "C")
        w.flow("C", "B")
    assert [w[name].raft.is_leader for name in "BC"] == [False, True]
    assert [w[name].raft.term for name in "BC"] == [2, 2]


def test_who_gave_its_vote_does_not_stand_on_the_answers_to_an_earlier_question() -> None:
    w = leaderless()
    asks(w, "B")
    w.flow("B", "C")
    w.flow("C", "B")
    asked = [message for message in w.pending("B", "C") if message[0] == REQUEST_VOTE]
    assert asked, "B stands"
    asks(w, "C")
    w.flow("C", "B")
    for _ in range(3):
        w.flow("B", "C")
        w.flow("C", "B")
    assert [w[name].raft.is_leader for name in "BC"] == [True, False]
    assert [w[name].raft.term for name in "BC"] == [2, 2]


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_killed_leader_is_replaced_right_after_the_shortest_timeout(nodes: int) -> None:
    w = World("ABCDE"[:nodes])
    w.form()
    *others, first = w.names[1:]
    w.beat("A", w.names[1:])
    w.kill("A")
    for step_s in 0, 0.31:
        w.now += step_s
        for name in w.names[1:]:
            w.tick(name, 0)
    assert not any(w.pending(name, first) for name in others), "one at a time"
    for name in 2 * others:
        w.flow(first, name)
        w.flow(name, first)
    assert w[first].raft.is_leader


def test_the_only_node_that_can_win_asks_again_if_it_asked_too_early() -> None:
    w = World()
    w.form()
    w.tick("A")
    w.propose("A", "only for C")
    w.flow("A", "C")
    w.now += 0.03
    w.deliver("A", "B")
    w.kill("A")
    assert w["B"].last < w["C"].last
    for _ in range(80):
        for name, other in "BC", "CB":
            w.tick(name, 0.0025)
            w.flow(name, other)
    assert w["C"].raft.is_leader


def test_followers_get_their_heartbeats_together_also_after_one_has_reconnected() -> None:
    """Otherwise the one that heard the leader last refuses the first candidate."""
    w = World()
    w.form()
    w.tick("A")
    w.now += 0.03
    w.link("A", "C")
    for _ in range(30):
        for name in "BC":
            w.flow("A", name)
            w.flow(name, "A")
        w.tick("A", 0.01)
    for _ in range(30):
        assert len(w.pending("A", "B")) == len(w.pending("A", "C"))
        w.tick("A", 0.005)
    assert w.pending("A", "B")
