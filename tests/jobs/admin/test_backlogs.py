"""What an operator sees while the children of one run are worked off, and while their service is down."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.admin.status import RECORDS_READ, read_status
from tenure.jobs.model.logs import FAILURES_LOGGED_MAX
from tenure.jobs.model.records import LATE_AFTER_S
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tenure.web.jobs import summarize
from tests.jobs.support_schedules import problem_ids


def night(fake: FakeCoordinator, count: int, function: Callable[[Run], object], **options: Any) -> JobDriver:
    child = tenure.job(fake, "bill", **options)(function)
    parent = tenure.job(fake, "billing", cron="@yearly")(
        lambda run: child.submit_many((number,) for number in range(count))
    )
    return JobDriver([parent, child], raise_errors=False)


@pytest.mark.shows("L19")
def test_backlog_that_moves_is_healthy_with_the_default_settings(tenure_fake: FakeCoordinator) -> None:
    seen: list[list[str]] = []

    def bill(run: Run) -> None:
        tenure_fake.clock.advance(LATE_AFTER_S / 2)
        seen.append(problem_ids(tenure_fake))

    with night(tenure_fake, 5, bill) as driver:
        driver.run("monday")
    assert seen == [[]] * 5


@pytest.mark.shows("L25")
def test_outage_is_one_problem_with_a_count_and_ends_without_an_operator(tenure_fake: FakeCoordinator) -> None:
    count = RECORDS_READ + 50
    is_down = True
    charged = Counter[str]()

    def charge(key: str) -> None:
        if is_down:
            raise ConnectionRefusedError("down")
        charged[key] += 1

    def bill(run: Run) -> None:
        run.step("charge", charge, key_ttl=3600)

    with night(tenure_fake, count, bill, late_after=5, backoff=(20, 20)) as driver:
        driver.run("monday")
        driver.advance(6)
        (problem,) = tenure_fake.jobs.problems()
        assert (problem.id, problem.message.partition(",")[0]) == ("bill:retrying", f"{count} runs keep failing")
        storage = JobStorage(tenure_fake)
        (shown,) = summarize(without_loop(read_status(storage, "bill")), storage.now(), 1)
        assert ([each.affected for each in shown.findings], shown.counts) == ([count], {"retrying": count})
        is_down = False
        tenure_fake.clock.advance(20)
        driver.advance(0)
        assert (list(charged.values()), problem_ids(tenure_fake)) == ([1] * count, [])


@pytest.mark.shows("L24")
@pytest.mark.parametrize("excess", [0, 5])
@pytest.mark.parametrize("event", ["waiting", "failed", "in_doubt", "on_error_failed"])
def test_outage_is_logged_for_only_a_few_runs(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture, event: str, excess: int
) -> None:
    def call(*args: object) -> None:
        raise ConnectionError(f"no answer to {args}")

    def bill(run: Run) -> None:
        run.step(f"charge-{run.id}", call, at_least_once=event != "in_doubt")

    caplog.set_level(logging.DEBUG, "tenure.jobs")
    on_error = call if event == "on_error_failed" else None
    attempts = 2 if event == "waiting" else 1
    with night(tenure_fake, FAILURES_LOGGED_MAX + excess, bill, max_attempts=attempts, on_error=on_error) as driver:
        driver.run("monday")
        if event == "in_doubt":
            # The circuit breaker delays the further runs.
            driver.advance(60)
    logged = [each for each in caplog.records if each.getMessage().startswith((f"job.{event} ", "job.failing "))]
    assert [each.levelno > logging.DEBUG for each in logged] == [True] * FAILURES_LOGGED_MAX + [False] * excess
    assert logged[0].exc_info
    assert ("job.log_limited name=bill" in caplog.text) == bool(excess)


def test_driver_needs_only_a_few_requests_for_each_failing_child(tenure_fake: FakeCoordinator) -> None:
    with (
        night(tenure_fake, 300, lambda run: 1 / 0, max_attempts=1) as driver,
        mock.patch.object(BackendAccess, "_call", autospec=True, side_effect=BackendAccess._call) as requests,
    ):
        driver.run("monday")
    assert [run.state for run in tenure_fake.jobs.runs("bill")] == ["failed"] * 300
    assert 300 < requests.call_count < 300 * 10
