"""The rules in a simulation: no seed shows a violation, and each rule that is broken on purpose is found."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.stores.rules import records, waiters
from tenure.stores.rules.bodies import FormerHolder
from tenure.stores.rules.documents import SLACK_S, Documents
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.grants import GrantRules, Refusal
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import Names
from tenure.stores.rules.requests import Rule
from tests.stores.support_simulation import FAULTS, World

_deadline, _note, _drop = LeaseRules.deadline, Documents._note, Names.drop


@pytest.fixture(autouse=True)
def only_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.ERROR, "tenure"):
        yield
    assert not caplog.get_records("call")


@pytest.mark.parametrize("seeds", [10, pytest.param(850, marks=pytest.mark.long)])
@pytest.mark.parametrize("fault", FAULTS)
def test_no_violation(fault: str, seeds: int) -> None:
    grants = 0
    for seed in range(seeds):
        world = World(seed, fault)
        assert (world.run(), world.stuck) == ([], []), f"seed {seed}"
        grants += len(world.told)
    assert grants > 3 * seeds


def _no_grace(grace: Grace) -> Rule[float]:
    grace.cleared = (yield from grace._documents.read("root")).epoch
    return 0.0


def _from_the_reply(rules: LeaseRules, done: Any, end: float) -> float:
    now = rules.documents.clock()
    return _deadline(rules, dataclasses.replace(done, began=now), end + now - done.began)


def _never(*_: object) -> Rule[bool]:
    yield from ()
    return False


def _wait_for_transactions(*_: object) -> Rule[Refusal]:
    yield from ()
    return Refusal("fenced", 1.0)


def _drop_and_forget_transactions(own: Names, body: Any, *rest: Any) -> None:
    _drop(own, body, *rest)
    body.former = ()


def _drop_and_abort_transactions(own: Names, body: Any, entry: Any, *_: Any) -> None:
    _drop(own, body, entry)
    body.former += tuple(
        FormerHolder(each.token, entry.slot, each.max_leaders, own._documents.stamp(0.0)) for each in body.holders
    )


# Each is the world that shows it, and what to replace.
Break = tuple[str, object, str, Any]
BREAKS_OF_SAFETY: dict[str, Break] = {
    "the store's clock alone": (
        "store's clock",
        Documents,
        "by_clocks",
        lambda _, by_store, by_wall: by_store + SLACK_S,
    ),
    "the client's clock alone": (
        "client's clock",
        Documents,
        "by_clocks",
        lambda _, by_store, by_wall: by_wall + SLACK_S,
    ),
    "no grace period": ("store forgets", Grace, "left", _no_grace),
    "no limit on trust": ("store forgets", Grace, "trust_s", lambda _, epoch: 1e6),
    "a plain counter": ("store forgets", Documents, "number_after", lambda _, last: last + 1),
    "no settling": ("store's clock", Names, "invalidate", _never),
    "counting from the reply": ("store's clock", LeaseRules, "deadline", _from_the_reply),
    "a late reading of the clock taken for new": (
        "sweep",
        Documents,
        "_note",
        lambda own, seen, sent: _note(own, seen, own.clock()),
    ),
    "older rivals stay": ("store forgets", LeaseRules, "_prevail", lambda *_: None),
    "a grant ignores fenced transactions": ("store's clock", Names, "drop", _drop_and_forget_transactions),
    "a live holder's transaction is aborted": ("store's clock", Names, "drop", _drop_and_abort_transactions),
}
BREAKS_OF_LIVENESS: dict[str, Break] = {
    "nobody gives way to a distant caller": ("busy holder", Documents, "give_way", _never),
    "a frozen transaction is never aborted": ("store's clock", GrantRules, "_end_transactions", _wait_for_transactions),
    "a dead waiter keeps its turn": ("store's clock", waiters, "TURN_S", 1e6),
}
# These take hundreds of seeds.
RARE = ("a late reading of the clock taken for new",)
# The seed that last revealed a fault. Starting there only saves time, because the other seeds follow if it no longer does.
FOUND_AT = {
    "no settling": 30,
    "counting from the reply": 33,
    "older rivals stay": 12,
    "a live holder's transaction is aborted": 81,
    "a dead waiter keeps its turn": 6,
}


def _cases(breaks: dict[str, Break]) -> list[Any]:
    return [
        pytest.param(each, FOUND_AT.get(name, 0), id=name, marks=[pytest.mark.long] * (name in RARE))
        for name, each in breaks.items()
    ]


def _worlds(fault: str, seeds: int, first: int) -> Iterator[World]:
    """Yield a world for each seed below ``seeds``, starting at ``first`` and wrapping around."""
    return (World((first + offset) % seeds, fault) for offset in range(seeds))


@pytest.mark.parametrize(("broken", "first"), _cases(BREAKS_OF_SAFETY))
def test_break_of_safety_is_found(broken: Break, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, owner, attribute, instead = broken
    monkeypatch.setattr(owner, attribute, instead)
    assert any(world.run() for world in _worlds(fault, 1700, first))


@pytest.mark.parametrize(("broken", "first"), _cases(BREAKS_OF_LIVENESS))
def test_break_of_liveness_is_found(broken: Break, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, owner, attribute, instead = broken
    monkeypatch.setattr(owner, attribute, instead)
    assert any(world.run() == [] and world.stuck for world in _worlds(fault, 100, first))


def test_name_that_a_killed_writer_blocks_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any number of writes may be in flight, and the successor settles them one by one without saving its progress."""
    settle = Names.settle

    def settle_all_or_nothing(own: Names, name: str, body: Any) -> Rule[None]:
        for write in body.unsettled:
            yield from own.invalidate((write,))
        yield from settle(own, name, body)

    monkeypatch.setattr(records, "WRITES_MAX", 10**6)
    monkeypatch.setattr(Names, "settle", settle_all_or_nothing)
    worlds = _worlds("killed writer", 100, first=7)
    assert any(world.run() == [] and "'one' was not granted again" in world.stuck for world in worlds)
