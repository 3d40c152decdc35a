"""Tests for backing off after a failure: the rules, and then replicas of several workers that follow them."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from tenure.core.limits import ELECTION_RECORDS
from tenure.electors.leadership.backoff import Backoff
from tenure.electors.leadership.failures import FailureRecord, TermMarker
from tenure.electors.reports.step_downs import request_step_down
from tenure.runtime.steps import without_loop
from tenure.strategic import RankedStrategy
from tests.electors.leadership.support import NAME, Leaders, ranked
from tests.electors.support_presence import elections
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_wait_doubles_up_to_16_minutes_and_starts_afresh_after_as_long_without_a_failure() -> None:
    backoff = Backoff(until=1.0)
    waits = []
    for _ in range(7):
        now = backoff.until + 959
        backoff = backoff.after_failure(now)
        waits.append(backoff.until - now)
    assert waits == [30, 60, 120, 240, 480, 960, 960]
    assert backoff.after_failure(backoff.until - 1) == backoff._replace(until=backoff.until + 959)
    assert backoff.after_failure(backoff.until + 960) == Backoff(backoff.until + 990, 30)


def test_wait_after_a_long_attempt_doubles_from_4_to_16_attempts() -> None:
    backoff = Backoff()
    for hours in (4, 8, 16, 16):
        now = backoff.until + 3600
        backoff = backoff.after_failure(now, attempt_s=3600)
        assert backoff.until - now == hours * 3600


@pytest.mark.parametrize(("ends_in_order", "waits"), [(False, [0, 0, 30]), (True, [0, 0, 0])])
def test_second_crash_counts_as_a_failure(ends_in_order: bool, waits: list[int]) -> None:
    record = FailureRecord(now=5000)
    for token, wait_s in enumerate(waits, 1):
        record.begin(TermMarker("a", 0, token), as_fallback=False)
        assert record.backoff_s("a") == wait_s
        if ends_in_order:
            record.end(TermMarker("a", 0, token))
    assert not record.open_terms


@pytest.mark.parametrize(("successor", "wait_s"), [("better", 0), ("worse", 30)])
def test_preferred_replica_that_twice_does_not_take_over_backs_off(successor: str, wait_s: int) -> None:
    record = FailureRecord(now=5000)
    term = TermMarker("worse", 0, 1)
    for token in (2, 3):
        record.end(term, offered_to="better")
        term = TermMarker(successor, 0, token)
        record.begin(term, as_fallback=False)
    assert record.backoff_s("better") == wait_s


def test_free_lease_goes_to_the_replica_that_failed_longest_ago() -> None:
    record = FailureRecord()
    for record.now, replica in ((5000, "a"), (5001, "b"), (5002, "c"), (5003, "a")):
        record.fail(TermMarker(replica, 0, 1))
    allowed = [[each for each in "abc" if record.may_be_fallback(each, vacant_s)] for vacant_s in (0, 2, 4)]
    assert allowed == [["b"], ["b", "c"], ["a", "b", "c"]]
    assert record.backoff_s("a") == 30


def fail_in_four_workers(leaders: Leaders, sick: dict[str, Any], healthy: dict[str, Any]) -> threading.Event:
    """Let the leading replica fail once, and return the event that repairs it."""
    timed_out, repaired = threading.Event(), threading.Event()

    def connect(stop: threading.Event) -> None:
        timed_out.wait(60)
        if not repaired.is_set():
            raise TimeoutError("connect")

    for pid in range(4):
        leaders.start(f"sick:{pid}", connect, **sick)
    leaders.start("healthy:1", **healthy)
    timed_out.set()
    eventually(lambda: len(leaders.calls) > 1)
    return repaired


@pytest.mark.shows("N8")
@pytest.mark.parametrize(("sick", "healthy"), [({}, {}), (ranked(1), ranked(2))], ids=["plain", "ranked"])
def test_first_failure_moves_the_work_to_another_replica_and_a_step_down_returns_it(
    leaders: Leaders, sick: dict[str, Any], healthy: dict[str, Any]
) -> None:
    repaired = fail_in_four_workers(leaders, sick, healthy)
    assert leaders.calls == ["sick", "healthy"]
    observer = leaders.fleet.observer
    leaders.fleet.until(lambda: len(elections(observer)[NAME].notices) == 4, step_s=0.01)
    assert leaders.fleet.problems() == []
    repaired.set()
    without_loop(request_step_down(observer, NAME))
    leaders.fleet.advance(2)
    eventually(lambda: leaders.calls == ["sick", "healthy", "sick"])


@pytest.mark.full
@pytest.mark.shows("M13")
def test_failing_workers_interrupt_ever_more_rarely_and_lead_after_their_repair(leaders: Leaders) -> None:
    repaired = fail_in_four_workers(leaders, ranked(1, preempt_after=2), ranked(2, preempt_after=2))
    clock = leaders.fleet.observer.clock
    for wait_s in (30, 60):
        failed_at = leaders.began_at["sick"]
        if wait_s == 60:
            repaired.set()
        # A restarted worker knows nothing of the failures.
        leaders.start(f"sick:{wait_s}", leaders.functions[0], **ranked(1, preempt_after=2))
        leaders.pass_time_until(lambda since=failed_at: leaders.began_at["sick"] > since)
        assert clock.now() - failed_at >= wait_s
        if not repaired.is_set():
            leaders.pass_time_until(lambda: leaders.calls[-1] == "healthy")
    assert leaders.calls == ["sick", "healthy", "sick", "healthy", "sick"]


def test_election_without_failures_leaves_no_record(leaders: Leaders) -> None:
    def records() -> list[object]:
        return list(leaders.fleet.observer.records.list(f"{ELECTION_RECORDS}failures/"))

    service = leaders.start("a:1", strategy=RankedStrategy())
    assert len(records()) == 1
    service.close()
    assert records() == []
