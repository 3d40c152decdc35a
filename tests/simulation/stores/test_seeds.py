"""Runs the store simulation, and checks that it finds no violations normally but detects each injected bug."""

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
from tests.simulation.stores.world import FAULTS, World

_deadline, _observe, _drop = LeaseRules.deadline, Documents._observe, Names.drop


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
        assert (world.run(), world.liveness_violations) == ([], []), f"seed {seed}"
        grants += len(world.delivered_at)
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


# An injected bug: the fault scenario that reveals it, the object and attribute to patch, and the replacement.
Bug = tuple[str, object, str, Any]
SAFETY_BUGS: dict[str, Bug] = {
    "expiry by the store's clock alone": (
        "store's clock",
        Documents,
        "remaining_by_clocks",
        lambda _, by_store, by_wall: by_store + SLACK_S,
    ),
    "expiry by the client's clock alone": (
        "client's clock",
        Documents,
        "remaining_by_clocks",
        lambda _, by_store, by_wall: by_wall + SLACK_S,
    ),
    "no grace period": ("lost writes", Grace, "left", _no_grace),
    "deadline not limited by grace": ("lost writes", Grace, "trust_s", lambda _, epoch: 1e6),
    "tokens from a plain counter": ("lost writes", Documents, "number_after", lambda _, last: last + 1),
    "pending writes not invalidated": ("store's clock", Names, "invalidate", _never),
    "lease measured from the reply": ("store's clock", LeaseRules, "deadline", _from_the_reply),
    "stale clock reading treated as fresh": (
        "sweep",
        Documents,
        "_observe",
        lambda own, seen, sent: _observe(own, seen, own.clock()),
    ),
    "older conflicting holders kept": ("lost writes", LeaseRules, "_drop_older_conflicting_holders", lambda *_: None),
    "a grant ignores fenced transactions": ("store's clock", Names, "drop", _drop_and_forget_transactions),
    "a live holder's transaction is aborted": ("store's clock", Names, "drop", _drop_and_abort_transactions),
}
LIVENESS_BUGS: dict[str, Bug] = {
    "priority requests ignored": ("busy holder", Documents, "pause_for_priority", _never),
    "a frozen transaction is never aborted": ("store's clock", GrantRules, "_end_transactions", _wait_for_transactions),
    "a dead waiter keeps its turn": ("store's clock", waiters, "TURN_S", 1e6),
}
# These bugs need hundreds of seeds to show up.
RARE = ("stale clock reading treated as fresh",)
# The seed that last revealed each bug. Starting there only saves time, because the other seeds are tried as well.
FOUND_AT = {
    "pending writes not invalidated": 30,
    "lease measured from the reply": 33,
    "older conflicting holders kept": 12,
    "a live holder's transaction is aborted": 81,
    "a dead waiter keeps its turn": 6,
}


def _cases(breaks: dict[str, Bug]) -> list[Any]:
    return [
        pytest.param(each, FOUND_AT.get(name, 0), id=name, marks=[pytest.mark.long] * (name in RARE))
        for name, each in breaks.items()
    ]


def _worlds(fault: str, seeds: int, first: int) -> Iterator[World]:
    """Yield a world for each seed below ``seeds``, starting at ``first`` and wrapping around."""
    return (World((first + offset) % seeds, fault) for offset in range(seeds))


@pytest.mark.parametrize(("broken", "first"), _cases(SAFETY_BUGS))
def test_injected_safety_bug_is_detected(broken: Bug, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, owner, attribute, instead = broken
    monkeypatch.setattr(owner, attribute, instead)
    assert any(world.run() for world in _worlds(fault, 1700, first))


@pytest.mark.parametrize(("broken", "first"), _cases(LIVENESS_BUGS))
def test_injected_liveness_bug_is_detected(broken: Bug, first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, owner, attribute, instead = broken
    monkeypatch.setattr(owner, attribute, instead)
    assert any(world.run() == [] and world.liveness_violations for world in _worlds(fault, 100, first))


def test_lease_blocked_by_killed_writer_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The injected bug allows unlimited writes in flight, and invalidates them one by one without saving progress."""
    settle = Names.settle

    def settle_all_or_nothing(own: Names, name: str, body: Any) -> Rule[None]:
        for write in body.unsettled:
            yield from own.invalidate((write,))
        yield from settle(own, name, body)

    monkeypatch.setattr(records, "WRITES_MAX", 10**6)
    monkeypatch.setattr(Names, "settle", settle_all_or_nothing)
    worlds = _worlds("killed writer", 100, first=7)
    assert any(world.run() == [] and "'one' was not granted again" in world.liveness_violations for world in worlds)
