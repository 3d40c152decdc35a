"""Only the end of the log stays in memory. A follower that needs more gets it from the leader's disk."""

from __future__ import annotations

import pytest

from tests.raft.lab import World
from tests.raft.member_requests import change, exchange
from tests.raft.variants import commands

pytestmark = pytest.mark.fast

SAID = [f"command {number:03}" for number in range(200)]


def formed() -> World:
    w = World(compact_bytes=16_000, tail_bytes=0)
    w.form("A")
    return w


def go_on_without_c(w: World) -> World:
    w.isolate("C")
    for command in SAID:
        w.propose("A", command)
        exchange(w, "A", "B", 1)
    for name in "AB":
        assert w[name].storage.journal.loaded_bytes <= 1_000 < 10_000 < w[name].storage.journal.size_bytes
    return w


@pytest.mark.shows("I9")
def test_a_follower_catches_up_from_the_disk_and_needs_no_snapshot() -> None:
    w = go_on_without_c(formed())
    w.link("A", "C")
    w.beat("A", "BC", 4)
    assert commands(w["C"].machine) == SAID
    assert w["C"].storage.snapshots.index == 0


def test_an_entry_that_was_damaged_on_disk_is_not_sent_and_stops_the_leader() -> None:
    w = go_on_without_c(formed())
    for segment in w["A"].storage.journal._log._segments:  # type: ignore[union-attr]
        assert segment.file is not None
        segment.file.pwrite(segment.file.pread(segment.used, 0).replace(b"command 007", b"command 700"), 0)
    w.link("A", "C")
    w.work("A")
    w.flow("A", "C")
    (why,) = w["A"].fatal
    assert "cannot read this node's journal" in why
    assert "journal-0" in why
    assert not any(command == b"command 700" for command, _, _ in w["C"].storage.journal[:])


def test_old_lists_of_members_are_still_known() -> None:
    w = formed()
    change(w, "A", "remove", "C")
    exchange(w, "A", "B")
    go_on_without_c(w)
    assert w["A"].raft._members.lists_in_log(0)[-1].names == ("A", "B")
