"""Nodes restored from a backup form a group with each other, all of them, and with no other node (E15)."""

from __future__ import annotations

import copy
import itertools
import logging

import pytest

from tenure.cluster import recovery
from tenure.cluster.backup import NewGroupState
from tenure.cluster.protocol.codec import pack
from tenure.core.errors import UsageError
from tests.lab.disk import SimDisk
from tests.raft.lab import LabEnv, World

pytestmark = pytest.mark.fast

INDEX, TERM = 40, 7
ID = b"a restored group"


def begin(w: World, name: str, *, cluster_id: bytes = ID, members: str = "ABC") -> None:
    """Start a node with a directory as ``snapshot restore`` makes it."""
    restore(w, name, cluster_id=cluster_id, members=members)
    w[name].boot()


def restore(w: World, name: str, *, cluster_id: bytes = ID, members: str = "ABC") -> None:
    beginning = NewGroupState(cluster_id, pack([b"old"]), INDEX, TERM, tuple(members), 0)
    recovery.write_directory(LabEnv(w, w[name].drive).port, "data", beginning)


def world(restored: str, blank: str = "") -> World:
    w = World("ABC", connect=False)
    for name in restored:
        begin(w, name)
    for name in blank:
        w[name].boot()
    return w


def linked(w: World, names: str = "ABC") -> World:
    for a, b in itertools.combinations(names, 2):
        w.link(a, b)
    return w


def joined(w: World) -> str:
    return "".join(name for name in w.names if w[name].storage.meta.joined)


@pytest.mark.shows("E15")
def test_they_form_when_all_are_there_and_go_on_from_the_state() -> None:
    w = world("ABC")
    w.link("A", "B")
    w.link("B", "C")
    assert joined(w) == "B"
    w.link("A", "C")
    assert joined(w) == "ABC"
    w.form("B")
    assert w["B"].raft.term > TERM
    w.propose("B", "new")
    w.beat("B", "AC")
    assert not w.checker.violations
    assert [w[name].machine.commands for name in "ABC"] == [[b"old", b"new"]] * 3


def test_one_of_them_restarts_before_and_after_the_group_has_formed() -> None:
    w = world("ABC")
    w.link("A", "B")
    w.kill("B")
    w.restart("B", "A")
    w.link("A", "C")
    w.kill("C")
    w.restart("C", "AB")
    assert joined(w) == "ABC"
    w.form("C")


@pytest.mark.parametrize("restored", ["A", "AB"])
@pytest.mark.shows("E15")
def test_a_node_with_nothing_is_none_of_them(restored: str, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the nodes without the state could be the majority, and the backup would be lost."""
    with caplog.at_level(logging.WARNING):
        w = linked(world(restored, "ABC".replace(restored, "")))
    assert joined(w) == ""
    assert any("raft.beginnings_differ node=C peer=A" in record.getMessage() for record in caplog.records)


def test_nodes_of_two_backups_form_no_group() -> None:
    w = world("AB")
    begin(w, "C", cluster_id=b"of another state")
    assert joined(linked(w)) == ""


def test_one_that_has_voted_since_is_no_beginner() -> None:
    w = world("ABC")
    meta = w["C"].storage.meta

    def is_blank() -> bool:
        blank: bool = w["C"].hello().info["blank"]
        return blank

    assert is_blank()
    meta.save(voted_for="A")
    assert not is_blank()
    meta.save(voted_for=None, term=TERM + 1)
    assert not is_blank()


def test_a_node_that_is_wiped_afterwards_gets_the_state_from_the_others() -> None:
    w = linked(world("ABC"))
    w.form("A")
    w.kill("C")
    w.wipe("C")
    w.restart("C", "AB")
    for _ in range(8):
        w.beat("A", "BC")
    assert "C" in joined(w)
    assert w["C"].storage.snapshots.index >= INDEX


def test_a_group_of_one_begins_at_once() -> None:
    w = World("A", connect=False, single=True)
    begin(w, "A", members="A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    assert w["A"].raft.term > TERM


def test_told_of_other_members_than_it_was_restored_for_it_does_not_start() -> None:
    w = World("ABC", connect=False)
    with pytest.raises(
        UsageError, match=r"restored for a Raft group of A, B, but this node is configured with A, B, C"
    ):
        begin(w, "A", members="AB")


def test_a_directory_in_use_is_not_begun() -> None:
    w = world("", "ABC")
    assert isinstance(w["A"].drive, SimDisk)
    w.kill("A")
    with pytest.raises(UsageError, match="is not empty"):
        begin(w, "A")


def copies() -> tuple[World, SimDisk]:
    """A group of which one directory was restored and the others copied from it before any node was started, and one more copy."""
    w = World("ABC", connect=False)
    restore(w, "A")
    one = w["A"].drive
    for name in "BC":
        w[name].drive = copy.deepcopy(one)
    spare = copy.deepcopy(one)
    for name in "ABC":
        w[name].boot()
    w = linked(w)
    assert joined(w) == "ABC"
    w.form("A")
    return w, spare


@pytest.mark.shows("I9")
def test_a_member_does_not_go_on_with_anothers_directory_where_all_began_with_copies_of_one() -> None:
    w, _ = copies()
    for name in "AC":
        w.kill(name)
    w["C"].drive = copy.deepcopy(w["A"].drive)
    with pytest.raises(UsageError, match="belongs to node A, but this node is C"):
        w.restart("C")


@pytest.mark.shows("I9")
def test_who_begins_once_more_with_a_copy_from_before_the_group_does_not_count_at_once() -> None:
    """It has voted since, and no longer knows it."""
    w, spare = copies()
    w.kill("C")
    w["C"].drive = spare
    w.restart("C", "AB")
    assert joined(w) == "AB"
    for _ in range(8):
        w.beat("A", "BC")
    assert joined(w) == "ABC"
