"""Tests for ``retry_on``, ``NonRetryableError``, ``retry_after``, ``on_error`` and the retention of failures."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.jobs.storage import JobStorage
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, stepping


def raising(error: Exception) -> Any:
    def do(*_: object) -> None:
        raise error

    return do


@pytest.mark.parametrize(("error", "state"), [(ConnectionRefusedError(), "done"), (TimeoutError(), "in_doubt")])
def test_only_exceptions_in_retry_on_prove_that_nothing_happened(
    tenure_local: tenure.Coordinator, error: Exception, state: str
) -> None:
    stepping(tenure_local, raising(error), retry_on=(ConnectionRefusedError,)).run("a")
    assert stepping(tenure_local, str).run("a").state == state


@pytest.mark.parametrize(
    ("error", "max_attempts", "has_traceback"),
    [
        (tenure.NotDone("429"), 5, False),
        (tenure.NotDone("429", retry_after=60), 5, False),
        (ConnectionRefusedError(), 5, False),
        (tenure.NotDone("429"), 1, True),
        (ValueError(), 5, True),
    ],
)
def test_rejected_call_is_logged_without_traceback_if_retried(
    tenure_local: tenure.Coordinator,
    caplog: pytest.LogCaptureFixture,
    error: Exception,
    max_attempts: int,
    has_traceback: bool,
) -> None:
    tenure.job(tenure_local, "job", max_attempts=max_attempts)(
        lambda run: run.step("call", raising(error), key_ttl=DAY, retry_on=(ConnectionRefusedError,))
    ).run("a")
    logged = [
        each for each in caplog.records if each.getMessage().startswith(("job.failing", "job.waiting", "job.failed"))
    ]
    assert {bool(each.exc_info) for each in logged} == {has_traceback}


def test_bad_retry_on_fails_the_run_before_the_call(tenure_local: tenure.Coordinator) -> None:
    assert "retry_on must be" in str(stepping(tenure_local, pytest.fail, retry_on=["OSError"]).run("a").error)


def test_non_retryable_error_fails_the_run_immediately(tenure_local: tenure.Coordinator) -> None:
    declined = raising(tenure.NonRetryableError("declined"))
    state = stepping(tenure_local, declined, key_ttl=DAY).run("a")
    assert (state.state, state.error, "in do" in str(state.traceback)) == (
        "failed",
        "NonRetryableError: declined",
        True,
    )


def test_run_is_not_retried_before_retry_after(tenure_fake: FakeCoordinator) -> None:
    state = stepping(tenure_fake, raising(tenure.NotDone(retry_after=timedelta(minutes=5)))).run("a")
    assert state.due is not None
    assert state.due.timestamp() == pytest.approx(JobStorage(tenure_fake).now() + 300, abs=0.01)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (2, 2),
        ("2.5", 2.5),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 0),
        (-1, 0),
        (1e99, 7 * DAY),
        ("soon", None),
        (None, None),
    ],
)
def test_retry_after_accepts_http_header_values(given: Any, seconds: float | None) -> None:
    assert tenure.NotDone(retry_after=given).retry_after == seconds


def test_on_error_is_called_after_each_failed_attempt_even_if_it_raises(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    seen, error = list[object](), OSError("no route")

    def on_error(run: Run, exception: BaseException) -> None:
        seen.append((run.id, run.attempt, exception, tenure_local.jobs.run("job", run.id).state))
        raise ValueError("a bug in the handler")

    job = tenure.job(tenure_local, "job", on_error=on_error, max_attempts=2, **QUICK)(raising(error))
    assert [job.run("a").state for _ in range(3)] == ["waiting", "failed", "failed"]
    assert seen == [("a", 1, error, "waiting"), ("a", 2, error, "failed")]
    assert caplog.text.count("job.on_error_failed") == 2


def test_on_error_of_an_asyncio_job_is_awaited(tenure_local: tenure.Coordinator) -> None:
    seen: list[object] = []

    async def on_error(run: AsyncRun, exception: BaseException) -> None:
        seen.append((run.args, type(exception)))

    @tenure.aio.job(tenure_local, "job", on_error=on_error)
    async def job(run: AsyncRun, number: int) -> float:
        return 1 / number

    assert (asyncio.run(job.run("a", 0)).state, seen) == ("waiting", [((0,), ZeroDivisionError)])


def test_on_error_is_called_when_run_fails_after_worker_death(tenure_local: tenure.Coordinator) -> None:
    seen: list[str] = []
    job = tenure.job(tenure_local, "job", **QUICK, on_error=lambda run, error: seen.append(str(error)))(kill)
    for _ in range(5):
        crash(job)
    assert (job.run("a").state, ["worker died" in each and "GIL" in each for each in seen]) == ("failed", [True])


def test_finished_run_keeps_the_traceback_of_its_last_failure(tenure_local: tenure.Coordinator) -> None:
    stepping(tenure_local, raising(tenure.NotDone())).run("a")
    state = stepping(tenure_local, str).run("a")
    assert (state.state, "in do" in str(state.traceback)) == ("done", True)


def test_failure_of_a_schedule_is_kept_for_the_retention(tenure_fake: FakeCoordinator) -> None:
    times: list[datetime] = []

    @tenure.scheduled(tenure_fake, "job", every=4 * 3600)
    def report(due: datetime) -> None:
        times.append(due)
        if len(times) == 1:
            raise OSError("no route")

    with JobDriver(report, raise_errors=False) as driver:
        driver.advance(6 * DAY)
        id = times[0].strftime("%Y-%m-%dT%H:%M:%SZ")
        assert [(each.id, "in report" in str(each.traceback)) for each in tenure_fake.jobs.failures("job")] == [
            (id, True)
        ]
        driver.advance(2 * DAY)
    assert tenure_fake.jobs.failures("job") == []


def test_long_traceback_keeps_the_job_function_and_the_origin(tenure_local: tenure.Coordinator) -> None:
    def origin() -> None:
        raise ValueError

    def library(depth: int) -> None:
        library(depth - 1) if depth else origin()

    @tenure.job(tenure_local, "job")
    def own_code(run: Run) -> None:
        library(99)

    traceback = str(own_code.run("a").traceback)
    lines = traceback.splitlines()
    assert (lines[0].split()[-1], lines[-1].split()[-1]) == ("own_code", "origin")
    assert f"  ... {102 - (len(lines) - 1)} frames omitted ..." in lines
    assert len(traceback) <= 3000


def test_step_traceback_starts_in_job_function(tenure_local: tenure.Coordinator) -> None:
    async def send(key: str) -> None:
        raise OSError

    def blocking(run: Run) -> None:
        run.step("send", raising(OSError()))

    async def awaited(run: AsyncRun) -> None:
        await run.step("send", send)

    found = [
        tenure.job(tenure_local, "job")(blocking).run("a"),
        asyncio.run(tenure.aio.job(tenure_local, "job")(awaited).run("b")),
    ]
    names = [[line.split()[-1] for line in str(each.traceback).splitlines()] for each in found]
    assert names == [["blocking", "do"], ["awaited", "send"]]


@pytest.mark.shows("M20")
def test_cancel_ends_a_run_with_its_reason_and_without_an_alarm(tenure_fake: FakeCoordinator) -> None:
    errors: list[object] = []
    declare = tenure.job(tenure_fake, "job", on_error=lambda *args: errors.append(args))
    run = declare(lambda run: run.step("charge", raising(tenure.Cancel("card declined")))).run("a")
    assert (run.state, run.error, errors, tenure_fake.jobs.problems()) == ("cancelled", "card declined", [], [])
    with pytest.raises(tenure.UsageError, match="final"):
        tenure_fake.jobs.retry("job", "a")


def test_cancel_before_a_step_does_not_hide_its_unknown_call(tenure_fake: FakeCoordinator) -> None:
    stepping(tenure_fake, raising(TimeoutError()), key_ttl=DAY).run("a")
    job = tenure.job(tenure_fake, "job")(raising(tenure.Cancel("the order was withdrawn")))
    assert job.run("a").state == "in_doubt"
    tenure_fake.jobs.resolve("job", "a", done=True, result=None)
    assert job.run("a").state == "cancelled"
