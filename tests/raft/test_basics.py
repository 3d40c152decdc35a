"""The normal case: electing, replicating, committing, shortening the log, restarting."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tests.raft.lab import World
from tests.raft.variants import commands

pytestmark = pytest.mark.fast


def test_a_group_elects_replicates_and_applies() -> None:
    w = World()
    w.form("A")
    for i in range(5):
        w.propose("A", f"x{i}")
        w.flow("A", "B")
        w.flow("B", "A")
    w.flow("A", "C")
    w.beat("A", "BC")
    assert [w[n].machine.commands for n in "ABC"] == [[b"x0", b"x1", b"x2", b"x3", b"x4"]] * 3
    assert len(w.checker.acked) == 5
    assert not w.checker.violations


def test_a_restarted_group_has_everything() -> None:
    w = World()
    w.form("A")
    w.propose("A", "x0")
    w.beat("A", "BC")
    for n in "ABC":
        w.kill(n)
    w.restart("A")
    w.restart("B", "A")
    w.restart("C", "AB")
    w.form("B")
    w.propose("B", "x1")
    w.beat("B", "AC")
    assert [w[n].machine.commands for n in "ABC"] == [[b"x0", b"x1"]] * 3
    assert not w.checker.violations


def test_followers_wait_for_different_times_from_the_first_message_on() -> None:
    w = World()
    w.form("A")
    w.beat("A", "BC")
    patience = [w[n].raft._engine.election_deadline - w[n].raft._elections.heard_at for n in "BC"]
    assert patience[0] != patience[1], "they would stand in the same moment, and split the votes"


@pytest.mark.shows("I9")
def test_a_long_log_is_shortened_in_slices_and_is_whole_after_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "DROP_SLICE_ENTRIES", 10)
    w = World("ABC", tail_bytes=9)
    w.form("A")
    said = [f"x{number:02}" for number in range(50)]
    for command in said:
        w.propose("A", command)
    w.beat("A", "BC")
    raft, env, journal = w["A"].raft, w["A"].env, w["A"].storage.journal
    begin = raft._log.first
    raft._runtime.guard(raft._compaction.compact)
    while journal[0][1] < begin + 20:
        before = journal[0][1]
        if env.soon:
            env.soon.popleft().fire()
        else:
            work, done = env.disk_jobs.popleft()
            work()
            done(None)
        assert journal[0][1] in (before, before + 10), "the loop has its turn after each slice"
        assert raft._log.first == journal[0][1]
    w.kill("A")
    w.restart("A", "BC")
    w.elect("A", "BC")
    w.beat("A", "BC")
    assert commands(w["A"].machine) == said
    w.propose("A", "y00")
    w.beat("A", "BC")
    w.compact("A")
    tail = [len(command) for command, _, _ in w["A"].storage.journal[1:]]
    assert sum(tail[1:]) < 9 <= sum(tail), "all that the snapshot covers is gone in the end, but for the tail"


def test_no_snapshot_is_taken_before_the_log_is_twice_as_large() -> None:
    w = World(compact_bytes=500, tail_bytes=0)
    w.form("A")
    w["A"].machine.estimated_bytes = lambda: 1_000  # type: ignore[method-assign]
    longest = 0
    for number in range(60):
        w.propose("A", f"x{number}")
        longest = max(longest, w["A"].storage.journal.size_bytes)
        w.beat("A", "BC")
    assert 2_000 <= longest < 2_100


@pytest.mark.parametrize("estimate", [0, 2_000], ids=["small state", "large state"])
def test_nodes_take_their_snapshots_at_different_moments(estimate: int) -> None:
    w = World(compact_bytes=2_000, tail_bytes=0)
    w.form("A")
    for name in "ABC":
        w[name].machine.estimated_bytes = lambda: estimate  # type: ignore[method-assign]
    first: dict[str, int] = {}
    for number in range(200):
        w.propose("A", f"x{number}")
        w.beat("A", "BC")
        first = {name: first.get(name) or w[name].storage.snapshots.index for name in "ABC"}
    assert len(set(first.values()) - {0}) == 3
