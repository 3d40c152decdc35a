"""Tests for pausing, resuming and requesting scheduled runs, and for their history."""

from __future__ import annotations

import threading
from datetime import datetime, timezone
from unittest import mock

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.execution.executor import Disposition
from tenure.jobs.model.records import HISTORY_LENGTH
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker import inline
from tenure.jobs.worker.dispatcher import POLL_S
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import Killed, before_write, kill
from tests.jobs.support_schedules import FORMS, KINDS, NEVER, PATIENCE_S, PERIOD, Timeline, outcomes, periodic, serving
from tests.support import eventually

# Pausing.


@KINDS
@pytest.mark.parametrize("catch_up", ["latest", "all", "none"])
def test_scheduled_runs_during_pause_are_skipped(tenure_fake: FakeCoordinator, kind: str, catch_up: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(kind, catch_up=catch_up)) as driver:
        driver.advance(PERIOD)
        tenure_fake.jobs.pause("job")
        driver.advance(3 * PERIOD)
        assert tenure_fake.jobs.state("job").next_run is None
        tenure_fake.jobs.resume("job")
        driver.advance(PERIOD)
    assert (times.ran, times.skipped()) == ([1, 5], [(2, 4, "paused")])


@KINDS
@pytest.mark.parametrize(
    ("catch_up", "pause_s", "ran", "skipped"),
    [
        ("all", 0.01, [1, 2, 3, 4], []),
        ("latest", 0.01, [4], [(1, 3, "missed")]),
        ("all", 2 * PERIOD, [1, 2, 3, 4], [(5, 6, "paused")]),
        ("latest", 2 * PERIOD, [4], [(1, 3, "missed"), (5, 6, "paused")]),
    ],
)
def test_pause_keeps_earlier_missed_runs(
    tenure_fake: FakeCoordinator,
    kind: str,
    catch_up: str,
    pause_s: float,
    ran: list[int],
    skipped: list[object],
    caplog: pytest.LogCaptureFixture,
) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(kind, catch_up=catch_up)) as driver:
        tenure_fake.clock.advance(4 * PERIOD)
        tenure_fake.jobs.pause("job")
        driver.advance(pause_s)
        assert times.ran == []
        tenure_fake.jobs.resume("job")
        driver.advance(0)
    assert (times.ran, times.skipped()) == (ran, skipped)
    assert caplog.text.count("job.skipped name=job") == len(skipped)


def test_resume_without_a_pause_skips_nothing(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(catch_up="all")) as driver:
        tenure_fake.clock.advance(2 * PERIOD)
        tenure_fake.jobs.resume("job")
        driver.advance(0)
    assert times.ran == [1, 2]


@pytest.mark.shows("J20")
@pytest.mark.parametrize("write", ["job/run/", "job/cursor/"])
def test_pause_stops_a_run_that_is_being_created(
    tenure_fake: FakeCoordinator, write: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic()) as driver:
        before_write(monkeypatch, lambda key, _: key.startswith(write), lambda: tenure_fake.jobs.pause("job"))
        driver.advance(2 * PERIOD)
        assert times.ran == []
        tenure_fake.jobs.resume("job")
        driver.advance(PERIOD)
    assert (times.ran, times.skipped()) == ([1, 3], [(2, 2, "paused")])


# Requests made with ``run_now``.


@KINDS
def test_requests_wait_for_a_worker_and_count_as_one(tenure_fake: FakeCoordinator, kind: str) -> None:
    ran: list[datetime] = []
    job = periodic(tenure_fake, kind, ran.append, cron=NEVER)
    with JobDriver(job):
        pass
    for _ in range(2):
        tenure_fake.jobs.run_now("job")
        tenure_fake.clock.advance(1)
    assert tenure_fake.jobs.state("job").requested
    for _ in range(2):
        with JobDriver(job) as driver:
            driver.advance(0)
    assert ([due.tzinfo for due in ran], tenure_fake.jobs.state("job").requested) == ([timezone.utc], False)


@pytest.mark.quick
@KINDS
def test_request_runs_during_a_pause_and_replaces_no_scheduled_time(tenure_fake: FakeCoordinator, kind: str) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(kind)) as driver:
        tenure_fake.jobs.pause("job")
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
        assert len(times.ran) == 1
        tenure_fake.jobs.resume("job")
        # Make this request in exactly the same millisecond as a scheduled time.
        tenure_fake.clock.advance(PERIOD - 2)
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
    assert (times.ran[1:], times.skipped()) == ([1, 1 + 0.001 / PERIOD], [])


@KINDS
@pytest.mark.parametrize("extra_runs", [0, 1, 2])
def test_run_held_back_by_a_pause_goes_before_later_times(
    tenure_fake: FakeCoordinator, kind: str, extra_runs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(kind, catch_up="all")) as driver:
        tenure_fake.clock.advance(3 * PERIOD)
        before_write(monkeypatch, lambda key, _: key.startswith("job/run/"), lambda: tenure_fake.jobs.pause("job"))
        driver.advance(1)
        for _ in range(extra_runs):
            tenure_fake.jobs.run_now("job")
            driver.advance(1)
        assert len(times.ran) == extra_runs
        # The worker checks the schedule before it looks at its queue again.
        monkeypatch.setattr(inline, "attempt_with_resources", mock.AsyncMock(return_value=Disposition("idle")))
        tenure_fake.jobs.resume("job")
        driver.advance(1)
    assert times.ran[extra_runs:] == [1, 2, 3]


