"""Nodes restored from a backup form a group only when all members were restored from the same backup (E15)."""

from __future__ import annotations

import copy
import itertools
import logging

import pytest

from tenure.cluster.protocol.codec import pack
from tenure.cluster.recovery import directories
from tenure.cluster.recovery.backup import NewGroupState
from tenure.runtime.errors import UsageError
from tests.simulation.raft.lab import LabEnv, World
from tests.simulation.virtual.disk import SimDisk

INDEX, TERM = 40, 7
ID = b"a restored group"


def begin(w: World, name: str, *, cluster_id: bytes = ID, members: str = "ABC") -> None:
    """Start a node from a data directory like the one that ``snapshot restore`` creates."""
    restore(w, name, cluster_id=cluster_id, members=members)
    w[name].boot()


def restore(w: World, name: str, *, cluster_id: bytes = ID, members: str = "ABC") -> None:
    beginning = NewGroupState(cluster_id, pack([b"old"]), INDEX, TERM, tuple(members), 0)
    directories.write_directory(LabEnv(w, w[name].drive).port, "data", beginning)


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
def test_restored_nodes_form_group_and_keep_state() -> None:
    w = world("ABC")
    w.link("A", "B")
    w.link("B", "C")
    assert joined(w) == "B"
    w.link("A", "C")
    assert joined(w) == "ABC"
    w.form("B")
    assert w["B"].raft.term > TERM
    w.propose("B", "new")
    w.heartbeat("B", "AC")
    assert not w.checker.violations
    assert [w[name].machine.commands for name in "ABC"] == [[b"old", b"new"]] * 3


def test_restored_node_restarts_before_and_after_formation() -> None:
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
def test_restored_and_empty_nodes_do_not_form_group(restored: str, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the empty nodes could form a majority, and the restored data would be lost."""
    with caplog.at_level(logging.WARNING):
        w = linked(world(restored, "ABC".replace(restored, "")))
    assert joined(w) == ""
    assert any("raft.restore_mismatch node=C peer=A" in record.getMessage() for record in caplog.records)


def test_nodes_from_different_backups_do_not_form_group() -> None:
    w = world("AB")
    begin(w, "C", cluster_id=b"of another state")
    assert joined(linked(w)) == ""


def test_restored_node_that_voted_is_not_blank() -> None:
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


def test_node_wiped_after_restore_gets_state_from_peers() -> None:
    w = linked(world("ABC"))
    w.form("A")
    w.kill("C")
    w.wipe("C")
    w.restart("C", "AB")
    for _ in range(8):
        w.heartbeat("A", "BC")
    assert "C" in joined(w)
    assert w["C"].storage.snapshots.index >= INDEX


def test_restored_single_node_leads_immediately() -> None:
    w = World("A", connect=False, single=True)
    begin(w, "A", members="A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    assert w["A"].raft.term > TERM


def test_restored_node_rejects_different_peer_list() -> None:
    w = World("ABC", connect=False)
    with pytest.raises(
        UsageError, match=r"restored for a Raft group of A, B, but this node is configured with A, B, C"
    ):
        begin(w, "A", members="AB")


def test_restore_rejects_non_empty_directory() -> None:
    w = world("", "ABC")
    assert isinstance(w["A"].drive, SimDisk)
    w.kill("A")
    with pytest.raises(UsageError, match="is not empty"):
        begin(w, "A")


def copies() -> tuple[World, SimDisk]:
    """Return a group that was started from copies of one restored directory, and a spare copy of that directory."""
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
def test_copied_restore_member_rejects_directory_of_another_member() -> None:
    w, _ = copies()
    for name in "AC":
        w.kill(name)
    w["C"].drive = copy.deepcopy(w["A"].drive)
    with pytest.raises(UsageError, match="belongs to node A, but this node is C"):
        w.restart("C")


@pytest.mark.shows("I9")
def test_member_restarted_from_unused_copy_must_catch_up() -> None:
    """The member has voted since the copy was made, and the copy has no record of that vote."""
    w, spare = copies()
    w.kill("C")
    w["C"].drive = spare
    w.restart("C", "AB")
    assert joined(w) == "AB"
    for _ in range(8):
        w.heartbeat("A", "BC")
    assert joined(w) == "ABC"
