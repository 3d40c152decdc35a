"""A member that restarts with a shorter election timeout than before."""

from __future__ import annotations

from tests.simulation.raft.lab import World


def restarted_with_shorter_timeout() -> World:
    """Return a group in which B has just replied to the leader with a 1 s election timeout and restarted with 0.3 s.

    C is disconnected from the leader, A.
    """
    w = World("ABC", election_min_s=1.0)
    w.now += 2.0
    w.form("A")
    w.cut("A", "C")
    w.now += 1.5
    w.heartbeat("A", "B")
    w.kill("B")
    w["B"].config.update(election_min_s=0.3)
    w.restart("B", "C")
    w.now += 0.35
    assert w["A"].raft.has_fresh_majority()
    return w


def wins_election(w: World, name: str, voter: str) -> bool:
    node = w[name]
    node.raft._runtime.guard(node.raft._elections.campaign)
    node.env.run_soon()
    for _ in range(3):
        w.deliver_all(name, voter)
        w.deliver_all(voter, name)
    return node.raft.is_leader


def test_restarted_node_does_not_vote_until_previous_timeout_elapses() -> None:
    w = restarted_with_shorter_timeout()
    assert not wins_election(w, "C", "B")
    assert w["A"].raft.has_fresh_majority()
    w.now += 0.7
    assert wins_election(w, "C", "B")
    assert not w.checker.violations


def test_restarted_node_does_not_campaign_until_previous_timeout_elapses() -> None:
    w = restarted_with_shorter_timeout()
    assert not wins_election(w, "B", "C")
    assert w["A"].raft.has_fresh_majority()
    for _ in range(20):
        w.tick("B")
        w.deliver_all("B", "C")
        w.deliver_all("C", "B")
    assert w["B"].raft.is_leader
    assert not w.checker.violations
