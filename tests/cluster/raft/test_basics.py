"""Normal operation: election, replication, commit, log compaction and restart."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import commands

pytestmark = pytest.mark.quick


def test_group_elects_replicates_and_applies() -> None:
    w = World()
    w.form("A")
    for i in range(5):
        w.propose("A", f"x{i}")
        w.deliver_all("A", "B")
        w.deliver_all("B", "A")
    w.deliver_all("A", "C")
    w.heartbeat("A", "BC")
    assert [w[n].machine.commands for n in "ABC"] == [[b"x0", b"x1", b"x2", b"x3", b"x4"]] * 3
    assert len(w.checker.acked) == 5
    assert not w.checker.violations


def test_restarted_group_keeps_all_entries() -> None:
    w = World()
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BC")
    for n in "ABC":
        w.kill(n)
    w.restart("A")
    w.restart("B", "A")
    w.restart("C", "AB")
    w.form("B")
    w.propose("B", "x1")
    w.heartbeat("B", "AC")
    assert [w[n].machine.commands for n in "ABC"] == [[b"x0", b"x1"]] * 3
    assert not w.checker.violations


def test_followers_have_different_election_timeouts() -> None:
    w = World()
    w.form("A")
    w.heartbeat("A", "BC")
    timeouts = [w[n].raft._engine.election_deadline - w[n].raft._elections.heard_at for n in "BC"]
    assert timeouts[0] != timeouts[1], "equal timeouts would cause a split vote"


@pytest.mark.shows("I9")
def test_log_is_compacted_in_slices_and_stays_consistent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "DROP_SLICE_ENTRIES", 10)
    w = World("ABC", tail_bytes=9)
    w.form("A")
    proposed = [f"x{number:02}" for number in range(50)]
    for command in proposed:
        w.propose("A", command)
    w.heartbeat("A", "BC")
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
        assert journal[0][1] in (before, before + 10), "the event loop must run between slices"
        assert raft._log.first == journal[0][1]
    w.kill("A")
    w.restart("A", "BC")
    w.elect("A", "BC")
    w.heartbeat("A", "BC")
    assert commands(w["A"].machine) == proposed
    w.propose("A", "y00")
    w.heartbeat("A", "BC")
    w.compact("A")
    tail = [len(command) for command, _, _ in w["A"].storage.journal[1:]]
    assert sum(tail[1:]) < 9 <= sum(tail), "only the configured tail remains after compaction"


def test_snapshot_waits_until_log_is_twice_the_state_size() -> None:
    w = World(compact_bytes=500, tail_bytes=0)
    w.form("A")
    w["A"].machine.estimated_bytes = lambda: 1_000  # type: ignore[method-assign]
    longest = 0
    for number in range(60):
        w.propose("A", f"x{number}")
        longest = max(longest, w["A"].storage.journal.size_bytes)
        w.heartbeat("A", "BC")
    assert 2_000 <= longest < 2_100


@pytest.mark.parametrize("estimate", [0, 2_000], ids=["small state", "large state"])
def test_nodes_take_snapshots_at_different_indexes(estimate: int) -> None:
    w = World(compact_bytes=2_000, tail_bytes=0)
    w.form("A")
    for name in "ABC":
        w[name].machine.estimated_bytes = lambda: estimate  # type: ignore[method-assign]
    first: dict[str, int] = {}
    for number in range(200):
        w.propose("A", f"x{number}")
        w.heartbeat("A", "BC")
        first = {name: first.get(name) or w[name].storage.snapshots.index for name in "ABC"}
    assert len(set(first.values()) - {0}) == 3
