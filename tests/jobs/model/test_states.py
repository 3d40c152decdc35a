"""Tests for the state machine of a run: every event in every state, and how attempts are counted."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, get_args

import pytest

from tenure.jobs.model import states
from tenure.jobs.model.records import Execution, Intent, Origin, Owner, Resolution, State, Step, StoredRun, Work
from tenure.jobs.model.states import Event, RetryPolicy, Transition

NOW = 1000.0
RETRY = RetryPolicy(3, 10.0, 25.0)
OWNER = Owner("worker", 7)

EVENTS: dict[Event, Callable[[StoredRun], Transition]] = {
    "claimed": lambda run: states.claimed(run, OWNER, "node", 1, counts=True),
    "completed": lambda run: states.completed(),
    "completed_late": lambda run: states.completed_late(),
    "attempt_failed": lambda run: states.attempt_failed(run, "error", NOW, RETRY, 0.0),
    "rejected": lambda run: states.rejected(run, "error"),
    "marked_in_doubt": lambda run: states.marked_in_doubt(run, "error"),
    "postponed": lambda run: states.postponed(run, "reason", NOW + 1),
    "handed_back": states.handed_back,
    "held": states.held,
    "abandoned": states.abandoned,
    "resolved": lambda run: states.resolved(run, [Resolution(True, "operator")]) or pytest.fail("must resume"),
    "retried": states.retried,
    "gave_up": lambda run: states.gave_up("declined"),
    "worker_lost": lambda run: states.worker_lost(run, NOW),
    "held_back": lambda run: states.held_back(run, NOW + 1),
    "resource_busy": lambda run: states.resource_busy(run, "customer/17", NOW + 1),
    "cancelled": lambda run: states.cancelled(),
}

# The state and attempt count after each event, starting from two attempts. A dash means that the event is not allowed.
TABLE = """
event           scheduled    ready        running      waiting      in_doubt     failed       done  cancelled
claimed         running/3    running/3    -            running/3    in_doubt/3   -            -     -
completed       -            -            done/0       -            done/0       -            -     -
completed_late  -            done/0       done/0       -            -            done/0       -     -
attempt_failed  -            -            waiting/2    -            waiting/2    -            -     -
rejected        -            -            failed/2     -            failed/2     -            -     -
marked_in_doubt -            -            in_doubt/1   -            in_doubt/1   -            -     -
postponed       -            -            waiting/1    -            waiting/1    -            -     -
handed_back     -            -            ready/1      -            ready/1      -            -     -
held            -            -            ready/1      -            ready/1      -            -     -
abandoned       -            -            ready/2      -            ready/2      -            -     -
resolved        -            -            -            ready/2      ready/0      ready/0      -     -
retried         ready/0      ready/0      ready/0      ready/0      ready/0      ready/0      -     -
gave_up         -            -            cancelled/0  -            cancelled/0  -            -     -
worker_lost     -            -            ready/1      -            in_doubt/1   -            -     -
held_back       waiting/2    waiting/2    -            waiting/2    in_doubt/2   -            -     -
resource_busy   waiting/2    waiting/2    -            waiting/2    in_doubt/2   -            -     -
cancelled       cancelled/0  cancelled/0  cancelled/0  cancelled/0  cancelled/0  cancelled/0  -     -
"""
HEADER, *ROWS = (line.split() for line in TABLE.strip().splitlines())
EXPECTED = {row[0]: dict(zip(HEADER[1:], row[1:], strict=True)) for row in ROWS}


def run_in(state: State, attempts: int = 2, **fields: Any) -> StoredRun:
    ended = NOW if state in ("done", "cancelled") else None
    return StoredRun("a", "instance", 0.0, 1, state, work=Work(attempts=attempts), ended=ended, job="job", **fields)


def after(run: StoredRun, event: Event) -> StoredRun:
    states.apply(run, EVENTS[event](run), NOW)
    return run


@pytest.mark.parametrize("event", get_args(Event))
def test_event_in_every_state(event: Event) -> None:
    found = {}
    for state in get_args(State):
        run = run_in(state, owner=Owner("previous", 1))
        before = copy.deepcopy(run)
        try:
            after(run, event)
        except ValueError:
            found[state] = "-"
            assert run == before
        else:
            found[state] = f"{run.state}/{run.work.attempts}"
            assert run.owner == (OWNER if event == "claimed" else None)
            assert run.finished == (run.state in ("done", "cancelled"))
    assert found == EXPECTED[event]


@pytest.mark.parametrize("event", ["attempt_failed", "rejected"])
def test_failed_run_of_a_schedule_is_finished_and_accepts_only_a_late_success(event: Event) -> None:
    run = after(run_in("running", 1, origin=Origin(single_attempt=True)), event)
    assert (run.state, run.finished) == ("failed", True)
    for refused in EVENTS.keys() - {"completed_late"}:
        with pytest.raises(ValueError, match="cannot be"):
            after(run, refused)
    assert after(run, "completed_late").state == "done"


def test_ready_at_in_every_state() -> None:
    runs = [run_in(state, wake_at=5.0, owner=OWNER if state == "running" else None) for state in get_args(State)]
    assert {run.state: states.ready_at(run) for run in runs} == {
        "scheduled": 5.0,
        "ready": 0.0,
        "running": 0.0,
        "waiting": 5.0,
        "in_doubt": 5.0,
        "failed": None,
        "done": None,
        "cancelled": None,
    }
    assert states.ready_at(run_in("in_doubt")) is None
    # An in-doubt run that has an owner is claimable, because that worker may have died during a lookup.
    assert states.ready_at(run_in("in_doubt", owner=OWNER)) == 0.0


@pytest.mark.parametrize(
    ("attempts", "call_age", "state", "wake_at"),
    [
        (1, None, "waiting", NOW + 10),
        (2, 89, "waiting", NOW + 20),
        (2, 91, "in_doubt", None),
        (3, None, "failed", None),
        (3, 89, "failed", None),
        (3, 91, "in_doubt", None),
        (3, -91, "in_doubt", None),
    ],
)
def test_failed_attempt_leaves_a_doubt_only_if_its_key_has_expired(
    attempts: int, call_age: int | None, state: State, wake_at: float | None
) -> None:
    run = run_in("running", attempts)
    if call_age is not None:
        intents = [Intent(1, "node", NOW - call_age), Intent(2, "node", NOW)]
        run.work.steps["charge"] = Step("key", 1, intents=intents, key_ttl=100)
    after(run, "attempt_failed")
    assert (run.state, run.wake_at) == (state, wake_at)


def test_backoff_doubles_up_to_limit_with_jitter() -> None:
    assert [RETRY.delay(failures, 0.0) for failures in (1, 2, 3, 10_000)] == [10, 20, 25, 25]
    assert RETRY.delay(2, 1.0) == 10


def test_takeover_records_the_death_and_the_higher_version() -> None:
    run = after(run_in("running", execution=Execution(node_id="dead")), "worker_lost")
    states.apply(run, states.claimed(run, OWNER, "successor", 2, counts=True), NOW)
    assert [(each.error, each.node_id) for each in run.failures] == [(states.WORKER_LOST, "dead")]
    assert (run.version, run.execution.node_id) == (2, "successor")
    assert (run.work.attempts, run.work.deaths, run.work.failing_since) == (2, 1, NOW)


def test_finished_step_counts_as_progress() -> None:
    run = run_in("in_doubt")
    run.work = Work(attempts=2, deaths=2, failing_since=1.0)
    states.progressed(run)
    assert (run.state, run.work.attempts, run.work.deaths, run.work.failing_since) == ("running", 1, 0, None)
