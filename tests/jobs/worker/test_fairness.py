"""Tests that loops, their retries, scheduled runs and other jobs get fair access to shared resources."""

from __future__ import annotations

from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.execution.items import BETWEEN_TURNS_S, TURN_S
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, pages, states
from tests.jobs.support_schedules import NEVER, Timeline
from tests.support import eventually

pytestmark = pytest.mark.quick

SHARED: dict[str, Any] = {"resources": ["rows"], "lease_time": 3600}


def test_item_that_is_always_due_does_not_starve_its_loop(tenure_fake: FakeCoordinator) -> None:
    calls: list[int] = []

    @tenure.job(tenure_fake, "job", each=pages(range(6)), once_per="run", max_attempts=50, **SHARED, **QUICK)
    def job(run: Run, item: int) -> None:
        calls.append(item)
        assert item or 5 in calls

    assert (job.run("a").state, states(tenure_fake)) == ("done", {})


@pytest.mark.parametrize(("backoff", "open_items"), [(0, 0), (DAY, 3)])
def test_loop_retries_the_due_items_of_earlier_loops(
    tenure_fake: FakeCoordinator, backoff: int, open_items: int
) -> None:
    options: dict[str, Any] = {"each": pages(range(3)), "once_per": "run", **SHARED}
    tenure.job(tenure_fake, "job", backoff=(2 * backoff + 1,) * 2, **options)(lambda run, item: 1 / 0).run("first")
    tenure_fake.clock.advance(2)
    assert tenure.job(tenure_fake, "job", **options)(lambda run, item: None).run("second").state == "done"
    assert len(states(tenure_fake)) == open_items


def test_turn_of_retries_ends_so_that_other_runs_get_the_resources(tenure_fake: FakeCoordinator) -> None:
    order: list[str] = []
    other = tenure.job(tenure_fake, "other", **SHARED)(lambda run: order.append("other"))

    @tenure.job(tenure_fake, "job", each=pages([1]), once_per="run", **SHARED, **QUICK)
    def job(run: Run, item: int) -> None:
        order.append("item")
        tenure_fake.clock.advance(TURN_S / 2 + 1)
        raise OSError

    assert (job.run("a").state, other.run("b").state, order) == ("done", "done", ["item"] * 3 + ["other"])


def test_rate_limited_loop_keeps_scheduled_runs_from_piling_up(tenure_fake: FakeCoordinator) -> None:
    calls: list[tuple[str, int]] = []

    @tenure.job(tenure_fake, "job", every=10, each=pages(range(3)), once_per="run")
    def job(run: Run, item: int) -> None:
        if run.attempt == 1:
            raise tenure.NotDone(retry_after=11)
        calls.append((run.id, item))

    with JobDriver(job) as driver:
        driver.advance(100)
    assert (calls == sorted(calls), len(calls) >= 6, sum(run.items > 0 for run in tenure_fake.jobs.runs()) <= 1) == (
        True,
        True,
        True,
    )


def test_always_due_schedule_does_not_starve_queued_runs(tenure_fake: FakeCoordinator) -> None:
    order: list[str] = []

    @tenure.job(tenure_fake, "job", every=1, lease_time=3600)
    def job(run: Run) -> None:
        if run.due is not None and not order:
            for id in "abcde":
                job.submit(id)
            tenure_fake.clock.advance(6)
        order.append("tick" if run.due else "queued")

    with job:
        eventually(lambda: tenure_fake.jobs.state("job").workers, 20)
        tenure_fake.clock.advance(1)
        eventually(lambda: len(order) >= 7, 20)
    assert order[:7] == ["tick", *["queued"] * 5, "tick"]


@pytest.mark.parametrize("cause", ["rollback", "pause"])
def test_waiting_loop_that_cannot_continue_does_not_block_later_runs(tenure_fake: FakeCoordinator, cause: str) -> None:
    ran: list[str] = []

    def declare(version: int) -> Any:
        @tenure.job(tenure_fake, "job", cron=NEVER, each=pages([1]), once_per="run", version=version)
        def job(run: Run, item: int) -> None:
            ran.append(run.id)
            if len(ran) == 1:
                raise tenure.NotDone(retry_after=3)

        return job

    with JobDriver(declare(2)) as driver:
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
    if cause == "pause":
        tenure_fake.jobs.pause("job")
    tenure_fake.jobs.run_now("job")
    with JobDriver(declare(1 if cause == "rollback" else 2)) as driver:
        driver.advance(100)
        assert len(set(ran)) == 2
        assert cause == "rollback" or tenure_fake.jobs.problems() == []


