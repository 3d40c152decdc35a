"""Tests for ``JobDriver``, which simulates the passing of time and worker crashes in unit tests of jobs."""

from __future__ import annotations

import asyncio
import threading
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.testing import Crash, FakeCoordinator, JobDriver, every_crash
from tests.jobs.support_jobs import QUICK, states

pytestmark = pytest.mark.quick

both_forms = pytest.mark.parametrize("form", ["blocking", "asyncio"])


def declare(coordinator: tenure.Coordinator, form: str, function: Any, **options: Any) -> Any:
    async def awaited(*args: object) -> None:
        function(*args)

    if form == "blocking":
        return tenure.job(coordinator, "job", **options)(function)
    return tenure.aio.job(coordinator, "job", **options)(awaited)


def test_advance_runs_each_scheduled_time_without_using_real_coordinator(tenure_local: tenure.Coordinator) -> None:
    times: list[datetime] = []
    job = tenure.job(tenure_local, "job", cron="0 2 * * *", timezone="Asia/Seoul")(lambda run: times.append(run.due))
    with JobDriver(job) as driver:
        driver.advance(timedelta(days=3))
    assert [(due.hour, due - times[0]) for due in times] == [(2, timedelta(days=days)) for days in range(3)]
    assert not list(tenure_local.records.list())


def test_retry_that_is_due_a_fraction_of_a_microsecond_after_a_tick_is_not_skipped(
    tenure_local: tenure.Coordinator,
) -> None:
    attempts = []

    @tenure.job(tenure_local, "job")
    def job(run: Run) -> None:
        attempts.append(run.id)
        raise tenure.NotDone("not yet", retry_after=1000.001 + 3e-7)

    with JobDriver(job) as driver:
        driver.run("a")
        driver.advance(8500)
    assert len(attempts) == 9


def test_every_crash_visits_each_crash_point_and_exposes_effect_outside_step(tenure_local: tenure.Coordinator) -> None:
    mails: list[str] = []
    counts = {}

    @tenure.job(tenure_local, "job")
    def job(run: Run) -> None:
        run.step("charge", str, key_ttl=60)
        mails.append(run.id)

    for crash in every_crash():
        mails.clear()
        with JobDriver(job, crash) as driver:
            assert driver.run("a").state == "done"
        counts[crash.happened] = len(mails)
    assert counts == {"before charge": 1, "after charge": 1, "end": 2, None: 1}


def test_crash_that_never_happens_fails_the_test_but_hides_no_other_error(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "job")(lambda run: run.step("charge", str))
    message = r"Crash\('after', 'chrage', skip=0\) never happened.*before charge, after charge, end"
    with pytest.raises(AssertionError, match=message), JobDriver(job, Crash("after", "chrage")) as driver:
        driver.run("a")
    with pytest.raises(ZeroDivisionError), JobDriver(job, Crash("after", "chrage")):
        raise ZeroDivisionError


def test_asyncio_job_is_driven_from_a_plain_test(tenure_local: tenure.Coordinator) -> None:
    async def send(key: str) -> None:
        pass

    @tenure.aio.job(tenure_local, "job", every=60)
    async def job(run: AsyncRun) -> None:
        await run.step("mail", send)

    with JobDriver(job, Crash("after", "mail", skip=1)) as driver:
        driver.advance(180)
        assert [run.state for run in driver.coordinator.jobs.runs()] == ["in_doubt"]
        assert len(list(driver.coordinator.jobs.runs(state="done"))) == 2


@both_forms
def test_exception_is_raised_after_one_attempt_and_on_error_call(tenure_local: tenure.Coordinator, form: str) -> None:
    seen: list[Exception] = []
    job = declare(
        tenure_local, form, lambda run: 1 / len(seen), on_error=lambda run, error: seen.append(error), **QUICK
    )
    with JobDriver(job) as driver:
        with pytest.raises(ZeroDivisionError) as raised:
            driver.run("a")
        assert seen == [raised.value]
        assert states(driver.coordinator) == {"a": "waiting"}
        assert driver.run("a").state == "done"


@both_forms
def test_without_raise_errors_the_run_is_retried_until_it_fails(tenure_local: tenure.Coordinator, form: str) -> None:
    with JobDriver(declare(tenure_local, form, lambda run: 1 / 0, max_attempts=3), raise_errors=False) as driver:
        assert driver.run("a").state == "waiting"
        driver.advance(60)
        assert [(run.state, run.attempts) for run in driver.coordinator.jobs.runs()] == [("failed", 3)]


@pytest.mark.parametrize(
    ("function", "options", "expected"),
    [
        (lambda run: run.step("a", lambda key: 1 / 0), {}, ZeroDivisionError),
        (lambda run: run.step("a", lambda key: 1 / 0, retry_on=ZeroDivisionError), {}, ZeroDivisionError),
        (lambda run: [run.step("a", str), run.step("a", str)], {}, tenure.NonRetryableError),
        (lambda run, missing: None, {}, tenure.UsageError),
        (lambda run: 1 / 0, {"on_error": lambda run, error: int("x")}, ValueError),
    ],
    ids=["step", "retry_on", "rejected run", "arguments", "on_error"],
)
def test_every_kind_of_failure_is_raised(
    tenure_local: tenure.Coordinator, function: Any, options: dict[str, Any], expected: type[Exception]
) -> None:
    with JobDriver(declare(tenure_local, "blocking", function, **options)) as driver, pytest.raises(expected):
        driver.run("a")


