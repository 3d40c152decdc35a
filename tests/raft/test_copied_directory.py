"""A member started with a copy of another member's directory would forget its own promises."""

from __future__ import annotations

import copy

import pytest

from tenure.core.errors import UsageError
from tests.raft.lab import World
from tests.raft.member_requests import change, exchange, grown, members, ready


def copied(w: World, source: str, target: str) -> None:
    """Replace one node's directory by a copy of another's. Both nodes are down."""
    for name in (source, target):
        w.kill(name)
    w[target].drive = copy.deepcopy(w[source].drive)


@pytest.mark.shows("I9")
def test_a_member_does_not_start_with_anothers_directory() -> None:
    w = grown()
    w.isolate("A")
    w.elect("B", "C")
    w.propose("B", "acknowledged")
    w.beat("B", "C")
    copied(w, "A", "B")
    with pytest.raises(UsageError, match="node A, but this node is B") as refused:
        w.restart("B")
    assert "empty" in refused.value.hint
    w.restart("A")
    w.wipe("B")
    w.restart("B", "A")


def test_nodes_that_have_exchanged_their_addresses_are_not_told_to_begin_with_nothing() -> None:
    """All of them would do so, and the group would lose its data."""
    w = grown()
    for name in "AB":
        w.kill(name)
    w["A"].drive, w["B"].drive = w["B"].drive, w["A"].drive
    for name in "AB":
        with pytest.raises(UsageError) as refused:
            w.restart(name)
        assert "swapped addresses, swap the addresses or the directories back" in refused.value.hint


@pytest.mark.shows("I9")
def test_who_joined_later_does_not_let_its_own_copy_in() -> None:
    """Its directory does not say under which address it joined."""
    w = grown()
    for name in "DE":
        asked = ready(w, "A", name, "ABC", "BCD"[: len(members(w, "A")) - 1])
        exchange(w, "A", "BCDE"[: len(members(w, "A")) - 1])
        assert asked.kind == "done"
    copied(w, "D", "E")
    for name in "DE":
        w.restart(name)
    for caller, called in ("DE", "ED"):
        objection = w[called].raft.objection(w[caller].hello())
        assert objection is not None
        assert objection[0] == "duplicate"
        assert "with an empty directory" in objection[1]
    assert w.let_in("D", "B")


def test_copies_of_one_restored_directory_form_a_group_and_find_each_other_again() -> None:
    """No node made a promise before the group formed, so ``cp`` is as good as another ``restore``."""
    w = World("AB", connect=False)
    for name in "AB":
        w[name].boot()
    copied(w, "A", "B")
    for name in "AB":
        w.restart(name)
    w.link("A", "B")
    w.elect("A", "B")
    w.beat("A", "B")
    for name in "AB":
        w.kill(name)
    for name in "AB":
        w.restart(name)
    assert w.let_in("A", "B")
    assert w.let_in("B", "A")


def test_copies_of_which_one_alone_has_formed_the_group_let_each_other_in() -> None:
    """One of them was restarted before it had reached all the others."""
    w = World("ABC", connect=False)
    for name in "ABC":
        w[name].boot()
    copied(w, "A", "B")
    copied(w, "A", "C")
    for name in "ABC":
        w.restart(name)
    w.link("A", "B")
    w.link("A", "C")
    assert [w[name].storage.meta.joined for name in "ABC"] == [True, False, False]
    w.cut("A", "B")
    assert w.let_in("A", "B")
    assert w.let_in("B", "A")


def test_who_has_a_copy_of_a_members_directory_is_not_added() -> None:
    """Two machines made from one image have such copies. They would refuse each other, and nobody would notice until the other members
    are down."""
    w = grown()
    for name in "DE":
        w.newcomer(name, "ABC")
    copied(w, "D", "E")
    for name in "DE":
        w.restart(name)
    asked = ready(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert asked.kind == "done"
    asked = change(w, "A", "add", "E")
    w.link("A", "E")
    exchange(w, "A", "BCDE")
    assert asked.kind == "refused"
    assert asked[0].text == "E has a copy of the data directory of D"
    assert members(w, "A") == "ABCD"
