"""The status that the last surviving node reports when it has no majority."""

from __future__ import annotations

import pytest

from tests.simulation.raft.lab import World


@pytest.mark.shows("I8")
def test_survivor_that_missed_last_commit_is_not_caught_up() -> None:
    """The survivor never restarted, but the leader replied to its client and died before its next heartbeat."""
    w = World("ABC")
    w.form("A")
    w.propose("A", "a long lease")
    w.deliver_all("A", "B")
    w.deliver_all("B", "A")
    assert w["A"].machine.commands == [b"a long lease"]
    for name in "CA":
        w.kill(name)
    w.tick("B", 2.0)
    assert not w["B"].machine.commands
    assert not w["B"].raft.status().caught_up


def test_survivor_of_idle_group_is_caught_up() -> None:
    w = World("ABC")
    w.form("A")
    w.propose("A", "a long lease")
    w.heartbeat("A", "BC")
    for name in "CA":
        w.kill(name)
    w.tick("B", 2.0)
    assert w["B"].raft.status().caught_up
