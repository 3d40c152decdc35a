"""Nodes that return with their old data after they were removed, or after their addition was rolled back."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.runtime.errors import UsageError
from tests.cluster.raft.member_requests import change, exchange, formed_group, members, start_adding
from tests.simulation.raft.lab import LabNode, World


def test_node_removed_while_down_stops_on_reconnect() -> None:
    w = formed_group("ABCD")
    w.kill("D")
    assert change(w, "A", "remove", "D").kind == "open"
    exchange(w, "A", "BC")
    w.restart("D")
    assert not w.can_connect("D", "B")
    assert "removed" in w["D"].fatal[0]
    term = w["A"].raft.term
    w.now += 5.0
    w["D"].env.fire_due()
    assert w["A"].raft.term == term


def test_node_with_uncommitted_removal_stops_on_reconnect() -> None:
    w = formed_group()
    change(w, "A", "remove", "C")
    w.deliver_all("A", "C")
    w.isolate("C")
    exchange(w, "A", "B")
    assert members(w, "C") == "AB"
    assert not w["C"].fatal
    assert not w.can_connect("C", "B")
    assert "reported by B: node C was removed from its Raft group" in w["C"].fatal[0]


@pytest.mark.shows("E11")
def test_readded_member_ignores_stale_removal_report() -> None:
    w = World("ABCD", tail_bytes=0)
    w.form("A")
    w.propose("A", "x0")
    w.heartbeat("A", "BCD")
    w.compact("A")
    assert change(w, "A", "remove", "D").kind == "open"
    exchange(w, "A", "BCD")
    w.compact("B")
    w.kill("D")
    w.wipe("D")
    w.restart("D")
    w["D"].fatal.clear()
    result = start_adding(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert result.kind == "done"
    for name in "ABCD":
        w.kill(name)
    for name in "BCD":
        w.restart(name)
    assert members(w, "D") == "ABCD"
    assert w.can_connect("D", "B"), "B's snapshot dates from between the removal and the addition"
    assert not w["D"].fatal
    w["D"].raft.removal_reported("B", "from the past")
    assert not w["D"].fatal, "an outdated removal report is ignored"
    for name in "BC":
        w.link("D", name)
    w.link("B", "C")
    w.elect("D", "BC")


def test_added_member_is_accepted_during_snapshot_install() -> None:
    w = formed_group(tail_bytes=0)
    w.isolate("B")
    result = start_adding(w, "A", "D", "ABC", "C")
    exchange(w, "A", "CD")
    assert result.kind == "done"
    w.propose("A", "y0")
    exchange(w, "A", "CD")
    w.compact("A")
    assert w["A"].raft._log.first > w["B"].last
    w.link("A", "B")
    for _ in range(20):
        w.tick("A")
        w.deliver_all("A", "B")
        if w["B"].raft._log.installing:
            break
        w.deliver_all("B", "A")
    assert w["B"].raft._log.installing, "B has loaded the snapshot's state but not its member list"
    assert members(w, "B") == "ABC"
    assert w.can_connect("D", "B")
    assert not w["D"].fatal
    w.work("B")
    exchange(w, "A", "BCD")
    assert members(w, "B") == "ABCD"


def added_then_removed_while_away(**config: Any) -> World:
    """Return a group from which D was removed while it was down. D had received its addition but not applied it."""
    w = World("ABC", **config)
    w.form("A")
    result = start_adding(w, "A", "D", "ABC", "BC")
    w.deliver_all("A", "D")
    w.kill("D")
    exchange(w, "A", "BC")
    assert result.kind == "done"
    removed = change(w, "A", "remove", "D")
    exchange(w, "A", "BC")
    assert removed.kind == "done"
    w.restart("D")
    assert members(w, "D") == "ABCD"
    return w


def test_node_removed_before_applying_its_addition_stops_on_reconnect() -> None:
    w = added_then_removed_while_away()
    assert not w.can_connect("D", "B")
    assert "reported by B: node D was removed from its Raft group" in w["D"].fatal[0]


def assert_readd_rejected(w: World) -> None:
    result = change(w, "A", "add", "D")
    assert w.can_connect("A", "D")
    w.link("D", "A")
    exchange(w, "A", "BCD")
    assert result.kind == "refused"
    assert "D was removed from the group earlier and still has its old data" in result[0].text
    assert not w["D"].fatal, "D must be rejected before it becomes a member, not stop afterward"


def test_removed_node_with_unapplied_addition_is_not_readded() -> None:
    w = added_then_removed_while_away()
    assert_readd_rejected(w)


def test_removed_node_is_not_readded_after_compaction() -> None:
    w = added_then_removed_while_away(tail_bytes=0)
    w.compact("A")
    w.compact("B")
    assert w["A"].raft._log.first > w["D"].last
    assert w.can_connect("D", "B"), "B can no longer prove that D was removed"
    result = change(w, "A", "add", "D")
    assert w.can_connect("D", "A")
    w.link("D", "A")
    exchange(w, "A", "BCD")
    assert result.kind == "refused"


def test_removed_node_that_never_received_its_addition_is_not_readded() -> None:
    w = World("ABC")
    w.form("A")
    result = start_adding(w, "A", "D", "ABC", "BC")
    w.kill("D")
    exchange(w, "A", "BC")
    assert result.kind == "done"
    change(w, "A", "remove", "D")
    exchange(w, "A", "BC")
    w.restart("D")
    assert members(w, "D") == "ABC"
    assert_readd_rejected(w)


class FsyncWorld(World):
    durability = "fsync"


def test_removed_node_that_lost_its_addition_in_a_crash_is_not_readded() -> None:
    w = FsyncWorld("ABC")
    w.form("A")
    start_adding(w, "A", "D", "ABC", "BC")
    addition = w["A"].last
    exchange(w, "A", "BC")
    # D applies the committed entry, but crashes before its disk thread has written it.
    w.deliver_all("A", "D")
    w.kill("D")
    removed = change(w, "A", "remove", "D")
    exchange(w, "A", "BC")
    assert removed.kind == "done"
    w.restart("D")
    assert w["D"].last < w["D"].storage.meta.member_since == addition
    assert_readd_rejected(w)


def test_node_with_applied_addition_learns_of_removal_after_compaction() -> None:
    w = World("ABC", tail_bytes=0)
    w.form("A")
    start_adding(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert w["D"].storage.meta.member_since
    w.kill("D")
    change(w, "A", "remove", "D")
    exchange(w, "A", "BC")
    w.compact("A")
    w.compact("B")
    w.restart("D")
    assert w["A"].raft._log.first > w["D"].last
    assert not w.can_connect("D", "B")
    assert "reported by B: node D was removed from its Raft group" in w["D"].fatal[0]


def test_rolled_back_addition_is_not_reported_as_removal() -> None:
    w = formed_group()
    result = start_adding(w, "A", "D", "ABC", "BC")
    for name in "BC":
        w.isolate(name, ["A"])
    w.deliver_all("A", "D")
    assert members(w, "D") == "ABCD"
    w.kill("A")
    w.elect("B", "C")
    w.propose("B", "y0")
    exchange(w, "B", "C")
    assert result.kind != "done"
    assert w.can_connect("D", "B")
    w.link("D", "B")
    assert start_adding(w, "B", "D", "BC", "C").kind == "open"
    exchange(w, "B", "CD")
    assert members(w, "D") == "ABCD"
    assert not w["D"].fatal


def test_removal_of_earlier_incarnation_does_not_stop_node() -> None:
    """D is added and removed, and returns without data. Its second addition is rolled back, and it replays its log."""
    w = formed_group()
    start_adding(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    change(w, "A", "remove", "D")
    exchange(w, "A", "BCD")
    w.kill("D")
    w.wipe("D")
    w["D"].fatal.clear()
    w.restart("D")
    result = change(w, "A", "add", "D", b"again")
    assert w.can_connect("A", "D")
    w.link("A", "D")
    for _ in range(30):
        w.tick("A")
        for name in "BCD":
            if members(w, "A") != "ABCD":
                w.deliver_all("A", name)
                w.work(name)
                w.deliver_all(name, "A")
    for name in "BC":
        w.isolate(name, ["A"])
    w.deliver_all("A", "D")
    w.work("D")
    assert members(w, "D") == "ABCD"
    assert result.kind != "done"
    w.kill("A")
    w.kill("D")
    w.elect("B", "C")
    exchange(w, "B", "C")
    w.restart("D")
    assert members(w, "D") == "ABCD", "D still has the uncommitted entry"
    result = change(w, "B", "add", "D", b"another")
    assert w.can_connect("D", "B")
    w.link("D", "B")
    exchange(w, "B", "CD", 12)
    assert not w["D"].fatal
    assert result.kind == "done"


def test_readded_node_survives_a_snapshot_from_before_its_addition() -> None:
    w = formed_group("ABCD", tail_bytes=0)
    w.compact("A")
    w.kill("D")
    change(w, "A", "remove", "D")
    exchange(w, "A", "BC")
    w.wipe("D")
    w.restart("D")
    # D catches up from A's snapshot, but the entry that adds it is lost with A.
    start_adding(w, "A", "D", "ABC", "BC")
    w.kill("A")
    w.kill("D")
    w.elect("B", "C")
    w.propose("B", "y0")
    exchange(w, "B", "C")
    w.compact("B")
    w.restart("D")
    assert w["D"].storage.meta.joined
    assert "D" in w["D"].raft._members.lists[0].names, "D's snapshot dates from its earlier membership"
    assert w["B"].raft._log.first > w["D"].last, "D needs B's snapshot, which does not list it"
    result = change(w, "B", "add", "D", b"again")
    assert w.can_connect("B", "D")
    w.link("B", "D")
    exchange(w, "B", "CD", 12)
    assert not w["D"].fatal
    assert result.kind == "done"
    assert members(w, "D") == "ABCD"


def joined_and_not_added() -> World:
    """Return a group in which D has caught up, but the entry that adds it was lost with the leader, A.

    The new leader has since compacted the entry at which D joined.
    """
    w = formed_group(tail_bytes=0)
    start_adding(w, "A", "D", "ABC", "BC")
    w.kill("A")
    assert (members(w, "D"), w["D"].storage.meta.joined) == ("ABC", True)
    w.elect("B", "C")
    w.propose("B", "y0")
    exchange(w, "B", "C")
    w.compact("B")
    assert w["B"].raft._log.first > w["D"].storage.meta.member_since
    return w


def test_node_whose_addition_was_lost_can_be_added_after_compaction() -> None:
    w = joined_and_not_added()
    result = change(w, "B", "add", "D", b"again")
    assert w.can_connect("B", "D")
    w.link("D", "B")
    exchange(w, "B", "CD", 12)
    assert result.kind == "done"
    assert members(w, "B") == "ABCD"
    assert not w["D"].fatal


def test_node_is_not_added_while_log_cannot_rule_out_its_removal() -> None:
    w = joined_and_not_added()
    # The first member list in B's log is the result of a change, but the log does not record which change.
    change(w, "B", "remove", "A")
    exchange(w, "B", "C")
    result = change(w, "B", "add", "D", b"again")
    assert w.can_connect("B", "D")
    w.link("D", "B")
    exchange(w, "B", "CD", 12)
    assert result.kind == "refused"
    w.compact("B")
    result = change(w, "B", "add", "D", b"once more")
    if "D" not in w["B"].net.links:
        assert w.can_connect("B", "D")
        w.link("D", "B")
    exchange(w, "B", "CD", 12)
    assert result.kind == "done"
    assert not w["D"].fatal


@pytest.mark.parametrize("compacted", [False, True])
def test_rejoined_node_learns_of_removal_despite_earlier_incarnation(
    compacted: bool,
) -> None:
    w = formed_group(tail_bytes=0)
    result = start_adding(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert result.kind == "done"
    w.kill("D")
    w.wipe("D")
    w.restart("D", "A")
    exchange(w, "A", "BCD", 12)
    assert w["D"].storage.meta.joined
    w.kill("D")
    assert change(w, "A", "remove", "D").kind == "open"
    exchange(w, "A", "BC")
    if compacted:
        w.compact("B")
    w.restart("D")
    assert len({"D" in each.names for each in w["D"].raft._members.lists}) == 2, (
        "D's log starts before its first addition"
    )
    assert not w["D"].fatal
    assert not w.can_connect("D", "B")
    assert "removed" in w["D"].fatal[0]


def test_removed_node_with_old_directory_does_not_campaign() -> None:
    w = formed_group()
    change(w, "A", "remove", "C")
    exchange(w, "A", "BC")
    w.kill("C")
    w.restart("C")
    w["C"].raft._elections.campaign()
    assert w["C"].raft.status().role == "follower"
    assert not w["C"].raft.status().member


def move(w: World, old: str, new: str, configured_peers: str) -> None:
    """Restart a node under a new address, with its existing data directory."""
    w.kill(old)
    node = w.nodes[new] = LabNode(w, new, dict(w.config))
    node.drive, node.configured_peers = w[old].drive, tuple(configured_peers)
    node.boot()


def test_single_node_rejects_changed_address() -> None:
    """No other node could ever add the renamed node, so it would wait for a leader forever."""
    w = World("A", single=True)
    w.tick("A", 0.001)
    with pytest.raises(UsageError, match="node A, but this node is B") as refused:
        move(w, "A", "B", "")
    assert "start the node as A" in refused.value.hint
    w["A"].drive.crash_process()
    w.restart("A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader


def test_moved_member_with_unknown_peers_can_be_added_by_its_group() -> None:
    w = formed_group()
    move(w, "C", "F", "D")
    result = start_adding(w, "A", "F", "", "B")
    exchange(w, "A", "BF")
    assert result.kind == "done"


def test_moved_member_can_be_added_under_new_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    w = formed_group()
    move(w, "C", "D", "AB")
    assert "raft.not_member node=D members=A,B,C " in caplog.text
    caplog.clear()
    result = start_adding(w, "A", "D", "", "B")
    exchange(w, "A", "BD")
    assert result.kind == "done"
    w.kill("D")
    w["D"].configured_peers = ("E", "F")
    w.restart("D")
    assert members(w, "D") == "ABCD", "D is now a member, whatever its configured peers are"
    assert "raft.not_member" not in caplog.text
