"""Which keys each process of a supervisor asks for."""

from __future__ import annotations

import pytest

from tenure.recipes.supervision.placement import Participant, checksum, share_of, spread

OWNED = {"a:1": {"0", "1"}, "a:2": {"2", "3"}, "b:1": {"4", "5"}}


def test_shares_are_even_complete_and_stable() -> None:
    keys = [f"key-{number}" for number in range(300)]
    processes = [f"web-{number}:1" for number in range(10)]
    before = spread(keys, processes)
    assert sorted(key for share in before.values() for key in share) == sorted(keys)
    assert {len(share) for share in before.values()} == {30}
    after = spread(keys, processes[1:])
    moved = sum(len(after[process] - before[process]) for process in after) - len(before[processes[0]])
    assert moved < len(keys) / 5


def test_shares_differ_by_one_key_at_most() -> None:
    for count in range(23):
        sizes = [len(share) for share in spread(map(str, range(count)), "abcde").values()]
        assert sum(sizes) == count
        assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize(
    ("waits_for", "shares"),
    [
        ({}, ["01", "23", "45"]),
        ({"a:1": "0"}, ["1", "23", "045"]),
        ({"a:1": "all"}, ["", "23", "0145"]),
        ({"a:1": "all", "b:1": "0"}, ["", "023", "145"]),
        *((dict.fromkeys(OWNED, key), ["01", "23", "45"]) for key in "012345"),
        ({"a:1": "all", "a:2": "all", "b:1": "0"}, ["", "", "012345"]),
        (dict.fromkeys(OWNED, "all"), ["01", "23", "45"]),
    ],
)
def test_key_leaves_its_owner_only_for_a_process_in_which_it_does_not_fail(
    waits_for: dict[str, str], shares: list[str]
) -> None:
    members = {
        name: Participant(
            name, name[0], waits_for.get(name) == "all", frozenset({checksum(waits_for.get(name, "none"))})
        )
        for name in OWNED
    }
    assert ["".join(sorted(share_of(name, members, OWNED))) for name in members] == shares
