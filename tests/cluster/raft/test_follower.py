"""Tests for what a follower stores, commits and acknowledges when it receives one append."""

from __future__ import annotations

import pytest

from tenure.cluster.raft import messages as m
from tenure.cluster.raft.formats import encode_member_list
from tests.simulation.raft.lab import World

pytestmark = pytest.mark.usefixtures("both_paths")


def append(w: World, term: int, prev: tuple[int, int], terms: list[int], commit: int, last: bytes = b"xx") -> None:
    """Send entries with these terms from A to B. ``prev`` is an index and its term, and ``last`` the last command."""
    entries = [[each, last if number == len(terms) else b"xx"] for number, each in enumerate(terms, 1)]
    w.inject("A", "B", m.encode(m.APPEND, term, w.now, *prev, commit, entries))


def acknowledged(w: World) -> list[int]:
    return [index for _, _, _, index, agreed, _ in w.pending("B", "A") if agreed]


@pytest.fixture
def w(monkeypatch: pytest.MonkeyPatch) -> World:
    """B has committed and compacted its log up to index 4, which is from term 1. Indexes 5 and 6 are from term 3."""
    monkeypatch.setattr(World, "durability", "fsync")
    w = World("ABC", tail_bytes=0)
    append(w, 3, (1, 0), [1, 1, 1, 3, 3], commit=4)
    w.work("B")
    w.compact("B")
    w.lose("B", "A")
    return w


@pytest.mark.parametrize(
    ("prev", "terms", "commit", "log", "acks", "committed", "caught_up"),
    [
        pytest.param((6, 3), [4], 7, [1, 3, 3, 4], [7], 7, True, id="follows the log"),
        pytest.param((6, 3), [4], 8, [1, 3, 3, 4], [7], 7, False, id="leader has committed more"),
        pytest.param((6, 3), [], 6, [1, 3, 3], [6], 6, False, id="nothing committed in this term"),
        pytest.param((6, 2), [4], 7, [1, 3, 3], [], 4, False, id="follows an older term"),
        pytest.param((4, 1), [2], 4, [1, 2], [5], 4, False, id="conflicts with a newer term"),
        pytest.param((2, 1), [1], 6, [1, 3, 3], [3], 4, False, id="inside the snapshot"),
        pytest.param((2, 1), [1, 1, 3, 4], 6, [1, 3, 4], [6], 6, True, id="overlaps the snapshot"),
    ],
)
@pytest.mark.shows("I9")
def test_append_from_a_new_leader(
    w: World,
    prev: tuple[int, int],
    terms: list[int],
    commit: int,
    log: list[int],
    acks: list[int],
    committed: int,
    caught_up: bool,
) -> None:
    append(w, 4, prev, terms, commit)
    w.work("B")
    found = w["B"].raft._log
    assert [found.term_at(index) for index in range(found.first, w["B"].last + 1)] == log
    assert (acknowledged(w), found.commit_index, bool(found.caught_up_index)) == (acks, committed, caught_up)


def test_member_list_takes_effect_when_it_replaces_an_entry(w: World) -> None:
    append(w, 4, (4, 1), [4, 4], commit=4, last=encode_member_list("AB"))
    newest = w["B"].raft._members.lists[-1]
    assert (newest.index, newest.names) == (6, ("A", "B"))


@pytest.mark.shows("I9")
def test_entry_is_not_acknowledged_if_the_term_changes_during_its_sync(w: World) -> None:
    append(w, 3, (6, 3), [3], commit=4)
    append(w, 5, (4, 1), [], commit=4)
    w.work("B")
    assert acknowledged(w) == [4]


def test_follower_stops_instead_of_replacing_a_committed_entry(w: World) -> None:
    append(w, 3, (6, 3), [], commit=6)
    append(w, 4, (4, 1), [4], commit=4)
    assert (w["B"].last, "conflicts with the committed entry" in str(w["B"].fatal)) == (6, True)
