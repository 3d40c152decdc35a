"""Tests for the information about jobs that observers, metrics and log records receive."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

import tenure
from tenure.observe import (
    JobCall,
    JobCallResult,
    JobFailure,
    JobLogFilter,
    JobObserver,
    MemoryMetrics,
    PrometheusMetrics,
    add_job_observer,
)
from tenure.observe.metrics import JOB_NAMES_MAX, OTHER, STEP_NAMES_MAX
from tenure.runtime.errors import UsageError
from tenure.runtime.io_thread import on_io_thread
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, stepping, stored
from tests.observe.support_observers import Form, observing, run_example
from tests.observe.support_observers import form as form
from tests.support import eventually


class Recorder(JobObserver):
    def __init__(self) -> None:
        self.ended: list[tuple[str, str | None, str]] = []
        self.failures: list[JobFailure] = []

    def on_call_ended(self, result: JobCallResult) -> None:
        self.ended.append((result.call.kind, result.call.step, result.outcome))

    def on_job_failure(self, failure: JobFailure) -> None:
        self.failures.append(failure)


def test_prometheus_counts_each_attempt_and_step(tenure_local: tenure.Coordinator, form: Form) -> None:
    async def job(run: Any) -> None:
        async def charge(key: str) -> float:
            return 1 / int(run.id)

        await form.step(run, "charge", charge, key_ttl=DAY)

    registry = CollectorRegistry()
    with observing(PrometheusMetrics(registry)):
        for id in "012":
            form.run(tenure_local, job, id, backoff=(DAY, DAY))

    def value(metric: str, **labels: str) -> float | None:
        return registry.get_sample_value(f"tenure_job_{metric}", {"job_name": "job", **labels})

    assert [value("attempts_total", result=each) for each in ("done", "failed")] == [2, 1]
    assert [value("steps_total", step="charge", result=each) for each in ("done", "failed")] == [2, 1]
    assert (value("attempt_seconds_count"), value("step_seconds_count", step="charge")) == (3, 3)
    assert value("errors_total", state="waiting") == 1


def test_observers_of_a_timeout_are_not_called_on_the_io_thread(tenure_fake: FakeCoordinator, form: Form) -> None:
    seen: list[tuple[str, bool]] = []

    class Threads(JobObserver):
        def on_call_ended(self, result: JobCallResult) -> None:
            seen.append((result.outcome, on_io_thread()))

    async def job(run: Any) -> None:
        await form.hang(tenure_fake, 5)

    with observing(Threads()):
        form.run(tenure_fake, job, timeout=5)
        eventually(lambda: seen)
    assert seen == [("timeout", False)]


def test_schedule_is_observed(tenure_fake: FakeCoordinator) -> None:
    metrics = MemoryMetrics()
    with observing(metrics), JobDriver(tenure.scheduled(tenure_fake, "report", every=60)(str)) as driver:
        driver.advance(120)
    assert metrics.counted("job_attempts", job_name="report", result="done") == 2


def test_dynamic_names_create_bounded_number_of_series() -> None:
    metrics = MemoryMetrics()
    for number in range(STEP_NAMES_MAX + 3):
        metrics.on_call_ended(JobCallResult(JobCall("step", "job", "a", 1, f"step-{number}"), "done", 0.0))
    for number in range(JOB_NAMES_MAX + 3):
        metrics.on_call_ended(JobCallResult(JobCall("attempt", f"job-{number}", "a", 1), "done", 0.0))
    assert (metrics.counted("job_steps", step=OTHER), metrics.counted("job_attempts", job_name=OTHER)) == (3, 4)


def test_crash_and_doubt_are_not_failures_and_done_step_is_reported_once(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "job", **QUICK)(lambda run: (run.step("first", str), run.step("second", kill)))
    with observing(seen := Recorder()):
        crash(job)
        assert job.run("a").state == "in_doubt"
    assert seen.failures == []
    assert seen.ended == [
        ("step", "first", "done"),
        ("step", "second", "interrupted"),
        ("attempt", None, "interrupted"),
        ("step", "second", "in_doubt"),
        ("attempt", None, "in_doubt"),
    ]


def test_observers_and_on_error_get_the_same_failures(tenure_local: tenure.Coordinator, form: Form) -> None:
    async def job(run: Any) -> None:
        raise tenure.NotDone(retry_after=60) if run.id == "2" else tenure.NonRetryableError()

    errors: list[BaseException] = []
    with observing(seen := Recorder()):
        for id in "12":
            form.run(tenure_local, job, id, on_error=lambda run, error: errors.append(error))
    assert [each.error for each in seen.failures] == errors
    assert [(each.call.run_id, each.state) for each in seen.failures] == [("1", "failed"), ("2", "waiting")]


def test_observer_is_notified_of_failure_that_cannot_be_saved(tenure_local: tenure.Coordinator) -> None:
    def function(run: Any) -> None:
        tenure_local.jobs.cancel("job", "a")
        raise OSError

    with observing(seen := Recorder()):
        assert tenure.job(tenure_local, "job")(function).run("a").state == "cancelled"
    assert [type(each.error) for each in seen.failures] == [OSError]


def test_immutable_exception_arrives_unchanged(tenure_local: tenure.Coordinator, form: Form) -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        code: int

    async def charge(key: str) -> None:
        raise Declined(402)

    async def job(run: Any) -> None:
        await form.step(run, "charge", charge, retry_on=(Declined,))

    with observing(seen := Recorder()):
        assert [form.run(tenure_local, job).state for _ in range(2)] == ["waiting", "waiting"]
    assert [each.error for each in seen.failures] == [Declined(402)] * 2


class Broken(JobObserver):
    def fail(self, *args: Any, **keywords: Any) -> Any:
        raise SystemExit

    traceparent = around_call = on_call_ended = on_job_failure = fail


class Meddling(JobObserver):
    def traceparent(self) -> str:
        return "x" * 100_000

    @contextlib.contextmanager
    def around_call(self, call: JobCall) -> Iterator[None]:
        with contextlib.suppress(BaseException):
            yield
        raise ValueError


def test_broken_observer_affects_neither_the_run_nor_other_observers(
    tenure_local: tenure.Coordinator, form: Form, caplog: pytest.LogCaptureFixture
) -> None:
    async def job(run: Any) -> None:
        async def charge(key: str) -> float:
            return float(1 / (run.attempt - 1))

        await form.step(run, "charge", charge, key_ttl=DAY)

    with observing(Broken(), Meddling(), seen := Recorder()):
        assert form.run(tenure_local, job).error == "ZeroDivisionError: division by zero"
        assert stored(tenure_local).origin.traceparent is None
        assert form.run(tenure_local, job).state == "done"
    assert [outcome for _, _, outcome in seen.ended] == ["failed", "failed", "done", "done"]
    assert caplog.text.count("job.observer_failed") == 5


def test_invalid_observer_is_rejected() -> None:
    class Awaiting(JobObserver):
        async def on_job_failure(self, failure: JobFailure) -> None:  # type: ignore[override]  # the mistake under test
            pass

    wrong: Any
    for wrong in (MemoryMetrics, Awaiting()):
        with pytest.raises(UsageError):
            add_job_observer(wrong)


def test_log_filter_adds_run_to_application_records(
    tenure_local: tenure.Coordinator, form: Form, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = logging.getLogger("shop")

    async def mail(key: str) -> None:
        log.warning("inside")

    async def job(run: Any) -> None:
        await form.step(run, "mail", mail)
        log.warning("after")

    monkeypatch.setattr(caplog.handler, "filters", [JobLogFilter()])
    form.run(tenure_local, job)
    log.warning("outside")
    line = logging.Formatter("{message} {tenure_job} {tenure_run_id} {tenure_attempt} {tenure_step}", style="{")
    assert sorted(line.format(each) for each in caplog.records if each.name == "shop") == [
        "after job a 1 -",
        "inside job a 1 mail",
        "outside - - - -",
    ]


def test_tenure_log_records_identify_run_without_filter(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "tenure.jobs")
    stepping(tenure_local, lambda key: 1 / 0, key_ttl=DAY).run("a")
    stepping(tenure_local, lambda key: object(), key_ttl=DAY).run("a")
    records = [vars(each) for each in caplog.records if each.name.startswith("tenure.jobs")]
    assert [
        (each["msg"].split()[0], each["tenure_job"], each["tenure_run_id"], each["tenure_attempt"]) for each in records
    ] == [
        ("job.failing", "job", "a", 1),
        ("job.result_not_stored", "job", "a", 2),
        ("job.return_value_not_stored", "job", "a", 2),
        ("job.done", "job", "a", 2),
    ]


@pytest.mark.parametrize(
    ("name", "printed"),
    [
        ("job-metrics", '{job_name="welcome",result="done",step="mail"} 1.0'),
        ("job-logging", "WARNING welcome user-17 the address looks odd"),
    ],
)
def test_example_runs(name: str, printed: str) -> None:
    assert printed in run_example("docs/monitoring.md", name)
