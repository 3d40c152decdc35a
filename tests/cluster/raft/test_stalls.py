"""The leader tells a follower that stores nothing from one that is only slow, or is receiving a snapshot."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import snapshots
from tests.simulation.raft.lab import World

pytestmark = [pytest.mark.quick, pytest.mark.shows("T17"), pytest.mark.usefixtures("both_paths")]

ROUNDS = 20


@pytest.fixture
def w(monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr(World, "durability", "fsync")
    world = World("ABC", tail_bytes=0)
    world.form("A")
    return world


def write(w: World) -> float:
    """Commit an entry with B's help, and return how long C has been stalled."""
    w.propose("A", "entry")
    w.heartbeat("A", "B")
    return w["A"].raft.stalled_s("C")


def test_a_follower_whose_disk_hangs_is_stalled_until_it_stores_an_entry(w: World) -> None:
    write(w)
    began = w.now
    for _ in range(ROUNDS):
        w.deliver_all("A", "C")
        w.deliver_all("C", "A")
        stalled_s = write(w)
    assert w["A"].raft.silent_s("C") < (w.now - began) / 2 < stalled_s
    w.work("C")
    w.heartbeat("A", "BC")
    assert w["A"].raft.stalled_s("C") == 0


def test_a_restart_ends_a_stall_only_if_the_follower_then_stores_an_entry(w: World) -> None:
    w.kill("C")
    before_s = [write(w) for _ in range(ROUNDS)][-1]
    w.restart("C")
    w.link("A", "C")
    for _ in range(3):
        w.deliver_all("A", "C")
        w.deliver_all("C", "A")
        assert write(w) > before_s
    assert w["A"].raft.silent_s("C") < before_s
    w.work("C")
    w.heartbeat("A", "BC")
    assert w["A"].raft.stalled_s("C") == 0


def test_a_follower_that_always_lags_is_not_stalled(w: World) -> None:
    for _ in range(ROUNDS):
        w.propose("A", "entry")
        w.heartbeat("A", "BC")
        assert write(w) == 0


def test_a_follower_of_an_idle_group_is_not_stalled(w: World) -> None:
    for _ in range(ROUNDS):
        w.heartbeat("A", "BC")
        assert w["A"].raft.stalled_s("C") == 0


def test_the_time_of_a_snapshot_transfer_does_not_count(w: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 1)
    w.isolate("C")
    for _ in range(ROUNDS):
        write(w)
    w.compact("A")
    w.link("A", "C")
    seen = []
    for _ in range(1000):
        w.heartbeat("A", "B", rounds=1)
        w.deliver_all("A", "C")
        w.work("C")
        w.deliver_all("C", "A")
        seen.append(w["A"].raft.stalled_s("C"))
        if not seen[-1]:
            break
    assert seen[-1] == 0
    assert len(set(seen)) < len(seen) / 2
