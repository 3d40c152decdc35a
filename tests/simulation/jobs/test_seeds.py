"""Simulation tests of the job engine: no seed produces a violation, and each deliberately injected bug is detected.

See ``python -m tests.simulation.jobs --help`` for how to run more seeds or print a trace.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import pytest

from tenure.core.backend import Loss
from tenure.jobs import health, states, sweep, ticker
from tenure.jobs.attempt import supervisor
from tenure.jobs.attempt.claim import Claim
from tenure.jobs.attempt.invocation import Invocation
from tenure.jobs.attempt.loops import Loop, _Pace
from tenure.jobs.attempt.placeholder import MissingResult
from tenure.jobs.attempt.steps import Steps, _Call
from tenure.jobs.records import Step, StoredRun, Work
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker.dispatcher import JobDispatcher
from tenure.jobs.worker.roster import Roster
from tests.simulation.jobs.world import WORLDS, World

QUICK_WORLDS = [
    ("store", "store crash"),
    ("store", "lost writes"),
    ("store", "worker's clock"),
    ("local", "common"),
    ("local", "no workers"),
]
SEEDS_PER_BUG = 100

_decide, _item_ends, _throttled = ticker.decide, states.item_ends, states.throttled


def _assert_no_violation(backend: str, fault: str, seed: int) -> World:
    world = World(backend, fault, seed)
    found = world.run()
    assert (found.unsafe, found.stuck, found.hidden) == ([], [], []), f"{backend}, {fault}, seed {seed}"
    assert found.ended or not world.submitted
    return world


@pytest.mark.parametrize(("backend", "fault"), QUICK_WORLDS)
def test_no_violation(backend: str, fault: str) -> None:
    _assert_no_violation(backend, fault, 0)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", [0, 50, 100, 150])
@pytest.mark.parametrize(("backend", "fault"), WORLDS)
def test_no_violation_in_many_seeds(backend: str, fault: str, first: int) -> None:
    for seed in range(first, first + 50):
        _assert_no_violation(backend, fault, seed)


@pytest.mark.parametrize("backend", ["store", "local"])
def test_same_seed_gives_same_trace(backend: str) -> None:
    worlds = [World(backend, "store crash", 1, ["mailing", "digest"], faults_s=20) for _ in range(2)]
    for world in worlds:
        world.run()
    assert worlds[0].timeline.trace == worlds[1].timeline.trace


async def _nothing(*_: object) -> None:
    pass


async def _no_losses(*_: object) -> list[Loss]:
    return []


async def _drop_unfinished_item(loop: Loop) -> None:
    loop._run.split = None


def _skip_silently(*args: Any) -> ticker.Decision:
    return _decide(*args)._replace(skipped=[])


def _forget_lower_items(run: StoredRun, work: Work, *args: Any) -> None:
    item: Any = work.item
    _item_ends(run, work, *args)
    run.work = [each for each in run.work if each.item is None or each.item > item] or [Work(attempts=1)]


async def _call_again(steps: Steps, step: Step, terms: Any) -> object:
    return await terms.do(step.key)


def _serving(job: str, *common: str) -> tuple[str, str, list[str], list[str]]:
    return "local", "common", [job], list(common)


class InjectedBug(NamedTuple):
    """An injected bug: the attribute to patch, the scenario that exposes it, and part of the expected violation text.

    ``first_seed`` only speeds up the search. If the engine changes, a later seed will find the bug.
    """

    owner: object
    attribute: str
    broken: Any
    world: tuple[str, str, list[str], list[str]]
    violation: str
    first_seed: int = 0
    faults_s: float = 20.0


SAFETY_BUGS = {
    "a call without a key is repeated": InjectedBug(
        states, "key_is_valid", lambda *_: True, ("local", "common", ["orders"], ["service errors"]), "not listed", 1
    ),
    "intents are not saved": InjectedBug(
        Claim, "save", _nothing, ("local", "common", ["orders"], ["kills"]), "not listed", 4
    ),
    "an overruled call is not listed": InjectedBug(
        _Call,
        "_record_duplicate",
        _nothing,
        ("local", "common", ["payouts"], ["freezes"]),
        "not listed",
        13,
        faults_s=40,
    ),
    "a schedule is retried": InjectedBug(
        states,
        "is_exhausted",
        lambda *_: False,
        ("local", "common", ["tick-latest"], ["service errors"]),
        "has started",
    ),
    "lost writes are ignored": InjectedBug(
        JobStorage, "losses", _no_losses, ("store", "lost writes", ["tick-all"], []), "has started", 2
    ),
    "a loop drops an item that fails": InjectedBug(
        Loop,
        "_create_split_run",
        _drop_unfinished_item,
        ("local", "common", ["billing"], ["service errors"]),
        "not happened",
    ),
    "the cursor passes items in progress": InjectedBug(
        states, "item_ends", _forget_lower_items, _serving("parallel", "kills"), "not happened", 1, faults_s=8
    ),
    "a loop keeps getting wider": InjectedBug(
        _Pace,
        "succeeded",
        lambda pace: setattr(pace, "width", 8),
        _serving("parallel"),
        "items in progress",
        faults_s=1,
    ),
    "the rate is ignored": InjectedBug(
        _Pace, "began", lambda *_: None, _serving("paced"), "exceeds its rate", faults_s=1
    ),
    "retry_after is ignored": InjectedBug(
        states,
        "throttled",
        lambda failed, until: _throttled(failed, 0.0),
        _serving("paced", "service errors"),
        "asked to wait",
        faults_s=8,
    ),
    "a call that has timed out continues": InjectedBug(
        Invocation,
        "expire_if_overdue",
        lambda *_: None,
        _serving("blocked", "service errors"),
        "after its timeout",
        2,
        faults_s=8,
    ),
    "a delay is ignored": InjectedBug(
        states, "delay", lambda *_: None, _serving("reminders"), "before it was due", faults_s=1
    ),
    "a call is repeated to get its result": InjectedBug(
        Steps, "_fetch_again", _call_again, _serving("receipts", "service errors"), "not listed", 1, faults_s=8
    ),
    "a missing result becomes None": InjectedBug(
        MissingResult,
        "permanent",
        lambda step: None,
        _serving("receipts", "service errors"),
        "not the result",
        1,
        faults_s=8,
    ),
}
LIVENESS_BUGS = {
    "a dead worker keeps its claims": InjectedBug(
        Roster, "is_alive", lambda *_: True, ("local", "common", ["charges"], ["kills"]), "is not finished", 0
    ),
    "the queue is never polled": InjectedBug(
        JobDispatcher, "_poll", _nothing, ("local", "common", ["charges"], ["kills"]), "is not finished", 0
    ),
    "a resolution wakes no run": InjectedBug(
        JobStorage,
        "wake_if_resolved",
        _nothing,
        ("local", "common", ["orders"], ["service errors"]),
        "is not finished",
        1,
    ),
    "skipped times are not recorded": InjectedBug(
        ticker, "decide", _skip_silently, ("local", "no workers", ["digest"], []), "is not finished"
    ),
    "the health check is always green": InjectedBug(
        health, "findings", lambda *_: [], ("local", "no workers", ["tick-none"], []), "has no problem"
    ),
    "a call never times out": InjectedBug(
        Invocation,
        "time_left",
        lambda _: math.inf,
        _serving("hung", "service errors"),
        "is not finished",
        1,
        faults_s=8,
    ),
    "cancel waits for a call that hangs": InjectedBug(
        supervisor, "CANCEL_GRACE_S", math.inf, _serving("endless", "service errors"), "is not finished", 16, faults_s=8
    ),
    "a delayed run never enters the queue": InjectedBug(
        sweep, "promote", _nothing, _serving("reminders"), "is not finished", 2, faults_s=1
    ),
}


def _is_found(broken: InjectedBug, monkeypatch: pytest.MonkeyPatch, *, safety: bool) -> bool:
    monkeypatch.setattr(broken.owner, broken.attribute, broken.broken)
    backend, fault, jobs, common = broken.world
    for seed in range(broken.first_seed, broken.first_seed + SEEDS_PER_BUG):
        found = World(backend, fault, seed, jobs, common, broken.faults_s).run()
        if any(broken.violation in each for each in (found.unsafe if safety else found.stuck + found.hidden)):
            return True
    return False


@pytest.mark.parametrize("name", SAFETY_BUGS)
def test_detects_injected_safety_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert _is_found(SAFETY_BUGS[name], monkeypatch, safety=True)


@pytest.mark.parametrize("name", LIVENESS_BUGS)
def test_detects_injected_liveness_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert _is_found(LIVENESS_BUGS[name], monkeypatch, safety=False)