@pytest.mark.parametrize("command", ["pause", "cancel"])
@pytest.mark.parametrize("coordinator", ["local", "memory"], indirect=True)
def test_paused_or_cancelled_run_stops_waiting_for_resources(coordinator: tenure.Coordinator, command: str) -> None:
    busy = coordinator.acquire("b", lease_time=600)
    assert busy is not None
    with busy, tenure.job(coordinator, "job", resources=["a", "b"])(print) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("b").waiters, 20)
        coordinator.jobs.pause("job") if command == "pause" else coordinator.jobs.cancel("job", "a")
        lease = coordinator.acquire("a", wait_time=30)
        assert lease is not None
        lease.release()


def slow_tenant(times: Timeline, first_s: float, retry_s: float, retries: list[str], **options: Any) -> Any:
    """Define a loop whose second item always fails, after these times. The others note their scheduled time."""

    @tenure.job(times.fake, "job", every=times.every, each=pages([0, 1]), once_per="run", lease_time=3600, **options)
    def job(run: Run, item: int) -> None:
        if item == 0:
            times.note(run.due)
        elif len(times.ran) < 12:
            retries.extend([run.id] * (run.attempt > 1))
            times.fake.clock.advance(first_s if run.attempt == 1 else retry_s)
            raise TimeoutError

    return job


@pytest.mark.full
@pytest.mark.shows("M23")
@pytest.mark.parametrize("catch_up", ["latest", "none"])
@pytest.mark.parametrize(("first_s", "retry_s"), [(1.1, 1.1), (1.0, 7.0)])
def test_slow_retries_cost_no_scheduled_time(
    tenure_fake: FakeCoordinator, catch_up: str, first_s: float, retry_s: float
) -> None:
    times = Timeline(tenure_fake, 2)
    retries: list[str] = []
    with JobDriver(slow_tenant(times, first_s, retry_s, retries, catch_up=catch_up), raise_errors=False) as driver:
        driver.advance(60)
    assert (times.ran, times.skipped(), states(tenure_fake)) == (list(range(1, 31)), [], {})
    assert retries


@pytest.mark.shows("M23")
def test_loops_that_outlast_their_interval_do_not_starve_the_retries(tenure_fake: FakeCoordinator) -> None:
    retries: list[str] = []
    with JobDriver(slow_tenant(Timeline(tenure_fake, 2), 3.0, 0.5, retries), raise_errors=False) as driver:
        driver.advance(2)
    assert len(retries) >= 5


@pytest.mark.shows("M23")
def test_other_worker_skips_no_time_during_a_long_retry(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)

    @tenure.job(tenure_fake, "job", every=20, catch_up="none", each=pages([0]), once_per="run", lease_time=3600)
    def job(run: Run, item: int) -> None:
        if run.attempt > 1:
            other.advance(35)
        else:
            times.note(run.due)
            assert len(times.ran) > 1

    with JobDriver(job, raise_errors=False) as driver, JobDriver(job) as other:
        driver.advance(60)
    assert (times.ran, times.skipped()) == ([1, 2, 3], [])


@pytest.mark.shows("M23")
@pytest.mark.parametrize("error", [OSError(), tenure.NotDone(retry_after=30)], ids=["error", "retry_after"])
def test_long_loop_gives_retries_a_turn_but_ignores_their_failures(
    tenure_fake: FakeCoordinator, error: Exception
) -> None:
    calls: list[int] = []

    @tenure.job(tenure_fake, "job", each=pages(range(4)), once_per="run", lease_time=3600, **QUICK)
    def job(run: Run, item: int) -> None:
        calls.append(item)
        if item == 0:
            raise OSError if run.attempt == 1 else error
        tenure_fake.clock.advance(BETWEEN_TURNS_S / 2 + 1)

    assert (job.run("a").state, calls[:4], 3 in calls) == ("done", [0, 1, 2, 0], True)
