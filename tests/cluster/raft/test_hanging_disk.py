"""A Raft leader whose disk hangs transfers its leadership."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from tenure.cluster.raft.leader_transfer import DISK_STALL_TIMEOUTS
from tenure.cluster.raft.messages import TIMEOUT_NOW, decode
from tests.simulation.raft.lab import ELECTION_TIMEOUT_S, World

STALL_TIMEOUT_S = DISK_STALL_TIMEOUTS * 2 * ELECTION_TIMEOUT_S
STEP_S = 0.04


@pytest.fixture
def w(monkeypatch: pytest.MonkeyPatch) -> World:
    """A group whose leader, A, has a hanging disk."""
    monkeypatch.setattr(World, "durability", "fsync")
    world = World("ABC", compact_bytes=10_000, tail_bytes=0)
    world.form("A")
    work = world.work
    monkeypatch.setattr(world, "work", lambda name: None if name == "A" else work(name))
    return world


def pass_time(w: World, seconds: float, each: Callable[[], None]) -> None:
    """Fire the timers and deliver the messages of all running nodes."""
    for _ in range(round(seconds / STEP_S)):
        w.now += STEP_S
        for name in w.names:
            if w[name].alive:
                w[name].env.fire_due()
                w.work(name)
        each()
        for a, b in itertools.permutations(w.names, 2):
            if w[a].alive and w[b].alive:
                w.deliver_all(a, b)
                w.work(b)


def leaders(w: World) -> str:
    return "".join(name for name in w.names if w[name].alive and w[name].raft.is_leader)


def propose(w: World) -> None:
    for name in leaders(w):
        w[name].raft.propose(b"x" * 100)


@pytest.mark.shows("E7")
def test_leader_whose_disk_hangs_steps_down(w: World, caplog: pytest.LogCaptureFixture) -> None:
    """The followers keep committing, while the leader holds all entries in memory and cannot save a snapshot."""
    pass_time(w, STALL_TIMEOUT_S - 1, lambda: propose(w))
    assert leaders(w) == "A", "the stall timeout has not elapsed yet"
    pass_time(w, 3, lambda: propose(w))
    assert leaders(w) in ("B", "C")
    assert caplog.text.count("raft.disk_slow") == 1
    assert not w.checker.violations


def test_failed_transfer_is_retried_with_backoff(w: World) -> None:
    asked: list[float] = []

    def lose_the_request() -> None:
        if w["A"].last < 200:
            propose(w)
        for name in "BC":
            queue = w["A"].net.links[name].queues["A"]
            kept = [payload for payload in queue if decode(payload)[0] != TIMEOUT_NOW]
            if len(kept) < len(queue):
                asked.append(w.now)
                queue.clear()
                queue.extend(kept)

    pass_time(w, 8 * STALL_TIMEOUT_S + 2, lose_the_request)
    assert leaders(w) == "A"
    assert len(asked) == 4, "after 1, 2, 4 and 8 times the stall timeout"
    assert not w.checker.violations


def test_entry_that_is_proposed_during_a_sync_commits_with_one_follower(w: World) -> None:
    World.work(w, "A")
    w.propose("A", "x0")
    w.propose("A", "x1")
    w.deliver_all("A", "B")
    w.work("B")
    w.deliver_all("B", "A")
    World.work(w, "A")
    assert set(w.checker.acked) == {b"x0", b"x1"}
