"""Members that lost their data and are configured only with each other must not form a second group."""

from __future__ import annotations

import pytest

from tenure.runtime.errors import UsageError
from tests.cluster.raft.member_requests import exchange, formed_group, members, start_adding
from tests.simulation.raft.lab import World


def two_of_five_lost() -> World:
    """Return a group of five whose bootstrap nodes, A and B, lost their disks and restarted with the same settings.

    Among the other members, only C has the last entry that A acknowledged.
    """
    w = formed_group("AB")
    for name, voters in (("C", "B"), ("D", "BC"), ("E", "BCD")):
        result = start_adding(w, "A", name, "AB", voters)
        exchange(w, "A", voters + name)
        assert result.kind == "done"
    for name in "ABCDE":
        w[name].storage.meta.save(cluster_id=b"the grown group")
    w.link("D", "E")
    w.isolate("D", "A")
    w.isolate("E", "A")
    w.propose("A", "acknowledged")
    exchange(w, "A", "BC")
    assert b"acknowledged" in w.checker.acked
    for name in "AB":
        w.kill(name)
        w.wipe(name)
        w[name].configured_peers = ("A", "B")
    for name in "AB":
        w.restart(name)
    return w


def meet(w: World, caller: str, called: str) -> None:
    assert w.can_connect(caller, called)
    w.link(caller, called)


@pytest.mark.shows("I1", "I9")
def test_wiped_members_contacted_by_their_group_rejoin_it() -> None:
    w = two_of_five_lost()
    for name in "AB":
        meet(w, "D", name)
    w.link("A", "B")
    assert not any(w[name].storage.meta.joined for name in "AB")
    w.isolate("D")
    assert not any(w[name].storage.meta.joined for name in "AB"), "the group may still be running out of reach"
    for name in "ABDE":
        meet(w, "C", name)
    w.elect("C", "DE")
    exchange(w, "C", "ABDE", 12)
    assert [members(w, name) for name in "AB"] == ["ABCDE"] * 2
    assert all(w[name].storage.meta.joined for name in "AB")
    assert not w.checker.violations


@pytest.mark.shows("I9")
def test_members_of_second_group_cannot_vote_in_original_group() -> None:
    w = two_of_five_lost()
    w.link("A", "B")
    assert all(w[name].storage.meta.joined for name in "AB")
    for name in "AB":
        meet(w, "D", name)
        assert "its original group is still running (reported by D)" in w[name].fatal[0]
    with pytest.raises(AssertionError, match="D was not elected"):
        w.elect("D", "ABE")
    assert not w.checker.violations


def alone() -> World:
    """Return a group of three whose bootstrap node, A, lost its disk, restarted with --single and leads a new group."""
    w = formed_group()
    for name in "ABC":
        w[name].storage.meta.save(cluster_id=b"the grown group")
    w.kill("A")
    w.wipe("A")
    w["A"].configured_peers = ()
    w["A"].config["single"] = True
    w.restart("A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    w["A"].storage.meta.save(cluster_id=b"another group")
    return w


@pytest.mark.shows("I1")
def test_second_group_leader_stops_when_original_group_connects() -> None:
    w = alone()
    w.elect("B", "C")
    assert not w.can_connect("B", "A")
    assert "its original group is still running (reported by B)" in w["A"].fatal[0]
    w.kill("A")
    with pytest.raises(UsageError, match="its original group is still running") as refused:
        w.restart("A")
    assert "without --single" in refused.value.hint


def test_leaderless_old_group_does_not_stop_new_group() -> None:
    """The last node of the old group still dials its peers, but it has no leader."""
    w = alone()
    w.kill("C")
    for _ in range(20):
        w.tick("B")
    assert w["B"].raft.leader is None
    assert not w.can_connect("B", "A")
    assert not w["A"].fatal
    assert w["A"].raft.is_leader


def test_other_group_with_same_members_does_not_stop_node() -> None:
    """Such a group exists when a backup is restored elsewhere under the same addresses."""
    w, other = formed_group(), formed_group()
    for each, cluster_id in ((w, b"this one"), (other, b"another group")):
        for name in "ABC":
            each[name].storage.meta.save(cluster_id=cluster_id)
    assert other["A"].hello().info["led"]
    rejection_reason = w["B"].raft.rejection_reason(other["A"].hello())
    assert rejection_reason is not None
    assert rejection_reason[0] == "cluster"
    assert not w["B"].fatal


@pytest.mark.shows("I9")
def test_node_restarted_with_single_keeps_catching_up() -> None:
    """The node was started once with --peers to recover its data, and then with --single as usual."""
    w = formed_group()
    w.kill("C")
    w.wipe("C")
    w.restart("C", "A")
    w.deliver_all("A", "C")
    w.kill("C")
    w["C"].configured_peers = ()
    w["C"].config["single"] = True
    w.restart("C")
    w.tick("C", 0.001)
    assert not w["C"].storage.meta.joined
    assert not w["C"].raft.is_leader
    meet(w, "A", "C")
    exchange(w, "A", "BC", 12)
    assert w["C"].storage.meta.joined
    assert members(w, "C") == "ABC"
