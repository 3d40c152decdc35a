"""Members that lost their data and are configured only with each other. They must form no second group."""

from __future__ import annotations

import pytest

from tenure.core.errors import UsageError
from tests.raft.lab import World
from tests.raft.member_requests import exchange, grown, members, ready


def two_of_five_lost() -> World:
    """A and B formed a group that has grown to five. Both have lost their disks since, and are started as on their first day. Of the
    others, only C has what A acknowledged last."""
    w = grown("AB")
    for name, voters in (("C", "B"), ("D", "BC"), ("E", "BCD")):
        asked = ready(w, "A", name, "AB", voters)
        exchange(w, "A", voters + name)
        assert asked.kind == "done"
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
        w[name].told = ("A", "B")
    for name in "AB":
        w.restart(name)
    return w


def meet(w: World, caller: str, called: str) -> None:
    assert w.let_in(caller, called)
    w.link(caller, called)


@pytest.mark.shows("I1", "I9")
def test_who_is_called_by_its_group_forms_no_other_and_counts_when_it_has_caught_up() -> None:
    w = two_of_five_lost()
    for name in "AB":
        meet(w, "D", name)
    w.link("A", "B")
    assert not any(w[name].storage.meta.joined for name in "AB")
    w.isolate("D")
    assert not any(w[name].storage.meta.joined for name in "AB"), "that group may go on where they cannot see it"
    for name in "ABDE":
        meet(w, "C", name)
    w.elect("C", "DE")
    exchange(w, "C", "ABDE", 12)
    assert [members(w, name) for name in "AB"] == ["ABCDE"] * 2
    assert all(w[name].storage.meta.joined for name in "AB")
    assert not w.checker.violations


@pytest.mark.shows("I9")
def test_who_has_formed_another_group_already_does_not_count_in_its_own() -> None:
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
    """A was the first of three, started with --single. It lost its disk, is started with --single again, and leads a group of its own."""
    w = grown()
    for name in "ABC":
        w[name].storage.meta.save(cluster_id=b"the grown group")
    w.kill("A")
    w.wipe("A")
    w["A"].told = ()
    w["A"].config["single"] = True
    w.restart("A")
    w.tick("A", 0.001)
    assert w["A"].raft.is_leader
    w["A"].storage.meta.save(cluster_id=b"another group")
    return w


@pytest.mark.shows("I1")
def test_who_leads_alone_beside_its_own_group_stops_when_that_calls_and_does_not_start_again() -> None:
    w = alone()
    w.elect("B", "C")
    assert not w.let_in("B", "A")
    assert "its original group is still running (reported by B)" in w["A"].fatal[0]
    w.kill("A")
    with pytest.raises(UsageError, match="its original group is still running") as refused:
        w.restart("A")
    assert "without --single" in refused.value.hint


def test_a_group_that_is_over_ends_none_that_was_begun_after_it() -> None:
    """Its last node still calls the others, but has no leader."""
    w = alone()
    w.kill("C")
    for _ in range(20):
        w.tick("B")
    assert w["B"].raft.leader is None
    assert not w.let_in("B", "A")
    assert not w["A"].fatal
    assert w["A"].raft.is_leader


def test_a_group_with_the_same_members_ends_none() -> None:
    """For example one from a backup that was restored elsewhere, under the same addresses."""
    w, other = grown(), grown()
    for each, cluster_id in ((w, b"this one"), (other, b"another group")):
        for name in "ABC":
            each[name].storage.meta.save(cluster_id=cluster_id)
    assert other["A"].hello().info["led"]
    objection = w["B"].raft.objection(other["A"].hello())
    assert objection is not None
    assert objection[0] == "cluster"
    assert not w["B"].fatal


@pytest.mark.shows("I9")
def test_who_is_catching_up_and_is_told_to_be_alone_goes_on_catching_up() -> None:
    """It was started with --peers once, to get its data back, and then with --single as usual."""
    w = grown()
    w.kill("C")
    w.wipe("C")
    w.restart("C", "A")
    w.flow("A", "C")
    w.kill("C")
    w["C"].told = ()
    w["C"].config["single"] = True
    w.restart("C")
    w.tick("C", 0.001)
    assert not w["C"].storage.meta.joined
    assert not w["C"].raft.is_leader
    meet(w, "A", "C")
    exchange(w, "A", "BC", 12)
    assert w["C"].storage.meta.joined
    assert members(w, "C") == "ABC"
