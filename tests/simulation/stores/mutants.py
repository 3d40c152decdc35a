"""Deliberate bugs in the rules that all stores share."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from tenure.stores.rules import records, waiters
from tenure.stores.rules.bodies import FormerHolder
from tenure.stores.rules.documents import SLACK_S, Documents
from tenure.stores.rules.grace import Grace
from tenure.stores.rules.grants import GrantRules, Refusal
from tenure.stores.rules.leases import LeaseRules
from tenure.stores.rules.names import Names
from tenure.stores.rules.requests import Rule
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, patched
from tests.simulation.stores.run import play

_deadline, _observe, _drop = LeaseRules.deadline, Documents._observe, Names.drop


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


@contextmanager
def _unlimited_writes() -> Iterator[None]:
    """Allow unlimited writes in flight, and invalidate them one by one without saving progress."""
    settle = Names.settle

    def settle_all_or_nothing(own: Names, name: str, body: Any) -> Rule[None]:
        for write in body.unsettled:
            yield from own.invalidate((write,))
        yield from settle(own, name, body)

    with patch.object(records, "WRITES_MAX", 10**6), patch.object(Names, "settle", settle_all_or_nothing):
        yield


MUTANTS = {
    "expiry by the store's clock alone": Mutant(
        patched(Documents, "remaining_by_clocks", lambda _, by_store, by_wall: by_store + SLACK_S),
        partial(play, "store-clock"),
        SAFETY,
    ),
    "expiry by the client's clock alone": Mutant(
        patched(Documents, "remaining_by_clocks", lambda _, by_store, by_wall: by_wall + SLACK_S),
        partial(play, "client-clock"),
        SAFETY,
    ),
    "no grace period": Mutant(patched(Grace, "left", _no_grace), partial(play, "lost-writes"), SAFETY, seed=5),
    "deadline not limited by grace": Mutant(
        patched(Grace, "trust_s", lambda _, epoch: 1e6), partial(play, "lost-writes"), SAFETY, seed=9
    ),
    "tokens from a plain counter": Mutant(
        patched(Documents, "number_after", lambda _, last: last + 1), partial(play, "lost-writes"), SAFETY
    ),
    "pending writes not invalidated": Mutant(
        patched(Names, "invalidate", _never), partial(play, "store-clock"), SAFETY, seed=38
    ),
    "lease measured from the reply": Mutant(
        patched(LeaseRules, "deadline", _from_the_reply), partial(play, "store-clock"), SAFETY, seed=42
    ),
    "stale clock reading treated as fresh": Mutant(
        patched(Documents, "_observe", lambda own, seen, sent: _observe(own, seen, own.clock())),
        partial(play, "sweep"),
        SAFETY,
        seed=66,
    ),
    "older conflicting holders kept": Mutant(
        patched(LeaseRules, "_drop_older_conflicting_holders", lambda *_: None),
        partial(play, "lost-writes"),
        SAFETY,
        seed=15,
    ),
    "a grant ignores fenced transactions": Mutant(
        patched(Names, "drop", _drop_and_forget_transactions), partial(play, "store-clock"), SAFETY
    ),
    "a live holder's transaction is aborted": Mutant(
        patched(Names, "drop", _drop_and_abort_transactions), partial(play, "store-clock"), SAFETY, seed=81
    ),
    "priority requests ignored": Mutant(
        patched(Documents, "pause_for_priority", _never), partial(play, "busy-holder"), LIVENESS, seed=1
    ),
    "a frozen transaction is never aborted": Mutant(
        patched(GrantRules, "_end_transactions", _wait_for_transactions), partial(play, "store-clock"), LIVENESS
    ),
    "a dead waiter keeps its turn": Mutant(
        patched(waiters, "TURN_S", 1e6), partial(play, "store-clock"), LIVENESS, seed=6
    ),
    "a killed writer blocks its lease": Mutant(
        _unlimited_writes, partial(play, "killed-writer"), LIVENESS + "'one' was not granted again", seed=7
    ),
}
