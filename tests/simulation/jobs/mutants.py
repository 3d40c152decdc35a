"""Deliberate bugs in the job engine."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from tenure.jobs.attempt.loops import Loop, _Pace
from tenure.jobs.worker.roster import Roster

from tenure.core.backend import Loss
from tenure.jobs import health, states, sweep, ticker
from tenure.jobs.attempt import supervisor
from tenure.jobs.attempt.claim import Claim
from tenure.jobs.attempt.invocation import Invocation
from tenure.jobs.attempt.placeholder import MissingResult
from tenure.jobs.attempt.steps import Steps, _Call
from tenure.jobs.records import Step, StoredRun, Work
from tenure.jobs.storage import JobStorage
from tenure.jobs.transactions.outbox import OutboxMover
from tenure.jobs.transactions.step_table import StepTransaction
from tenure.jobs.worker.dispatcher import JobDispatcher
from tests.simulation.jobs.run import run
from tests.simulation.jobs.transactions import TransactionWorld
from tests.simulation.jobs.world import World
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, patched

_decide, _item_ends, _throttled = ticker.decide, states.item_ends, states.throttled
_lock_row = StepTransaction._lock_row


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


async def _ignore_row(transaction: StepTransaction) -> None:
    await _lock_row(transaction)


def _serving(
    job: str, *common: str, backend: str = "local", fault: str = "common", faults_s: float = 20.0
) -> Callable[[int], object]:
    return lambda seed: run(World(backend, fault, seed, [job], common, faults_s))


MUTANTS = {
    "a call without a key is repeated": Mutant(
        patched(states, "key_is_valid", lambda *_: True),
        _serving("orders", "service errors"),
        SAFETY + "not listed",
        seed=2,
    ),
    "intents are not saved": Mutant(
        patched(Claim, "save", _nothing), _serving("orders", "kills"), SAFETY + "not listed", seed=7
    ),
    "an overruled call is not listed": Mutant(
        patched(_Call, "_record_duplicate", _nothing),
        _serving("payouts", "freezes", faults_s=40),
        SAFETY + "not listed",
        seed=13,
    ),
    "a schedule is retried": Mutant(
        patched(states, "is_exhausted", lambda *_: False),
        _serving("tick-latest", "service errors"),
        SAFETY + "has started",
    ),
    "lost writes are ignored": Mutant(
        patched(JobStorage, "losses", _no_losses),
        _serving("tick-all", backend="store", fault="lost writes"),
        SAFETY + "has started",
        seed=2,
    ),
    "a loop drops an item that fails": Mutant(
        patched(Loop, "_create_split_run", _drop_unfinished_item),
        _serving("billing", "service errors"),
        SAFETY + "not happened",
    ),
    "the cursor passes items in progress": Mutant(
        patched(states, "item_ends", _forget_lower_items),
        _serving("parallel", "kills", faults_s=8),
        SAFETY + "not happened",
        seed=1,
    ),
    "a loop keeps getting wider": Mutant(
        patched(_Pace, "succeeded", lambda pace: setattr(pace, "width", 8)),
        _serving("parallel", faults_s=1),
        SAFETY + "items in progress",
    ),
    "the rate is ignored": Mutant(
        patched(_Pace, "began", lambda *_: None), _serving("paced", faults_s=1), SAFETY + "exceeds its rate"
    ),
    "retry_after is ignored": Mutant(
        patched(states, "throttled", lambda failed, until: _throttled(failed, 0.0)),
        _serving("paced", "service errors", faults_s=8),
        SAFETY + "asked to wait",
    ),
    "a call that has timed out continues": Mutant(
        patched(Invocation, "expire_if_overdue", lambda *_: None),
        _serving("blocked", "service errors", faults_s=8),
        SAFETY + "after its timeout",
        seed=9,
    ),
    "a delay is ignored": Mutant(
        patched(states, "delay", lambda *_: None), _serving("reminders", faults_s=1), SAFETY + "before it was due"
    ),
    "a call is repeated to get its result": Mutant(
        patched(Steps, "_fetch_again", _call_again),
        _serving("receipts", "service errors", faults_s=8),
        SAFETY + "not listed",
        seed=1,
    ),
    "a missing result becomes None": Mutant(
        patched(MissingResult, "permanent", lambda step: None),
        _serving("receipts", "service errors", faults_s=8),
        SAFETY + "not the result",
        seed=1,
    ),
    "a dead worker keeps its claims": Mutant(
        patched(Roster, "is_alive", lambda *_: True), _serving("charges", "kills"), LIVENESS + "is not finished", seed=2
    ),
    "the queue is never polled": Mutant(
        patched(JobDispatcher, "_poll", _nothing), _serving("charges", "kills"), LIVENESS + "is not finished", seed=1
    ),
    "a resolution wakes no run": Mutant(
        patched(JobStorage, "wake_if_resolved", _nothing),
        _serving("orders", "service errors"),
        LIVENESS + "is not finished",
        seed=3,
    ),
    "skipped times are not recorded": Mutant(
        patched(ticker, "decide", _skip_silently), _serving("digest", fault="no workers"), LIVENESS + "is not finished"
    ),
    "the health check is always green": Mutant(
        patched(health, "findings", lambda *_: []),
        _serving("tick-none", fault="no workers"),
        LIVENESS + "has no problem",
    ),
    "a call never times out": Mutant(
        patched(Invocation, "time_left", lambda _: math.inf),
        _serving("hung", "service errors", faults_s=8),
        LIVENESS + "is not finished",
        seed=1,
    ),
    "cancel waits for a call that hangs": Mutant(
        patched(supervisor, "CANCEL_GRACE_S", math.inf),
        _serving("endless", "service errors", faults_s=8),
        LIVENESS + "is not finished",
        seed=17,
    ),
    "a delayed run never enters the queue": Mutant(
        patched(sweep, "promote", _nothing), _serving("reminders", faults_s=1), LIVENESS + "is not finished", seed=2
    ),
    "a step's row is ignored": Mutant(
        patched(StepTransaction, "_lock_row", _ignore_row),
        lambda seed: run(TransactionWorld("local", "common", seed, "credits", ["service errors"])),
        SAFETY + "not listed",
    ),
    "a lost run's row is ignored": Mutant(
        patched(StepTransaction, "_is_same_run", _nothing),
        lambda seed: run(TransactionWorld("store", "lost writes", seed, "fees", [])),
        SAFETY + "not listed",
        seed=8,
    ),
    "the outbox is not read": Mutant(
        patched(OutboxMover, "drain", _nothing),
        lambda seed: run(TransactionWorld("store", "common", seed, "credits", [])),
        LIVENESS + "is not finished",
    ),
}
