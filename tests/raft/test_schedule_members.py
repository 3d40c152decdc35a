"""Changing the members: s08, s19, and the schedule that was found after Raft's single-server changes were published."""

from __future__ import annotations

import pytest

from tests.raft.lab import World
from tests.raft.member_requests import change, exchange, grown, members, ready
from tests.raft.variants import WHOLE, Variant, commands, without

pytestmark = pytest.mark.fast


# The schedules.


def two_at_once(variant: Variant) -> World:
    """s08: A is cut off with D and removes B and C at once: it has two of three. B, C and E are three of five."""
    w = grown("ABCDE", variant)
    for name in "BCE":
        w.isolate(name, list("AD"))
    change(w, "A", "remove", "B")
    # The first request is forgotten; its entry stays in the log.
    w["A"].raft._changes.current = None
    change(w, "A", "remove", "C")
    w.propose("A", "p0")
    exchange(w, "A", "D")
    w.elect("B", "CE")
    w.propose("B", "q0")
    w.beat("B", "CE")
    return w


@pytest.mark.shows("s08", "I9")
def test_two_membership_changes_at_once() -> None:
    w = two_at_once(without("oneatatime"))
    assert b"p0" in w.checker.acked
    assert {rule for rule, _ in w.checker.violations} & {"LeaderCompleteness", "StateMachineSafety"}
    w = two_at_once(WHOLE)
    assert not w.checker.violations
    assert b"q0" in w.checker.acked
    assert b"p0" not in w.checker.acked


def forgotten(variant: Variant) -> World:
    """s19: D and E are added while C is down. B restarts with the members of its configuration: with C it has two of three."""
    w = grown(variant=variant)
    w.isolate("C")
    for name, voters in (("D", "B"), ("E", "BD")):
        asked = ready(w, "A", name, "ABC", voters)
        exchange(w, "A", voters + name)
        assert asked.kind == "done"
    assert members(w, "B") == "ABCDE"
    w.kill("B")
    w["B"].told = ("A", "C")
    w.restart("B", "C")
    w.propose("A", "p0")
    exchange(w, "A", "DE")
    assert b"p0" in w.checker.acked
    try:
        w.elect("B", "C")
    except AssertionError:
        return w
    w.propose("B", "q0")
    w.beat("B", "C")
    return w


@pytest.mark.shows("s19", "I9")
def test_a_restart_keeps_the_members_of_its_log() -> None:
    w = forgotten(without("keepsmembers"))
    assert {rule for rule, _ in w.checker.violations} & {"LeaderCompleteness", "StateMachineSafety"}
    w = forgotten(WHOLE)
    assert not w.checker.violations
    assert members(w, "B") == "ABCDE"
    assert b"q0" not in w.checker.acked


def first_change_of_a_reign(variant: Variant) -> World:
    """A begins to add E and reaches only E. B, C and D elect B, which removes A with C alone. Then A asks D and E for their votes."""
    w = grown("ABCD", variant)
    ready(w, "A", "E", "ABCD", "BCD")
    for name in "BCD":
        w.isolate(name, ["A"])
    exchange(w, "A", "E", 2)
    assert members(w, "E") == "ABCDE"
    w.elect("B", "CD", and_no_more=True)
    w.isolate("D", "BC")
    exchange(w, "B", "C", 4)
    change(w, "B", "remove", "A")
    w.propose("B", "q0")
    exchange(w, "B", "C", 4)
    w.isolate("B")
    w.link("A", "D")
    try:
        w.elect("A", "DE")
    except AssertionError:
        return w
    w.propose("A", "p0")
    exchange(w, "A", "DE")
    return w


@pytest.mark.shows("I9")
def test_two_leaders_that_begin_with_a_change_each() -> None:
    w = first_change_of_a_reign(without("owntermfirst"))
    assert b"q0" in w.checker.acked
    assert {rule for rule, _ in w.checker.violations} & {"LeaderCompleteness", "StateMachineSafety"}
    w = first_change_of_a_reign(WHOLE)
    assert not w.checker.violations
    assert b"q0" not in w.checker.acked


class Fsync(World):
    """Entries are sent before they are on the disk."""

    durability = "fsync"


