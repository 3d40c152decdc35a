"""Tests that a schedule whose runs each cover a period reports a failed one until an operator dismisses it."""

from __future__ import annotations

from collections.abc import Container
from datetime import datetime
from typing import Any

import pytest

from tenure.jobs import Job
from tenure.jobs.model.records import HISTORY_LENGTH, SKIPS_KEPT, Cursor
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import sweep_now
from tests.jobs.support_schedules import PERIOD, Timeline, problem_ids
from tests.support.losses import declare_restore

pytestmark = pytest.mark.shows("V26")


def failing_at(times: Timeline, numbers: Container[float], kind: str = "schedule", **options: Any) -> Job:
    def notify(due: datetime) -> None:
        times.note(due)
        if times.ran[-1] in numbers and times.ran.count(times.ran[-1]) == 1:
            raise OSError("the receiver is down")

    return times.periodic(kind, notify, **{"catch_up": "all", **options})


def failed_ranges(times: Timeline) -> list[tuple[float, float]]:
    cursor = without_loop(JobStorage(times.fake).read(Cursor, "job"))
    assert cursor is not None
    zero_ms = cursor.last_ms - times.ran[-1] * PERIOD * 1000
    ends = [(each.first_ms - zero_ms, each.last_ms - zero_ms) for each in cursor.failed]
    return [(first / 1000 / PERIOD, last / 1000 / PERIOD) for first, last in ends]


def test_failed_period_is_reported_until_it_is_dismissed(fake: FakeCoordinator) -> None:
    times = Timeline(fake)
    with JobDriver(job := failing_at(times, {2}), raise_errors=False) as driver:
        driver.advance(2 * PERIOD)
        failed = fake.jobs.state("job").runs[0].due
        for _ in range(HISTORY_LENGTH + 1):
            assert problem_ids(fake) == ["job:failed"]
            driver.advance(PERIOD)
        sweep_now(job)
        (problem,) = fake.jobs.problems()
        assert f"The run for {failed:%Y-%m-%dT%H:%M:%S}Z failed" in problem.message
        assert "tenure jobs dismiss job --only skipped" in problem.message
        assert fake.jobs.dismiss_skipped("job") == 1
        driver.advance(2 * PERIOD)
        assert problem_ids(fake) == []
    assert times.ran == list(range(1, HISTORY_LENGTH + 6))


@pytest.mark.parametrize("catch_up", ["all", "latest"])
def test_period_that_is_skipped_after_lost_writes_is_reported_too(tenure_fake: FakeCoordinator, catch_up: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        driver.advance(PERIOD)
    tenure_fake.clock.advance(2 * PERIOD)
    declare_restore(tenure_fake.jobs)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        driver.advance(PERIOD)
        assert (times.ran, times.skipped()) == ([1, 4], [(2, 3, "lost_writes")])
        messages = [each.message for each in tenure_fake.jobs.problems()]
        assert ["check your own records" in each for each in messages] == ([True] if catch_up == "all" else [])
        tenure_fake.jobs.dismiss_skipped("job")
        assert problem_ids(tenure_fake) == []


def test_consecutive_failures_form_one_range(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(failing_at(times, {1, 2, 3, 5}), raise_errors=False) as driver:
        driver.advance(6 * PERIOD)
    assert failed_ranges(times) == [(1, 3), (5, 5)]


def test_no_failure_is_forgotten_when_there_are_too_many_ranges(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    failing = range(1, 2 * SKIPS_KEPT + 4, 2)
    with JobDriver(failing_at(times, failing), raise_errors=False) as driver:
        driver.advance((failing[-1] + 1) * PERIOD)
    assert failed_ranges(times) == [(1, 5), *((each, each) for each in failing[3:])]


def test_successful_extra_run_does_not_hide_a_failed_period(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(failing_at(Timeline(tenure_fake), {1}), raise_errors=False) as driver:
        driver.advance(PERIOD)
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
        assert tenure_fake.jobs.state("job").runs[0].outcome == "completed"
        assert problem_ids(tenure_fake) == ["job:failed"]


def test_failed_extra_run_is_no_period(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(
        times.periodic("schedule", lambda due: 1 / times.number(due).is_integer(), catch_up="all"), raise_errors=False
    ) as driver:
        driver.advance(0)
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
        assert problem_ids(tenure_fake) == ["job:failed"]
        driver.advance(PERIOD)
        assert problem_ids(tenure_fake) == []


@pytest.mark.parametrize(("kind", "catch_up"), [("schedule", "latest"), ("schedule", "none"), ("job", "all")])
def test_failure_that_is_made_up_for_needs_no_operator(tenure_fake: FakeCoordinator, kind: str, catch_up: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(failing_at(times, {1}, kind, catch_up=catch_up), raise_errors=False) as driver:
        driver.advance(4 * PERIOD)
        assert problem_ids(tenure_fake) == []
    assert times.ran.count(1) == (2 if kind == "job" else 1)