@pytest.mark.parametrize("command", ["resume", "run_now"])
def test_pause_holds_back_an_earlier_request(tenure_fake: FakeCoordinator, command: str) -> None:
    ran: list[datetime] = []
    with JobDriver(periodic(tenure_fake, "schedule", ran.append, cron=NEVER)) as driver:
        tenure_fake.jobs.run_now("job")
        tenure_fake.jobs.pause("job")
        driver.advance(3600)
        assert (ran, tenure_fake.jobs.problems()) == ([], [])
        getattr(tenure_fake.jobs, command)("job")
        assert tenure_fake.jobs.problems() == []
        driver.advance(0)
    assert len(ran) == 1


@FORMS
def test_request_during_a_run_starts_another_one_after_it(tenure_local: tenure.Coordinator, form: str) -> None:
    began, proceed, jobs = threading.Semaphore(0), threading.Semaphore(0), tenure_local.jobs

    def work(due: datetime) -> None:
        began.release()
        assert proceed.acquire(timeout=PATIENCE_S)

    with serving(form, tenure_local, work, cron=NEVER):
        jobs.run_now("job")
        assert began.acquire(timeout=PATIENCE_S)
        (running,) = jobs.state("job").runs
        assert (running.outcome, running.ended) == ("running", None)
        jobs.run_now("job")
        assert (jobs.state("job").requested, outcomes(tenure_local)) == (True, ["running"])
        proceed.release(2)
        assert began.acquire(timeout=PATIENCE_S)
    second, first = jobs.state("job").runs
    assert (first.outcome, second.outcome) == ("completed", "completed")
    assert first.ended is not None
    assert first.ended.timestamp() <= second.began.timestamp() + 0.001
    assert second.token > first.token > 0


def test_request_whose_notification_was_lost_is_found_by_a_poll(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost(storage: JobStorage) -> None:
        pass

    ran: list[datetime] = []
    monkeypatch.setattr(JobStorage, "_controls_written", lost)
    with periodic(tenure_fake, "schedule", ran.append, cron=NEVER):
        eventually(lambda: tenure_fake.jobs.state("job").workers, PATIENCE_S)
        tenure_fake.jobs.run_now("job")
        tenure_fake.clock.advance(2 * POLL_S)
        eventually(lambda: ran, PATIENCE_S)


# Run history.


def test_newest_runs_are_listed_with_their_outcomes() -> None:
    def fails_at_odd_times(due: datetime) -> None:
        if times.number(due) % 2:
            raise ValueError("mine")

    with FakeCoordinator(node_id="me") as fake:
        times = Timeline(fake)
        with JobDriver(times.periodic(function=fails_at_odd_times), raise_errors=False) as driver:
            driver.advance(PERIOD * (HISTORY_LENGTH + 4))
        state = fake.jobs.state("job")
    expected = [(number, "failed" if number % 2 else "completed") for number in range(HISTORY_LENGTH + 4, 4, -1)]
    assert [(times.number(run.due), run.outcome) for run in state.runs] == expected
    assert {(run.node_id, run.error) for run in state.runs} == {("me", None), ("me", "ValueError: mine")}
    assert (state.error, times.number(state.next_run)) == ("ValueError: mine", HISTORY_LENGTH + 5)


@pytest.mark.parametrize(
    ("command", "key"),
    [("state", "job/cursor/job"), ("run_now", "job/cursor/job")]
    + [(command, "job/control/job") for command in ("state", "pause", "resume", "run_now")],
)
def test_foreign_record_is_refused_and_not_overwritten(tenure_fake: FakeCoordinator, command: str, key: str) -> None:
    with JobDriver(periodic(tenure_fake, "schedule", print, cron=NEVER)):
        record = tenure_fake.records.put(key, b"mine")
        with pytest.raises(tenure.UsageError, match=f"{key}.* not written by a job"):
            getattr(tenure_fake.jobs, command)("job")
    assert tenure_fake.records.get(key) == record


def test_requested_run_that_a_later_pause_stops_is_no_longer_offered_to_workers(tenure_fake: FakeCoordinator) -> None:
    attempts: list[int] = []

    @tenure.job(tenure_fake, "job", cron="0 0 1 1 *", backoff=(10, 10))
    def job(run: Run) -> None:
        attempts.append(run.attempt)
        if run.attempt == 1:
            raise tenure.NotDone

    with JobDriver(job) as driver:
        for command in (tenure_fake.jobs.pause, tenure_fake.jobs.run_now):
            command("job")
            driver.advance(1)
        tenure_fake.jobs.pause("job")
        driver.advance(30)
        assert attempts == [1]
        assert list(without_loop(JobStorage(tenure_fake).queue_sizes("open/"))) == ["open/waiting/job/"]
        tenure_fake.jobs.resume("job")
        driver.advance(0)
        assert attempts == [1, 2]


def test_interrupted_run_of_a_schedule_cannot_be_retried(tenure_fake: FakeCoordinator) -> None:
    def pause_and_die(due: object) -> None:
        tenure_fake.jobs.pause("job")
        kill()

    with JobDriver(tenure.scheduled(tenure_fake, "job", every=60)(pause_and_die)) as driver:
        with pytest.raises(Killed):
            driver.advance(60)
        # The next worker requeues the run, and the pause keeps it from recording the failure.
        driver.advance(1)
    (run,) = tenure_fake.jobs.runs("job")
    with pytest.raises(tenure.UsageError, match="never retried"):
        tenure_fake.jobs.retry("job", run.id)
