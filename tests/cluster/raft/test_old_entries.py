"""Only the tail of the log is kept in memory, so the leader reads older entries from disk for a lagging follower."""

from __future__ import annotations

import pytest

from tests.cluster.raft.member_requests import change, exchange
from tests.simulation.raft.lab import World
from tests.simulation.raft.variants import commands

COMMANDS = [f"command {number:03}" for number in range(200)]


def formed() -> World:
    w = World(compact_bytes=16_000, tail_bytes=0)
    w.form("A")
    return w


def commit_without_c(w: World) -> World:
    w.isolate("C")
    for command in COMMANDS:
        w.propose("A", command)
        exchange(w, "A", "B", 1)
    for name in "AB":
        assert w[name].storage.journal.loaded_bytes <= 1_000 < 10_000 < w[name].storage.journal.size_bytes
    return w


@pytest.mark.shows("I9")
def test_follower_catches_up_from_disk_without_snapshot() -> None:
    w = commit_without_c(formed())
    w.link("A", "C")
    w.heartbeat("A", "BC", 4)
    assert commands(w["C"].machine) == COMMANDS
    assert w["C"].storage.snapshots.index == 0


def test_corrupted_entry_is_not_sent_and_stops_leader() -> None:
    w = commit_without_c(formed())
    for segment in w["A"].storage.journal._log._segments:  # type: ignore[union-attr]
        assert segment.file is not None
        segment.file.pwrite(segment.file.pread(segment.used, 0).replace(b"command 007", b"command 700"), 0)
    w.link("A", "C")
    w.work("A")
    w.deliver_all("A", "C")
    (why,) = w["A"].fatal
    assert "cannot read this node's journal" in why
    assert "journal-0" in why
    assert not any(command == b"command 700" for command, _, _ in w["C"].storage.journal[:])


def test_member_lists_remain_available_after_eviction() -> None:
    w = formed()
    change(w, "A", "remove", "C")
    exchange(w, "A", "B")
    commit_without_c(w)
    assert w["A"].raft._members.lists_in_log(0)[-1].names == ("A", "B")