def test_schedule_exception_is_raised_but_simulated_crash_is_not(tenure_local: tenure.Coordinator) -> None:
    divisors = [0, 1]
    schedule = tenure.scheduled(tenure_local, "job", every=60)(lambda due: 1 / divisors.pop())
    with JobDriver(schedule, crash := Crash("end")) as driver, pytest.raises(ZeroDivisionError):
        driver.advance(600)
    assert crash.happened


def test_not_done_is_raised_only_when_no_attempts_are_left(tenure_local: tenure.Coordinator) -> None:
    def refuse(key: str) -> None:
        raise tenure.NotDone(retry_after=60)

    with JobDriver(tenure.job(tenure_local, "job", max_attempts=2)(lambda run: run.step("a", refuse))) as driver:
        assert driver.run("a").state == "waiting"
        driver.advance(59)
        with pytest.raises(tenure.NotDone):
            driver.advance(2)


@both_forms
def test_call_that_moves_the_clock_past_its_timeout_fails(tenure_fake: FakeCoordinator, form: str) -> None:
    job = declare(tenure_fake, form, lambda run, seconds: tenure_fake.clock.advance(seconds), timeout=600)
    with JobDriver(job) as driver:
        assert driver.run("quick", 300).state == "done"
        with pytest.raises(TimeoutError):
            driver.run("slow", 601)


def test_call_that_hangs_times_out_in_real_time(tenure_local: tenure.Coordinator) -> None:
    async def hang(run: AsyncRun) -> None:
        await asyncio.Event().wait()

    released = threading.Event()
    blocking = tenure.job(tenure_local, "job", timeout=0.02)(lambda run: released.wait(60))
    for job in (blocking, tenure.aio.job(tenure_local, "job", timeout=0.02)(hang)):
        with JobDriver([job]) as driver, pytest.raises(TimeoutError):
            driver.run("a")
    released.set()


@both_forms
def test_delayed_runs_start_when_due(tenure_local: tenure.Coordinator, form: str) -> None:
    ran: list[str] = []
    with JobDriver(declare(tenure_local, form, lambda run: ran.append(run.id))) as driver:
        assert driver.submit("at", at=driver.now() + timedelta(hours=2))
        assert driver.submit("delay", delay=3600)
        assert not driver.submit("delay")
        for seconds, expected in ((3599, []), (2, ["delay"]), (3600, ["delay", "at"])):
            driver.advance(seconds)
            assert ran == expected


def test_driven_jobs_can_submit_each_other(tenure_local: tenure.Coordinator) -> None:
    mails: list[str] = []

    @tenure.job(tenure_local, "audit")
    def audit(run: Run) -> None:
        mails.append("audit")

    @tenure.aio.job(tenure_local, "remind")
    async def remind(run: AsyncRun, address: str) -> None:
        mails.append(f"reminder to {address}")
        await tenure_local.aio.jobs.submit("audit", run.id)

    @tenure.job(tenure_local, "welcome")
    def welcome(run: Run, address: str) -> None:
        asyncio.run(remind.submit(run.id, address, delay=3600))

    for crash in every_crash():
        mails.clear()
        with JobDriver([audit, remind, welcome], crash) as driver:
            welcome.submit(17, "ada")
            driver.advance(3599)
            assert not mails
            driver.advance(2)
            assert list(dict.fromkeys(mails)) == ["reminder to ada", "audit"]
    assert not list(tenure_local.records.list())
    assert welcome.submit(17, "ada")
    assert tenure_local.jobs.names() == ["welcome"]


def test_run_of_a_job_that_is_not_driven_stays_ready(tenure_local: tenure.Coordinator) -> None:
    other = tenure.job(tenure_local, "other")(print)
    with JobDriver(tenure.job(tenure_local, "job")(lambda run: other.submit("b"))) as driver:
        driver.run("a")
        assert states(driver.coordinator, "other") == {"b": "ready"}


def test_started_job_keeps_its_coordinator(tenure_local: tenure.Coordinator) -> None:
    ran = threading.Event()
    with tenure.job(tenure_local, "job")(lambda run: ran.set()) as job, JobDriver(job) as driver:
        job.submit("a")
        assert ran.wait(60)
        assert not states(driver.coordinator)


def test_asyncio_job_in_an_async_test_is_rejected(tenure_local: tenure.Coordinator) -> None:
    async def test() -> None:
        JobDriver(tenure.aio.job(tenure_local, "job")(lambda run: asyncio.sleep(0)))

    with pytest.raises(tenure.UsageError, match="with def instead of async def"):
        asyncio.run(test())


def test_bad_arguments_are_refused(tenure_local: tenure.Coordinator) -> None:
    job: Any = tenure.job(tenure_local, "job")(print)
    bad: list[Any] = [([],), (print,), ([job, job],), (job, job)]
    for arguments in bad:
        with pytest.raises(tenure.UsageError):
            JobDriver(*arguments)