def removal_that_is_lost(variant: Variant, before: str = "") -> World:
    """One of two nodes removes the other. The removed node has the entry, and perhaps one before it, but the first node loses power before
    it is on its own disk. Then it restarts."""
    w = Fsync("AB", variant)
    w.form("A")
    w.propose("A", "x0")
    exchange(w, "A", "B")
    if before:
        w.propose("A", before)
    change(w, "A", "remove", "B")
    w.flow("A", "B")
    w.work("B")
    w.kill("A", power=True)
    assert members(w, "B") == "A"
    w.restart("A", "B")
    w.work("A")
    assert members(w, "A") == "AB"
    return w


@pytest.mark.parametrize("before", ["", "p0"])
@pytest.mark.shows("I9")
def test_a_leader_whose_removal_of_another_was_lost_is_elected_by_that_other(before: str) -> None:
    w = removal_that_is_lost(without("unlisted"), before)
    with pytest.raises(AssertionError, match="A was not elected"):
        w.elect("A", "B")
    w = removal_that_is_lost(WHOLE, before)
    w.elect("A", "B")
    exchange(w, "A", "B")
    assert members(w, "B") == "AB", "the removal is undone"
    w.propose("A", "x1")
    exchange(w, "A", "B")
    assert commands(w["A"].machine) == commands(w["B"].machine) == ["x0", "x1"]
    assert not w.checker.violations


def removal_that_is_committed(variant: Variant) -> World:
    """A removes D from four members, with B's help. C does not know it and asks B and D for their votes. It must not be elected."""
    w = grown("ABCD", variant)
    w.isolate("C")
    change(w, "A", "remove", "D")
    w.propose("A", "p0")
    w.flow("A", "D")
    exchange(w, "A", "B")
    w.isolate("A")
    for name in "BD":
        w.link("C", name)
    try:
        w.elect("C", "BD")
    except AssertionError:
        return w
    w.propose("C", "q0")
    exchange(w, "C", "BD")
    return w


@pytest.mark.shows("I9")
def test_a_removal_that_is_committed_keeps_out_who_has_not_heard_of_it() -> None:
    w = removal_that_is_committed(WHOLE)
    assert b"p0" in w.checker.acked
    assert members(w, "D") == "ABC"
    assert b"q0" not in w.checker.acked
    assert not w.checker.violations
    w.isolate("C")
    w.link("B", "C")
    w.elect("B", "C")
    exchange(w, "B", "C")
    assert commands(w["C"].machine) == ["x0", "p0"]


# Restarts, removed entries, snapshots.


@pytest.mark.shows("I9")
def test_a_change_that_is_not_committed_survives_a_restart_and_is_undone_when_it_is_cut_off() -> None:
    w = grown()
    ready(w, "A", "D", "ABC", "BC")
    assert members(w, "A") == "ABCD"
    w.isolate("A")
    w.kill("A")
    w.restart("A")
    assert members(w, "A") == "ABCD"
    w.elect("B", "C")
    w.propose("B", "q0")
    w.beat("B", "C")
    w.link("A", "B")
    w.beat("B", "AC", 4)
    assert members(w, "A") == "ABC"
    assert sorted(w["A"].net.known) == ["B", "C"]
    assert not w.checker.violations


def test_snapshots_carry_the_members_of_their_index() -> None:
    w = grown(tail_bytes=0)
    asked = ready(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert asked.kind == "done"
    w.isolate("C")
    w.propose("A", "x1")
    exchange(w, "A", "BD")
    assert change(w, "A", "remove", "B").kind == "open"
    exchange(w, "A", "BD")
    w.propose("A", "x2")
    exchange(w, "A", "D")
    w.compact("A")
    w.kill("A")
    w.restart("A", "D")
    assert members(w, "A") == "ACD"
    w.elect("A", "D")
    w.link("A", "C")
    exchange(w, "A", "CD", 10)
    assert members(w, "C") == "ACD"
    assert commands(w["C"].machine) == ["x0", "x1", "x2"]
    assert sorted(w["C"].net.known) == ["A", "D"]


def test_a_newcomer_makes_no_snapshot_before_it_knows_the_members() -> None:
    w = grown()
    w.newcomer("D", "A")
    w["A"].raft._members.set_other("D", "joining")
    w.link("A", "D")
    w.flow("A", "D")
    w["D"].raft._compaction._compact_at = 0
    w["D"].raft._compaction.compact_if_due()
    w.work("D")
    assert not w["D"].storage.snapshots.index
