"""``tests.system.year``: its verdict, a few of its events, and one round of forming."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.year.ledger import Ledger, append
from tests.system.year.support import passes

GOOD = (
    "a:1 migrated 1",
    "a:1 held latch 0 5 1.0",
    "a:1 held latch 0 5 2.0",
    "b:1 held latch 0 6 3.0",
    "a:1 held group 0 8 1.0",
    "b:1 held group 1 7 1.5",
    "a:1 held group 0 8 2.0",
    "a:1 charged 1 key-1",
    "b:1 charged 1 key-1",
    "b:1 shipped 1 key-2",
)


@pytest.mark.parametrize(
    ("line", "accepted", "tokens", "expected"),
    [
        ("a:1 started", [1], [1, 2], []),
        ("a:1 held latch 0 5 3.5", [1], [1, 2], ["overlaps"]),
        ("c:1 held latch 0 6 4.0", [1], [1, 2], ["tokens that did not rise"]),
        ("a:1 started", [1], [2, 2], ["tokens that did not rise"]),
        ("b:1 migrated 1", [1], [1, 2], ["repeated migrations"]),
        ("a:1 charged 2 key-3", [1, 2], [1, 2], ["lost runs"]),
        ("a:1 charged 1 key-3", [1], [1, 2], ["steps repeated with another key"]),
    ],
)
def test_verdict_finds_each_kind_of_harm(
    tmp_path: Path, line: str, accepted: list[int], tokens: list[int], expected: list[str]
) -> None:
    ledger = Ledger(tmp_path / "ledger")
    for each in (*GOOD, line):
        append(ledger.file, *each.split())
        ledger.read()
    assert [name for name, cases in ledger.harm(accepted, tokens).items() if cases] == expected


@pytest.mark.alone
@pytest.mark.shows("M3")
def test_group_needs_no_operator_in_a_short_year_that_starts_without_tenure(tmp_path: Path) -> None:
    passes("tests.system.year", tmp_path, "--without-tenure", "reuse-addresses")


@pytest.mark.alone
def test_twelve_replicas_form_one_group(tmp_path: Path) -> None:
    passes("tests.system.year.forming", tmp_path, "--rounds=1")
