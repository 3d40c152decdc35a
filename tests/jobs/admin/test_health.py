"""Tests that each kind of problem appears in ``coordinator.jobs.problems()``, keeps its id, and clears again."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.index import Position
from tenure.core.problems import NO_WORKER_S
from tenure.jobs import Run
from tenure.jobs.admin import health
from tenure.jobs.admin.status import read_status
from tenure.jobs.model.logs import FAILURE_PERIOD_S
from tenure.jobs.model.records import LATE_AFTER_S, Duplicate, Intent
from tenure.jobs.storage import JobStorage, queues
from tenure.runtime.steps import without_loop
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, crash, kill, states, stepping
from tests.jobs.support_schedules import KINDS, NEVER, PATIENCE_S, PERIOD, Timeline, periodic, problem_ids
from tests.support import eventually

pytestmark = pytest.mark.shows("L19")

LATE_S = 30
"""A short ``late_after``, because advancing the fake clock is slow while a schedule runs."""


def ids_after(coordinator: tenure.Coordinator, seconds: float) -> list[str]:
    """Return the ids of the problems that would be reported if nothing changed for ``seconds``."""
    storage = JobStorage(coordinator)
    return [each.id for each in health.problems(without_loop(read_status(storage)), storage.now() + seconds)]


def stable_problem(fake: FakeCoordinator, advance: Callable[[float], object], id: str) -> str:
    """Assert that this is the only problem and that its id and start time are stable, and return its message."""
    # Stored times are rounded to milliseconds, so they can be slightly in the future.
    advance(0.001)
    (before,) = fake.jobs.problems()
    advance(7)
    (after,) = fake.jobs.problems()
    assert (before.id, after.id, f"{after.subject}:{after.kind}", after.since) == (id, id, id, before.since)
    return after.message


@contextlib.contextmanager
def hanging(make: Callable[[Callable[[Any], None]], Any]) -> Iterator[tuple[Any, list[Any]]]:
    """Start a job whose function hangs until the block ends. Yield the job and the list of started calls."""
    began, proceed = list[Any](), threading.Event()

    def hang(argument: Any) -> None:
        began.append(argument)
        proceed.wait()

    with make(hang) as job:
        try:
            yield job, began
        finally:
            proceed.set()


@KINDS
def test_healthy_or_paused_job_has_no_problems(tenure_fake: FakeCoordinator, kind: str) -> None:
    assert problem_ids(tenure_fake) == []
    with JobDriver(Timeline(tenure_fake).periodic(kind)) as driver:
        for command in (tenure_fake.jobs.run_now, tenure_fake.jobs.pause, tenure_fake.jobs.resume):
            command("job")
            assert problem_ids(tenure_fake) == []
            driver.advance(5 * PERIOD)
            assert problem_ids(tenure_fake) == []


@pytest.mark.quick
@pytest.mark.parametrize("command", ["retry", "cancel"])
def test_failed_run_is_a_problem_even_if_later_runs_succeed(tenure_fake: FakeCoordinator, command: str) -> None:
    bad = {"a", "b"}
    with JobDriver(
        tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: 1 / (run.id not in bad)), raise_errors=False
    ) as driver:
        driver.run("a")

        def more_runs(seconds: float) -> None:
            driver.advance(seconds)
            driver.run("b")
            driver.run("c")

        message = stable_problem(tenure_fake, more_runs, "job:failed")
        assert message == "2 runs have failed, such as a: ZeroDivisionError: division by zero"
        for id in "ab":
            assert problem_ids(tenure_fake) == ["job:failed"]
            bad.remove(id)
            getattr(tenure_fake.jobs, command)("job", id)
            driver.advance(0)
        assert problem_ids(tenure_fake) == []


@pytest.mark.quick
def test_run_in_doubt_is_a_problem_until_it_is_resolved(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(stepping(tenure_fake, str), Crash("after")) as driver:
        driver.run("a")
        assert "'charge' may or may not have happened" in stable_problem(tenure_fake, driver.advance, "job:in_doubt")
        tenure_fake.jobs.resolve("job", "a", done=True, result=None)
        driver.advance(0)
        assert problem_ids(tenure_fake) == []


def test_run_that_keeps_failing_is_a_problem_until_it_succeeds(tenure_fake: FakeCoordinator) -> None:
    divisor = [0]
    with JobDriver(
        tenure.job(tenure_fake, "job", backoff=(20, 20), late_after=60)(lambda run: 1 / divisor[0]), raise_errors=False
    ) as driver:
        driver.run("a")
        driver.advance(59)
        assert problem_ids(tenure_fake) == []
        driver.advance(2)
        assert "Run a keeps failing: ZeroDivisionError" in stable_problem(tenure_fake, driver.advance, "job:retrying")
        divisor[0] = 1
        driver.advance(20)
        assert problem_ids(tenure_fake) == []


def test_run_that_keeps_killing_its_worker_is_a_problem(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", late_after=LATE_S)
    for _ in range(2):
        crash(job(kill))
    with JobDriver(job(lambda run: None)) as driver:
        driver.advance(LATE_S + 1)
        assert "2 workers were lost" in stable_problem(tenure_fake, driver.advance, "job:retrying")
        driver.advance(128)
        assert (problem_ids(tenure_fake), states(tenure_fake)) == ([], {})


def test_possible_duplicate_is_a_problem_until_it_is_dismissed(tenure_fake: FakeCoordinator) -> None:
    storage = JobStorage(tenure_fake)
    with JobDriver(stepping(tenure_fake, str)) as driver:
        call = Duplicate("job", "a", "charge", "key", Intent(1, "frozen", storage.now()), storage.now())
        without_loop(storage.add_duplicate(call))
        assert "may have happened twice" in stable_problem(tenure_fake, driver.advance, "job:duplicate")
        assert tenure_fake.jobs.dismiss_duplicates("job") == 1
        assert problem_ids(tenure_fake) == []


@pytest.mark.parametrize("key", ["job/about/job", "job/control/job", "job/history/job"])
@pytest.mark.parametrize("value", [b"mine", b'{"format":1}', b'{"format":99}'])
def test_unreadable_record_is_reported_alongside_other_problems(
    tenure_fake: FakeCoordinator, key: str, value: bytes
) -> None:
    tenure.job(tenure_fake, "other")(print).submit("a")
    tenure_fake.clock.advance(NO_WORKER_S + 1)
    tenure_fake.records.put(key, value)
    assert problem_ids(tenure_fake) == ["job:unreadable", "other:no_worker"]
    tenure_fake.records.delete(key)
    assert problem_ids(tenure_fake) == ["other:no_worker"]


def test_unreadable_run_is_reported(tenure_fake: FakeCoordinator) -> None:
    position = Position(queues.of_state("ready", "job"), 1)
    without_loop(JobStorage(tenure_fake)._write(Write(b"job/run/job/a", b'{"format":99}', None, 0, position=position)))
    assert problem_ids(tenure_fake) == ["job:unreadable"]


# Work that is not being executed.


@KINDS
@pytest.mark.parametrize(
    "times", [{"every": 1}, {"every": 300 * DAY}, {"cron": NEVER, "timezone": "Asia/Seoul"}], ids=str
)
def test_schedule_without_worker_is_reported_before_it_is_due(
    tenure_fake: FakeCoordinator, kind: str, times: dict[str, Any]
) -> None:
    job = periodic(tenure_fake, kind, str, **times)
    with JobDriver(job):
        assert problem_ids(tenure_fake) == []
    tenure_fake.clock.advance(0)
    tenure_fake.clock.advance(NO_WORKER_S - 1)
    assert problem_ids(tenure_fake) == []
    tenure_fake.clock.advance(2)
    assert "No worker has this job" in stable_problem(tenure_fake, tenure_fake.clock.advance, "job:no_worker")
    with JobDriver(job) as driver:
        driver.advance(0)
        assert problem_ids(tenure_fake) == []


def test_job_without_a_worker_is_a_problem_only_while_it_has_runs(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    job.run("a")
    tenure_fake.clock.advance(DAY)
    assert problem_ids(tenure_fake) == []
    job.submit("b")
    assert ids_after(tenure_fake, NO_WORKER_S - 1) == []
    tenure_fake.clock.advance(NO_WORKER_S + 1)
    assert (
        stable_problem(tenure_fake, tenure_fake.clock.advance, "job:no_worker")
        == "Run b is waiting. No worker has this job."
    )
    tenure_fake.jobs.pause("job")
    assert ids_after(tenure_fake, DAY) == []
    tenure_fake.jobs.resume("job")
    assert ids_after(tenure_fake, LATE_AFTER_S + 1) == ["job:no_worker", "job:overdue"]
    job.run("b")
    assert ids_after(tenure_fake, DAY) == []


def test_delayed_runs_without_a_worker_are_a_problem_before_they_are_due(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    job.submit_many([(number,) for number in range(600)], delay=DAY)
    tenure_fake.clock.advance(NO_WORKER_S + 1)
    assert stable_problem(tenure_fake, tenure_fake.clock.advance, "job:no_worker").startswith("600 runs are waiting")
    with JobDriver(job):
        assert problem_ids(tenure_fake) == []


def test_departure_of_a_worker_is_recorded(coordinator: tenure.Coordinator) -> None:
    storage = JobStorage(coordinator)
    with stepping(coordinator, str) as job:
        job.submit("a", delay=DAY)
        eventually(lambda: coordinator.jobs.state("job").workers, PATIENCE_S)
    eventually(lambda: not coordinator.jobs.state("job").workers, PATIENCE_S)
    assert without_loop(read_status(storage))[0].worker_left == pytest.approx(storage.now(), abs=120)


@pytest.mark.parametrize("cause", ["newer run", "pause below"])
def test_workers_with_too_low_a_version_are_ignored(tenure_fake: FakeCoordinator, cause: str) -> None:
    with JobDriver(stepping(tenure_fake, str, version=1)) as driver:
        if cause == "pause below":
            tenure_fake.jobs.pause("job", below=2)
        stepping(tenure_fake, str, version=2 if cause == "newer run" else 1).submit("a")
        driver.advance(NO_WORKER_S + 1)
        assert "has version 1, but version 2 is required" in stable_problem(
            tenure_fake, driver.advance, "job:no_worker"
        )
        with JobDriver(stepping(tenure_fake, str, version=2)) as newer:
            newer.advance(0)
            assert (problem_ids(tenure_fake), states(tenure_fake)) == ([], {})


@pytest.mark.parametrize("work", ["submitted run", "scheduled time", "request"])
def test_work_that_a_live_worker_does_not_start_is_overdue(tenure_fake: FakeCoordinator, work: str) -> None:
    times = Timeline(tenure_fake)
    timing = {"submitted run": {}, "scheduled time": {"every": PERIOD}, "request": {"cron": NEVER}}[work]
    job = tenure.job(tenure_fake, "job", late_after=LATE_S, **timing)(str)  # type: ignore[arg-type]  # the options differ in type
    with JobDriver(job) as driver:
        # While only the clock is advanced, the driver keeps its lease but executes nothing.
        tenure_fake.clock.advance(times.every - 1)
        if work == "submitted run":
            job.submit("a")
        elif work == "request":
            tenure_fake.jobs.run_now("job")
        tenure_fake.clock.advance(LATE_S - 1)
        assert problem_ids(tenure_fake) == []
        tenure_fake.clock.advance(2)
        assert "start" in stable_problem(tenure_fake, tenure_fake.clock.advance, "job:overdue")
        driver.advance(0)
        assert problem_ids(tenure_fake) == []


@pytest.mark.parametrize("catch_up", ["latest", "all", "none"])
def test_schedule_whose_lease_is_held_elsewhere_is_a_problem(tenure_fake: FakeCoordinator, catch_up: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(catch_up=catch_up, late_after=LATE_S)) as driver:
        held = tenure_fake.acquire("job", lease_time=3600)
        assert held is not None
        driver.advance(PERIOD)
        assert problem_ids(tenure_fake) == []
        driver.advance(3 * PERIOD)
        assert (times.ran, problem_ids(tenure_fake)) == ([], ["job:overdue"])
        held.release()
        driver.advance(PERIOD)
        assert (times.ran[-1], problem_ids(tenure_fake)) == (5, [])


@pytest.mark.parametrize("count", [1, 20])
def test_hung_runs_are_reported_as_too_long(tenure_local: tenure.Coordinator, count: int) -> None:
    with hanging(tenure.job(tenure_local, "job", concurrency=count)) as (job, began):
        for number in range(count):
            job.submit(str(number))
        eventually(lambda: len(began) == count, PATIENCE_S)
        assert problem_ids(tenure_local) == []
        eventually(lambda: ids_after(tenure_local, LATE_AFTER_S + 1) == ["job:too_long"], PATIENCE_S)
    assert ids_after(tenure_local, DAY) == []


def test_runs_behind_full_slots_are_healthy_until_they_are_late(tenure_local: tenure.Coordinator) -> None:
    with hanging(tenure.job(tenure_local, "job", concurrency=4, timeout=DAY)) as (job, began):
        job.submit_many([(number,) for number in range(5)])
        eventually(lambda: len(began) == 4 and tenure_local.jobs.state("job").workers, PATIENCE_S)
        assert ids_after(tenure_local, LATE_AFTER_S / 2) == []
        assert ids_after(tenure_local, LATE_AFTER_S + 1) == ["job:overdue"]


def test_long_run_with_progress_is_healthy(tenure_fake: FakeCoordinator) -> None:
    seen: list[str] = []

    @tenure.job(tenure_fake, "job", late_after=LATE_S, lease_time=3600)
    def job(run: Run) -> None:
        for number in range(4):
            run.step(f"work-{number}", lambda key: tenure_fake.clock.advance(LATE_S / 2))
            seen.extend(problem_ids(tenure_fake))

    with JobDriver(job) as driver:
        assert driver.run("a").state == "done"
    assert seen == []


@pytest.mark.parametrize("value", [0, -1, None, "10m"])
def test_late_after_must_be_a_positive_duration(tenure_fake: FakeCoordinator, value: Any) -> None:
    with pytest.raises(tenure.UsageError, match="late_after"):
        tenure.scheduled(tenure_fake, "job", every=1, late_after=value)


# Failures reach people promptly.


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


@pytest.mark.shows("O24")
def test_failed_schedule_reports_its_attempt(tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture) -> None:
    schedule = tenure.scheduled(tenure_fake, "report", every=60)(lambda due: 1 / 0)
    with JobDriver(schedule, raise_errors=False) as driver:
        driver.advance(61)
        failed = errors(caplog)[0]
        assert " attempts=1 " in failed
        id = failed.partition(" id=")[2].split()[0]
        assert driver.coordinator.jobs.run("report", id).attempts == 1


@pytest.mark.shows("L24")
def test_first_failure_is_logged_as_an_error_and_an_outage_causes_no_flood(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    job = tenure.job(tenure_fake, "job", backoff=(100, 100))(lambda run: {"bug": 1}[run.id] / 0)
    with JobDriver(job, raise_errors=False) as driver:
        driver.run("a")
        assert errors(caplog) == ["job.failing name=job id=a attempts=1 error=KeyError: 'a'"]
        assert caplog.records[-1].exc_info
        job.submit_many([(number,) for number in range(10)])
        driver.advance(FAILURE_PERIOD_S - 1)
        assert len(errors(caplog)) == 1
        driver.run("bug")
        assert "ZeroDivisionError" in errors(caplog)[1]
        driver.advance(101)
        assert [each.split()[0] for each in errors(caplog)] == ["job.failing"] * 3


@pytest.mark.shows("L24")
@pytest.mark.parametrize("cause", ["TimeoutError: no answer", "its worker died"])
def test_doubt_names_its_cause(tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture, cause: str) -> None:
    def send(key: str) -> None:
        raise TimeoutError("no answer")

    @tenure.job(tenure_fake, "job")
    def job(run: Run) -> None:
        if run.attempt in (1, 3):
            raise ConnectionRefusedError
        run.step("send", send)

    with JobDriver(job, Crash("before") if "died" in cause else None, raise_errors=False) as driver:
        driver.run("a")
        driver.advance(60)
    (problem,) = tenure_fake.jobs.problems()
    for text in (problem.message, tenure_fake.jobs.run("job", "a").error, errors(caplog)[-1]):
        assert f"'send' may or may not have happened. Cause: {cause}" in str(text)
