"""The rules in a simulation: no seed shows a violation, and each rule that is broken on purpose is found."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from tenure.stores.rules.documents import SLACK_S, Documents, Rule
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.leases import LeaseRules
from tests.stores.support_simulation import FAULTS, World

_deadline, _note = LeaseRules.deadline, Documents._note


@pytest.fixture(autouse=True)
def only_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.ERROR, "tenure"):
        yield
    assert not caplog.get_records("call")


@pytest.mark.parametrize("seeds", [30, pytest.param(1300, marks=pytest.mark.long)])
@pytest.mark.parametrize("fault", FAULTS)
def test_no_violation(fault: str, seeds: int) -> None:
    grants = 0
    for seed in range(seeds):
        world = World(seed, fault)
        assert world.run() == [], f"seed {seed}"
        grants += world.grants
    assert grants > 3 * seeds


def _no_grace(grace: Grace) -> Rule[float]:
    grace.cleared = (yield from grace._documents.read("root")).epoch
    return 0.0


def _from_the_reply(rules: LeaseRules, done: Any, end: float) -> float:
    now = rules.documents.clock()
    return _deadline(rules, dataclasses.replace(done, began=now), end + now - done.began)


BREAKS: dict[str, tuple[str, type, str, Any]] = {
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
    "no settling": ("store's clock", LeaseRules, "settle", lambda *_: iter(())),
    "counting from the reply": ("store's clock", LeaseRules, "deadline", _from_the_reply),
    "a late reading of the clock taken for new": (
        "sweep",
        Documents,
        "_note",
        lambda own, seen, sent: _note(own, seen, own.clock()),
    ),
    "older rivals stay": ("store forgets", LeaseRules, "_prevail", lambda *_: None),
}


# A break that only a sweep shows takes hundreds of seeds.
@pytest.mark.parametrize(
    "broken", [pytest.param(each, marks=[pytest.mark.long] * (BREAKS[each][0] == "sweep")) for each in BREAKS]
)
def test_broken_rule_is_found(broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, owner, method, instead = BREAKS[broken]
    monkeypatch.setattr(owner, method, instead)
    assert any(World(seed, fault).run() for seed in range(1700))
