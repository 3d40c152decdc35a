"""Deliberate bugs in the job engine."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from tenure.jobs.admin import health
from tenure.jobs.attempt import monitor, rescue
from tenure.jobs.attempt.claim import Claim, Worker
from tenure.jobs.attempt.invocation import Invocation
from tenure.jobs.attempt.step_table import StepTransaction
from tenure.jobs.attempt.steps import Steps, _Call
from tenure.jobs.execution import resources, ticker
from tenure.jobs.execution.slots import Slots
from tenure.jobs.model import incidents, states
from tenure.jobs.model.placeholder import MissingResult
from tenure.jobs.model.records import Step, StoredRun
from tenure.jobs.storage import JobStorage
from tenure.jobs.sweep import _Parents
from tenure.jobs.transactions.outbox import OutboxMover
from tenure.jobs.worker import served
from tenure.jobs.worker.dispatcher import JobDispatcher
from tenure.jobs.worker.lines import Lines
from tests.simulation.jobs import scripts
from tests.simulation.jobs.run import run
from tests.simulation.jobs.transactions import TransactionWorld
from tests.simulation.jobs.world import World
from tests.simulation.mutant import LIVENESS, SAFETY, Mutant, patched

_names_of = resources._names_of
_decide, _attempt_failed = ticker.decide, states.attempt_failed
_lock_row, _time_left = StepTransaction._lock_row, Invocation.time_left


async def _nothing(*_: object) -> None:
    pass


async def _never_again(*_: object) -> float:
    return math.inf


async def _no_incidents(*_: object, for_schedule: bool = False) -> incidents.Incidents:
    return incidents.Incidents()


def _too_many_slots(concurrency: int, *args: Any) -> Slots:
    return Slots(concurrency + 4, *args)


async def _only_claims_of_others(storage: JobStorage, run: StoredRun, worker: Worker) -> bool:
    return run.owner is not None and run.owner.name != worker.lease.name


def _skip_silently(*args: Any) -> ticker.Decision:
    return _decide(*args)._replace(skipped=[])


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
    ),
    "intents are not saved": Mutant(
        patched(Claim, "save", _nothing), _serving("orders", "kills"), SAFETY + "not listed"
    ),
    "an overruled call is not listed": Mutant(
        patched(_Call, "_record_duplicate", _nothing),
        _serving("payouts", "freezes", faults_s=40),
        SAFETY + "not listed",
        seed=9,
    ),
    "a schedule is retried": Mutant(
        patched(states, "is_exhausted", lambda *_: False),
        _serving("tick-latest", "service errors"),
        SAFETY + "has started",
    ),
    "lost writes are ignored": Mutant(
        patched(JobStorage, "incidents", _no_incidents),
        _serving("tick-all", backend="store", fault="lost writes"),
        SAFETY + "has started",
        seed=9,
    ),
    "an incident holds no step": Mutant(
        patched(incidents, "unanswered_since", lambda _: None),
        scripts.failover_loses_a_call,
        SAFETY + "twice",
    ),
    "a restore hides no call": Mutant(
        patched(incidents, "lost_call", lambda *_: None),
        scripts.failover_loses_a_call,
        SAFETY + "twice",
    ),
    "an answer releases no run": Mutant(
        patched(JobStorage, "has_incident", lambda storage, for_schedule: True),
        scripts.failover_loses_a_call,
        SAFETY + "not happened",
    ),
    "a child is younger than its parent": Mutant(
        patched(incidents, "age_of_child", lambda *_: None),
        scripts.failover_loses_only_a_child_that_has_run,
        SAFETY + "twice",
    ),
    "a parent ignores a failover": Mutant(
        patched(Claim, "lost_submissions", lambda _: None),
        scripts.failover_loses_only_a_new_child,
        SAFETY + "not happened",
    ),
    "a child is deleted before its parent has finished": Mutant(
        patched(_Parents, "_is_open", _nothing), scripts.parent_dies_after_the_retention_of_its_child, SAFETY + "twice"
    ),
    "a rescue ignores the run's lease": Mutant(
        patched(rescue, "run_lease_name", lambda run: "job/other"),
        scripts.transaction_outlives_its_workers_lease,
        SAFETY + "taken over",
    ),
    "a run that was claimed ahead starts at once": Mutant(
        patched(served, "Slots", _too_many_slots), _serving("paced"), SAFETY + "runs in progress"
    ),
    "a run holds only its first resource": Mutant(
        patched(resources, "_names_of", lambda *args: _names_of(*args)[:1]),
        _serving("exports"),
        SAFETY + "overlaps",
    ),
    "only the worker that has postponed a run starts it": Mutant(
        patched(Lines, "list_if_due", lambda _: None),
        _serving("exports", "kills", "deployment"),
        LIVENESS + "is (not finished|stuck)",
        seed=3,
    ),
    "retry_after is ignored": Mutant(
        patched(states, "attempt_failed", lambda *args: _attempt_failed(*args[:6])),
        _serving("paced", "service errors", faults_s=8),
        SAFETY + "asked to wait",
        seed=2,
    ),
    "a call that has timed out continues": Mutant(
        patched(Invocation, "time_left", lambda invocation: _time_left(invocation) + 20),
        _serving("blocked", "service errors", faults_s=8),
        SAFETY + "after its timeout",
        seed=2,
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
        patched(MissingResult, "permanent", lambda absence: None),
        _serving("receipts", "service errors", faults_s=8),
        SAFETY + "not the result",
        seed=1,
    ),
    "a dead worker keeps its claims": Mutant(
        patched(rescue, "rescue", _nothing), _serving("charges", "kills"), LIVENESS + "is not finished"
    ),
    "a worker keeps the claims that a failover brought back": Mutant(
        patched(rescue, "_is_unchanged", _only_claims_of_others),
        scripts.failover_brings_back_the_claims_of_a_live_worker,
        LIVENESS + "is not finished",
    ),
    "the queue is never polled": Mutant(
        patched(JobDispatcher, "_poll", _never_again),
        _serving("charges", "kills", "lost messages", backend="store"),
        LIVENESS + "is not finished",
        seed=26,
    ),
    "a resolution wakes no run": Mutant(
        patched(JobStorage, "wake_if_resolved", _nothing),
        _serving("orders", "service errors"),
        LIVENESS + "is not finished",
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
        seed=5,
    ),
    "cancel waits for a call that hangs": Mutant(
        patched(monitor, "CANCEL_GRACE_S", math.inf),
        _serving("endless", "service errors", faults_s=8),
        LIVENESS + "is not finished",
        seed=31,
    ),
    "a step's row is ignored": Mutant(
        patched(StepTransaction, "_lock_row", _ignore_row),
        lambda seed: run(TransactionWorld("local", "common", seed, "credits", ["service errors"])),
        SAFETY + "not listed",
        seed=1,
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
