"""Copied data directories. A member that starts from another member's directory would forget its own votes
and entries.
"""

from __future__ import annotations

import copy

import pytest

from tenure.runtime.errors import UsageError
from tests.cluster.raft.member_requests import change, exchange, formed_group, members, start_adding
from tests.simulation.raft.lab import World


def copied(w: World, source: str, target: str) -> None:
    """Stop both nodes and replace the data directory of `target` with a copy of that of `source`."""
    for name in (source, target):
        w.kill(name)
    w[target].drive = copy.deepcopy(w[source].drive)


@pytest.mark.shows("I9")
def test_member_rejects_directory_of_another_member() -> None:
    w = formed_group()
    w.isolate("A")
    w.elect("B", "C")
    w.propose("B", "acknowledged")
    w.heartbeat("B", "C")
    copied(w, "A", "B")
    with pytest.raises(UsageError, match="node A, but this node is B") as refused:
        w.restart("B")
    assert "empty" in refused.value.hint
    w.restart("A")
    w.wipe("B")
    w.restart("B", "A")


def test_hint_for_swapped_directories_is_to_swap_them_back() -> None:
    """If the hint only said to start with an empty directory, every node would be wiped and the data would be lost."""
    w = formed_group()
    for name in "AB":
        w.kill(name)
    w["A"].drive, w["B"].drive = w["B"].drive, w["A"].drive
    for name in "AB":
        with pytest.raises(UsageError) as refused:
            w.restart(name)
        assert "swapped addresses, swap the addresses or the directories back" in refused.value.hint


@pytest.mark.shows("I9")
def test_added_member_rejects_peer_with_copy_of_its_directory() -> None:
    """The directory of a member that joined later does not record the address under which it joined."""
    w = formed_group()
    for name in "DE":
        result = start_adding(w, "A", name, "ABC", "BCD"[: len(members(w, "A")) - 1])
        exchange(w, "A", "BCDE"[: len(members(w, "A")) - 1])
        assert result.kind == "done"
    copied(w, "D", "E")
    for name in "DE":
        w.restart(name)
    for caller, called in ("DE", "ED"):
        rejection_reason = w[called].raft.rejection_reason(w[caller].hello())
        assert rejection_reason is not None
        assert rejection_reason[0] == "duplicate"
        assert "with an empty directory" in rejection_reason[1]
    assert w.can_connect("D", "B")


def test_copies_of_unused_directory_form_group_and_reconnect() -> None:
    """No node votes or acknowledges entries before the group forms, so ``cp`` is as safe as a second ``restore``."""
    w = World("AB", connect=False)
    for name in "AB":
        w[name].boot()
    copied(w, "A", "B")
    for name in "AB":
        w.restart(name)
    w.link("A", "B")
    w.elect("A", "B")
    w.heartbeat("A", "B")
    for name in "AB":
        w.kill(name)
    for name in "AB":
        w.restart(name)
    assert w.can_connect("A", "B")
    assert w.can_connect("B", "A")


def test_copies_accept_each_other_when_only_one_has_joined() -> None:
    """This happens when a node is restarted before it has reached all of its peers."""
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
    assert w.can_connect("A", "B")
    assert w.can_connect("B", "A")


def test_node_with_copy_of_member_directory_is_not_added() -> None:
    """Two machines created from the same image have identical directories.

    They would reject each other's connections, which would go unnoticed until the other members are down.
    """
    w = formed_group()
    for name in "DE":
        w.add_node(name, "ABC")
    copied(w, "D", "E")
    for name in "DE":
        w.restart(name)
    result = start_adding(w, "A", "D", "ABC", "BC")
    exchange(w, "A", "BCD")
    assert result.kind == "done"
    result = change(w, "A", "add", "E")
    w.link("A", "E")
    exchange(w, "A", "BCDE")
    assert result.kind == "refused"
    assert result[0].text == "E has a copy of the data directory of D"
    assert members(w, "A") == "ABCD"
