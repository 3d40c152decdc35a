"""Tests for ``tenure.scheduled``: its options, how its function is called, and starting and stopping it."""

from __future__ import annotations

import asyncio
import functools
import math
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
import tenure.aio
from tenure import UsageError
from tenure._connect_raft import raft_of
from tenure.core.limits import SCHEDULE_EVERY_MAX_MS, SCHEDULE_EVERY_MIN_MS, SCHEDULE_JITTER_MAX_MS
from tenure.jobs import AsyncJob, Job
from tenure.jobs.model.records import HISTORY_LENGTH, JobHistory
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.electors.support_tasks import waiting
from tests.jobs.support_jobs import stored_keys
from tests.jobs.support_schedules import (
    FORMS,
    NEVER,
    PATIENCE_S,
    PERIOD,
    Timeline,
    in_event_loop,
    outcomes,
    problem_ids,
    serving,
)
from tests.support import eventually

pytestmark = pytest.mark.quick


# Options.


@pytest.mark.shows("B6")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "every="),
        ({"every": 1, "cron": "* * * * *"}, "cron="),
        ({"every": SCHEDULE_EVERY_MIN_MS / 1000 - 0.001}, "every=0.099 s"),
        ({"every": SCHEDULE_EVERY_MAX_MS / 1000 + 1}, "every="),
        ({"every": float("nan")}, "every"),
        ({"every": "1"}, "every"),
        ({"every": 1, "jitter": -1}, "jitter=-1 s"),
        ({"every": 1, "jitter": SCHEDULE_JITTER_MAX_MS / 1000 + 1}, "jitter="),
        ({"every": 1, "catch_up": "some"}, "catch_up must be"),
        ({"every": 1, "name": "a b"}, "name"),
        ({"every": 1, "name": "a" * 101}, "name"),
        ({"every": 1, "max_attempts": 2}, "no option max_attempts="),
        ({"cron": "0 2 * * *", "timezone": "Mars/Olympus"}, "Europe/Berlin"),
        *(({"cron": cron}, "cron") for cron in ("", "a b c d e", "0 0 30 2 *", "60 * * * *", 7)),
    ],
)
def test_invalid_option_is_refused(tenure_fake: FakeCoordinator, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        tenure.scheduled(tenure_fake, options.pop("name", "job"), **options)


@pytest.mark.shows("B6")
def test_limits_of_the_options_are_accepted(tenure_fake: FakeCoordinator) -> None:
    jitter = timedelta(milliseconds=SCHEDULE_JITTER_MAX_MS)
    for every_ms in (SCHEDULE_EVERY_MIN_MS, SCHEDULE_EVERY_MAX_MS):
        tenure.scheduled(tenure_fake, "a" * 100, every=timedelta(milliseconds=every_ms), jitter=jitter)


@pytest.mark.shows("D7")
def test_kind_of_function_decides_between_threads_and_asyncio(tenure_fake: FakeCoordinator) -> None:
    async def coroutine(due: datetime) -> None:
        pass

    def plain(due: datetime) -> Any:
        pass

    def generator(due: datetime) -> Iterator[None]:
        yield

    decorate = tenure.scheduled(tenure_fake, "job", every=1)
    assert (type(decorate(coroutine)), type(decorate(plain))) == (AsyncJob, Job)
    with pytest.raises(UsageError, match="needs a regular function, not a generator"):
        decorate(generator)
    with pytest.raises(UsageError, match="plain function"):
        tenure.aio.scheduled(tenure_fake, "job", every=1)(plain)


def test_schedule_takes_no_submitted_runs(tenure_fake: FakeCoordinator) -> None:
    with pytest.raises(UsageError, match="run_now"):
        tenure.scheduled(tenure_fake, "job", every=1)(print).submit("a")


# The function.


@pytest.mark.shows("P8")
def test_interval_is_due_in_utc_and_holds_lease(tenure_fake: FakeCoordinator) -> None:
    times, seen = Timeline(tenure_fake), []

    def report(due: datetime) -> None:
        leader = tenure_fake.state("job", consistent=True).leader
        assert leader is not None
        seen.append((times.number(due), str(due.tzinfo), tenure.assert_leader().token == leader.token))

    with JobDriver(times.periodic(function=report, timezone="Asia/Seoul")) as driver:
        driver.advance(2 * PERIOD)
    assert seen == [(1, "UTC", True), (2, "UTC", True)]
    assert tenure_fake.state("job", consistent=True).leader is None


@pytest.mark.full
@FORMS
def test_each_scheduled_run_executes_once_among_several_workers(coordinator: tenure.Coordinator, form: str) -> None:
    ran: list[datetime] = []
    options: dict[str, Any] = {"every": 0.1, "catch_up": "all"}
    # A different lease time gives the second schedule its own dispatcher, and so its own worker.
    with serving(form, coordinator, ran.append, **options):
        with serving(form, coordinator, ran.append, lease_time=9, **options):
            eventually(lambda: len(ran) >= 2, PATIENCE_S)
        count = len(ran)
        eventually(lambda: len(ran) > count, PATIENCE_S)
    assert ran == [ran[0] + timedelta(milliseconds=100 * number) for number in range(len(ran))]


def test_jitter_delays_the_start_of_a_run(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobStorage, "random", lambda storage: 0.5)
    times = Timeline(tenure_fake)
    with times.periodic(jitter=10) as schedule:
        served = schedule._served
        assert served is not None
        eventually(
            lambda: served.schedule and 0 < served.schedule.at < math.inf,
            PATIENCE_S,
            "the worker waits for the next scheduled time",
        )
        # The clock is one second past a scheduled time.
        tenure_fake.clock.advance(PERIOD + 3.9)
        assert (times.ran, served.tasks) == ([], set())
        tenure_fake.clock.advance(0.2)
        eventually(lambda: times.ran == [1], PATIENCE_S)


@pytest.mark.parametrize("error", [ValueError("mine"), SystemExit(0)], ids=repr)
def test_error_fails_one_run_which_is_not_repeated(
    tenure_fake: FakeCoordinator, error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    times = Timeline(tenure_fake)

    def fails_first(due: datetime) -> None:
        times.note(due)
        if len(times.ran) == 1:
            raise error

    with JobDriver(times.periodic(function=fails_first), raise_errors=False) as driver:
        driver.advance(3 * PERIOD)
    assert (times.ran, outcomes(tenure_fake)) == ([1, 2, 3], ["failed", "completed", "completed"])
    assert not tenure_fake.jobs.state("job").open
    (logged,) = [record for record in caplog.records if record.message.startswith("job.failed name=job")]
    assert logged.exc_info
    assert logged.exc_info[1] is error


def test_exit_does_not_end_the_worker_thread(tenure_local: tenure.Coordinator) -> None:
    with serving("blocking", tenure_local, lambda due: sys.exit(0), every=0.1):
        eventually(lambda: outcomes(tenure_local)[:2] == ["failed"] * 2, PATIENCE_S)


@FORMS
def test_cancellation_of_an_inner_task_fails_only_that_run(tenure_local: tenure.Coordinator, form: str) -> None:
    ran: list[datetime] = []

    async def cancelled_first(due: datetime) -> None:
        ran.append(due)
        if len(ran) == 1:
            inner = asyncio.ensure_future(waiting())
            inner.cancel()
            await inner

    decorate = tenure.scheduled(tenure_local, "job", every=0.1)
    blocking = decorate(lambda due: asyncio.run(cancelled_first(due)))
    with blocking if form == "blocking" else in_event_loop(decorate(cancelled_first)):
        eventually(lambda: len(ran) >= 2, PATIENCE_S)
    assert outcomes(tenure_local)[:2] == ["failed", "completed"]


@pytest.mark.shows("D7")
@pytest.mark.parametrize("returns", ["future", "coroutine"])
def test_returning_future_or_coroutine_fails_the_run(tenure_fake: FakeCoordinator, returns: str) -> None:
    future: Future[None] = Future()

    async def coroutine(due: datetime) -> None:
        raise AssertionError("the job ran without a lease")

    @functools.wraps(coroutine)
    def wrapped(due: datetime) -> Any:
        return coroutine(due)

    with JobDriver(
        Timeline(tenure_fake).periodic(function=wrapped if returns == "coroutine" else lambda _: future),
        raise_errors=False,
    ) as driver:
        driver.advance(PERIOD)
    assert outcomes(tenure_fake) == ["failed"]
    assert ("awaitable" if returns == "coroutine" else "future") in str(tenure_fake.jobs.state("job").error)
    assert future.cancelled() == (returns == "future")


@pytest.mark.full
def test_schedule_that_always_fails_stores_a_count_instead_of_its_runs(tenure_fake: FakeCoordinator) -> None:
    times, most_records = Timeline(tenure_fake, every=1), 0
    tenure_fake.clock.advance(0.5)

    def first_failure() -> None:
        raise ValueError("first")

    def later_failure() -> None:
        raise OSError("later")

    def fails_100_times(due: datetime) -> None:
        times.note(due)
        if len(times.ran) <= 100:
            (first_failure if len(times.ran) == 1 else later_failure)()

    with JobDriver(times.periodic(function=fails_100_times), raise_errors=False) as driver:
        for _ in range(10):
            driver.advance(10)
            most_records = max(most_records, len(stored_keys(tenure_fake, "job/run/", "job/queue/", "job/parked/")))
        assert most_records <= 2 * HISTORY_LENGTH
        history = without_loop(JobStorage(tenure_fake).read(JobHistory, "job"))
        assert history is not None
        assert (streak := history.failures) is not None
        assert (streak.count, streak.first.error, streak.last.error) == (100, "ValueError: first", "OSError: later")
        assert "in first_failure" in str(streak.first.traceback)
        assert "in later_failure" in str(streak.last.traceback)
        (problem,) = tenure_fake.jobs.problems()
        assert (problem.id, problem.message) == ("job:failed", "The last 100 runs failed: OSError: later")
        driver.advance(1)
        assert (problem_ids(tenure_fake), tenure_fake.jobs.state("job").error) == ([], "OSError: later")


# Starting and stopping.


def test_schedule_can_be_started_only_once(tenure_local: tenure.Coordinator) -> None:
    decorate = tenure.scheduled(tenure_local, "job", cron=NEVER)
    with decorate(print) as started, pytest.raises(UsageError, match="started"):
        started.start()
    (closed := decorate(print)).close()
    with pytest.raises(UsageError, match="closed"):
        closed.start()


@FORMS
def test_closing_schedule_from_its_function_stops_catch_up(tenure_fake: FakeCoordinator, form: str) -> None:
    times, returned = Timeline(tenure_fake), threading.Event()
    with JobDriver(times.periodic(catch_up="all")):
        pass
    tenure_fake.clock.advance(5 * PERIOD)
    decorate = tenure.scheduled(tenure_fake, "job", every=PERIOD, catch_up="all")

    @decorate
    def blocking(due: datetime) -> None:
        times.note(due)
        blocking.close()
        returned.set()

    @decorate
    async def awaited(due: datetime) -> None:
        times.note(due)
        await awaited.close()
        returned.set()

    with blocking if form == "blocking" else in_event_loop(awaited):
        assert returned.wait(PATIENCE_S)
    assert (times.ran, outcomes(tenure_fake), times.skipped()) == ([1], ["completed"], [])


def test_end_of_the_event_loop_cancels_the_function_and_releases_its_lease(tenure_local: tenure.Coordinator) -> None:
    ended: list[str] = []

    async def main() -> None:
        began = asyncio.Event()

        @tenure.scheduled(tenure_local, "job", every=0.1)
        async def work(due: datetime) -> None:
            began.set()
            try:
                await waiting()
            finally:
                ended.append("cancelled")

        work.start()
        await asyncio.wait_for(began.wait(), PATIENCE_S)

    asyncio.run(main())
    assert ended == ["cancelled"]
    eventually(lambda: tenure_local.state("job", consistent=True).leader is None, PATIENCE_S)


@pytest.mark.shows("D5")
def test_schedule_that_is_collected_on_the_io_thread_does_not_block_it(tenure_local: tenure.Coordinator) -> None:
    """Blocking would deadlock, because the running function needs the I/O thread in order to finish."""
    running, proceed, collected = threading.Event(), threading.Event(), threading.Event()

    def work(due: datetime) -> None:
        running.set()
        proceed.wait(PATIENCE_S)

    def generator() -> Iterator[None]:
        with tenure.scheduled(tenure_local, "job", every=0.1)(work):
            yield

    suspended = [generator()]
    next(suspended[0])
    assert running.wait(PATIENCE_S)

    def drop() -> None:
        suspended.clear()
        collected.set()

    raft_of(tenure_local).dispatcher.post(drop)
    try:
        assert collected.wait(PATIENCE_S)
    finally:
        proceed.set()
    eventually(lambda: outcomes(tenure_local) == ["completed"], PATIENCE_S)
    eventually(lambda: tenure_local.state("job").status == "free", PATIENCE_S)
