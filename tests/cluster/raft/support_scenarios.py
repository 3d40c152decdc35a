"""Steps and checks that the Raft scenarios share."""

from __future__ import annotations

from tests.simulation.raft.lab import World


def commit_and_check(w: World, leader: str, *followers: str) -> list[tuple[str, str]]:
    """Commit one more entry on the new leader, check its state, and return all violations."""
    w.propose(leader, "zz")
    w.heartbeat(leader, followers)
    assert b"zz" in w.checker.acked or w.checker.violations, "the new leader commits nothing"
    w.checker.check_kept(leader, w[leader].machine.commands)
    return [(rule, what) for rule, what in w.checker.violations]


def rules(violations: list[tuple[str, str]]) -> set[str]:
    return {rule for rule, _ in violations}


def elect_and_check(w: World, one: str, other: str) -> list[tuple[str, str]]:
    """Elect whichever of the two remaining nodes can win, commit one more entry, and return all violations."""
    try:
        w.elect(one, other)
    except AssertionError:
        one, other = other, one
        w.elect(one, other)
    return commit_and_check(w, one, other)
