"""Tests for making up a skipped time, and for retiring a job."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import Job, Run
from tenure.jobs.decorators import definition_of
from tenure.jobs.model.records import HISTORY_LENGTH
from tenure.jobs.model.times import ms_of, run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import Service, sweep_now
from tests.jobs.support_schedules import Timeline, periodic, problem_ids
from tests.support.losses import declare_restore

HOUR = 3600


def skip_hours(driver: JobDriver, count: int) -> list[datetime]:
    """Pause an hourly job for ``count`` scheduled times, and return them."""
    jobs = driver.coordinator.jobs
    driver.advance(0)
    jobs.pause("job")
    driver.advance(count * HOUR)
    jobs.resume("job")
    driver.advance(0)
    (skipped,) = jobs.state("job").skipped
    return [skipped.first + timedelta(hours=hours) for hours in range(count)]


@pytest.mark.parametrize("kind", ["job", "schedule"])
def test_skipped_time_is_made_up_once_under_its_own_id(fake: FakeCoordinator, kind: str) -> None:
    ran: list[datetime] = []
    with JobDriver(job := periodic(fake, kind, ran.append, every=HOUR)) as driver:
        times = skip_hours(driver, 4)
        for due in (times[1], times[3], times[1]):
            fake.jobs.run_now("job", due)
        assert fake.jobs.state("job").requested
        driver.advance(0)
        state = fake.jobs.state("job")
        assert (ran, state.requested) == ([times[1], times[3]], False)
        assert [(each.first, each.last) for each in state.skipped] == [(times[0],) * 2, (times[2],) * 2]
        assert fake.jobs.run("job", run_id(ms_of(times[1].timestamp()))).state == "done"
        with pytest.raises(tenure.UsageError, match="its run exists"):
            fake.jobs.run_now("job", times[1])
        driver.advance((HISTORY_LENGTH + 1) * HOUR)
        sweep_now(job)
        with pytest.raises(tenure.UsageError, match="not recorded as skipped, so it may have run"):
            fake.jobs.run_now("job", times[1])
        fake.jobs.run_now("job", times[0])
        driver.advance(HOUR)
        sweep_now(job)
        assert fake.jobs.run("job", run_id(ms_of(times[0].timestamp()))).state == "done", "it counts as a recent run"
    assert len(ran) == len(set(ran)) == 3 + HISTORY_LENGTH + 2


@pytest.mark.quick
@pytest.mark.parametrize(("catch_up", "ran"), [("latest", [1, 4, 2]), ("all", [1, 3, 2, 4])])
def test_made_up_times_take_turns_with_due_ones(tenure_fake: FakeCoordinator, catch_up: str, ran: list[int]) -> None:
    times = Timeline(tenure_fake, HOUR)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        skipped = skip_hours(driver, 2)
    for due in skipped:
        tenure_fake.jobs.run_now("job", due)
    tenure_fake.clock.advance(2 * HOUR)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        driver.advance(0)
    assert times.ran == ran


@pytest.mark.shows("M24")
@pytest.mark.parametrize("command", ["make up", "dismiss"])
def test_skipped_time_is_a_problem_until_it_is_handled(tenure_fake: FakeCoordinator, command: str) -> None:
    Timeline(tenure_fake, HOUR)
    jobs = tenure_fake.jobs
    with JobDriver(periodic(tenure_fake, "job", print, every=HOUR)) as driver:
        first, second = skip_hours(driver, 2)
        jobs.run_now("job", first)
        driver.advance(HOUR)
        assert problem_ids(tenure_fake) == ["job:skipped"]
        jobs.run_now("job", second) if command == "make up" else jobs.dismiss_skipped("job")
        driver.advance(0)
        assert problem_ids(tenure_fake) == []
        tenure_fake.clock.advance(2 * HOUR)
        driver.advance(0)
        assert problem_ids(tenure_fake) == ["job:skipped"]


@pytest.mark.parametrize(
    ("kind", "options"), [("schedule", {}), ("job", {"catch_up": "none"}), ("job", {"late_after": HOUR})]
)
def test_skipped_time_that_nobody_needs_is_no_problem(tenure_fake: FakeCoordinator, kind: str, options: Any) -> None:
    Timeline(tenure_fake, HOUR).fake.clock.advance(60)
    with JobDriver(periodic(tenure_fake, kind, print, every=HOUR, **options)) as driver:
        skip_hours(driver, 1)
        assert problem_ids(tenure_fake) == []


def test_failed_period_of_a_schedule_gets_no_circular_advice(tenure_fake: FakeCoordinator) -> None:
    schedule = tenure.scheduled(tenure_fake, "job", every=HOUR, catch_up="all")(lambda due: 1 / 0)
    with JobDriver(schedule, raise_errors=False) as driver:
        driver.advance(HOUR)
        due = driver.now().replace(minute=0, second=0, microsecond=0)
        with pytest.raises(tenure.UsageError, match="never retried"):
            tenure_fake.jobs.retry("job", f"{due:%Y-%m-%dT%H:%M:%SZ}")
        with pytest.raises(tenure.UsageError, match="never retried"):
            tenure_fake.jobs.run_now("job", due)


def test_submitted_run_cannot_take_the_id_of_a_scheduled_time(tenure_fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    with JobDriver(periodic(tenure_fake, "job", ran.append, every=HOUR)) as driver:
        (due,) = skip_hours(driver, 1)
        id = run_id(ms_of(due.timestamp()))
        with pytest.raises(tenure.UsageError, match=f"tenure jobs run job --due {id}"):
            tenure_fake.jobs.submit("job", id)
        tenure_fake.jobs.run_now("job", due)
        driver.advance(0)
    assert ran == [due]
    tenure.job(tenure_fake, "unscheduled")(print).submit("registers the job")
    assert tenure_fake.jobs.submit("unscheduled", id)


def test_making_up_a_time_of_an_earlier_schedule_invents_no_other(tenure_fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    jobs = Timeline(tenure_fake, HOUR).fake.jobs
    with JobDriver(periodic(tenure_fake, "job", ran.append, cron="0 * * * *")) as driver:
        times = skip_hours(driver, 2)
    with JobDriver(periodic(tenure_fake, "job", ran.append, cron="30 * * * *")) as driver:
        driver.advance(0)
        with pytest.raises(tenure.UsageError, match="schedule has changed"):
            jobs.run_now("job", times[0] + timedelta(minutes=30))
        for _ in times:
            jobs.run_now("job", jobs.state("job").skipped[0].first)
            driver.advance(0)
    assert (ran, list(jobs.state("job").skipped)) == (times, [])


def test_time_is_not_made_up_unless_it_is_known_to_be_skipped(fake: FakeCoordinator) -> None:
    with JobDriver(periodic(fake, "job", print, every=HOUR)) as driver:
        times = skip_hours(driver, 2)
    refusals = {
        times[0].replace(tzinfo=None): "with a time zone",
        times[0] + timedelta(minutes=1): "not in the schedule",
        times[0] - timedelta(hours=1): "not recorded as skipped",
        times[1] + timedelta(hours=1): "has not passed it yet",
        times[1]: "may have lost",
    }
    declare_restore(fake.jobs)
    for due, reason in refusals.items():
        with pytest.raises(tenure.UsageError, match=reason):
            fake.jobs.run_now("job", due)
    assert not fake.jobs.state("job").requested


def test_run_that_a_stale_worker_makes_up_again_is_discarded(fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    with JobDriver(job := periodic(fake, "job", ran.append, every=HOUR)) as driver:
        (due,) = skip_hours(driver, 1)
        fake.jobs.run_now("job", due)
        driver.advance((HISTORY_LENGTH + 1) * HOUR)
        sweep_now(job)
        stale = definition_of(job).new_run(run_id(ms_of(due.timestamp())))
        stale.origin.due_ms, stale.origin.made_up, stale.origin.unverified = ms_of(due.timestamp()), True, True
        assert without_loop(JobStorage(fake).create(stale))
        driver.advance(60)
    assert (ran.count(due), list(fake.jobs.runs("job"))) == (1, [])


@pytest.mark.quick
def test_job_is_retired_as_the_docs_describe(tenure_fake: FakeCoordinator) -> None:
    jobs, outage, bank = tenure_fake.jobs, [True], Service()

    def release(**schedule: Any) -> Job:
        def renamed(run: Run) -> None:
            if outage:
                raise OSError("no route")
            run.step("charge", lambda key: bank.charge(1, key))

        return tenure.job(tenure_fake, "job", **schedule)(renamed)

    with JobDriver(release(cron="0 0 29 2 *"), raise_errors=False) as driver:
        driver.advance(0)
        jobs.pause("job")
        jobs.run_now("job")
        driver.advance(0)
        jobs.resume("job")
    outage.clear()
    with pytest.raises(tenure.UsageError, match="1 open runs"):
        jobs.forget("job")
    with JobDriver(release()) as driver:
        driver.advance(60)
    jobs.forget("job")
    assert (bank.effects, jobs.names(), jobs.problems()) == ({1: 1}, [], [])
