"""Tests for how jobs and schedules handle missed runs."""

from __future__ import annotations

from datetime import datetime

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.records import SKIPS_KEPT
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, Service
from tests.jobs.support_schedules import KINDS, PATIENCE_S, PERIOD, Timeline, advance_until, periodic
from tests.support import eventually


@KINDS
@pytest.mark.parametrize(
    ("catch_up", "ran", "skipped"),
    [
        ("latest", [1, 5, 6], [(2, 4, "missed")]),
        ("all", [1, 2, 3, 4, 5, 6], []),
        ("none", [1, 6], [(2, 5, "missed")]),
    ],
)
@pytest.mark.parametrize("cause", ["no worker", "long run"])
def test_missed_runs_are_executed_or_recorded_as_skipped(
    tenure_fake: FakeCoordinator,
    cause: str,
    kind: str,
    catch_up: str,
    ran: list[int],
    skipped: list[object],
    caplog: pytest.LogCaptureFixture,
) -> None:
    times = Timeline(tenure_fake)

    def work(due: datetime) -> None:
        times.note(due)
        if cause == "long run" and times.ran == [1]:
            tenure_fake.clock.advance(4 * PERIOD + 1)

    job = times.periodic(kind, work, catch_up=catch_up)
    with JobDriver(job) as driver:
        driver.advance(PERIOD)
        if cause == "long run":
            driver.advance(PERIOD)
    if cause == "no worker":
        tenure_fake.clock.advance(4 * PERIOD)
        with JobDriver(job) as driver:
            driver.advance(PERIOD)
    assert (times.ran, times.skipped()) == (ran, skipped)
    assert ("job.skipped name=job" in caplog.text) == bool(skipped)


@KINDS
def test_no_catch_up_before_first_start(tenure_fake: FakeCoordinator, kind: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(kind, catch_up="all")) as driver:
        driver.advance(PERIOD)
    assert (times.ran, times.skipped()) == ([1], [])


def test_customers_are_charged_once_after_a_week_of_downtime(tenure_fake: FakeCoordinator) -> None:
    times, service = Timeline(tenure_fake, every=DAY), Service()

    @tenure.job(tenure_fake, "bill")
    def bill(run: Run, customer: int) -> None:
        run.step("charge", lambda key: service.charge(customer, key), key_ttl=DAY)

    @tenure.job(tenure_fake, "job", cron="0 0 * * *")
    def billing(run: Run) -> None:
        bill.submit_many((f"{run.id}:{customer}", customer) for customer in (1, 2, 3))

    with JobDriver(billing):
        pass
    tenure_fake.clock.advance(7 * DAY)
    with JobDriver([billing, bill]) as driver:
        driver.advance(PERIOD)
    assert (service.effects, times.skipped()) == ({1: 1, 2: 1, 3: 1}, [(1, 6, "missed")])


def test_scheduled_runs_do_not_pile_up_while_resource_is_held(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake, every=10)
    other = tenure_fake.acquire("invoices", lease_time=3600)
    assert other is not None
    with times.periodic("job", resources=["invoices"]):
        eventually(lambda: tenure_fake.jobs.state("job").workers, PATIENCE_S)
        for _ in range(5):
            tenure_fake.clock.advance(10)
        assert (times.ran, tenure_fake.jobs.state("job").open) == ([], 0)
        other.release()
        # The worker may be backing off between two attempts to acquire the resource.
        advance_until(tenure_fake, lambda: times.ran)
    assert (times.ran, times.skipped()) == ([5], [(1, 4, "missed")])


def test_long_backlog_runs_in_order_with_one_open_run_at_a_time(tenure_fake: FakeCoordinator) -> None:
    times, most_open = Timeline(tenure_fake), set[int]()

    def work(due: datetime) -> None:
        most_open.add(len(list(tenure_fake.jobs.runs("job"))))
        times.note(due)

    with JobDriver(times.periodic("job", catch_up="all")):
        pass
    tenure_fake.clock.advance(40 * PERIOD)
    # The fake clock does not advance, so this fails if the worker sleeps between two runs.
    with times.periodic("job", work, catch_up="all"):
        eventually(lambda: len(times.ran) == 40, PATIENCE_S)
    assert (times.ran, most_open) == (list(range(1, 41)), {1})


def test_only_the_newest_ranges_of_skipped_times_are_kept(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake, every=10)
    with JobDriver(times.periodic()) as driver:
        for _ in range(SKIPS_KEPT + 1):
            tenure_fake.clock.advance(20)
            driver.advance(0)
    assert times.skipped() == [(number, number, "missed") for number in range(3, 2 * SKIPS_KEPT + 2, 2)]


@KINDS
@pytest.mark.parametrize(("missed_a_time", "ran"), [(False, [1, 2.25]), (True, [1.25, 2.25])])
def test_changed_schedule_reruns_in_same_period_only_after_missed_run(
    tenure_fake: FakeCoordinator, kind: str, missed_a_time: bool, ran: list[float]
) -> None:
    times = Timeline(tenure_fake, every=3600)
    with JobDriver(periodic(tenure_fake, kind, times.note, cron="0 * * * *")) as driver:
        driver.advance(0 if missed_a_time else 5400)
    tenure_fake.clock.advance(5400 if missed_a_time else 0)
    with JobDriver(periodic(tenure_fake, kind, times.note, cron="15 * * * *")) as driver:
        driver.advance(3600)
    assert times.ran == ran
