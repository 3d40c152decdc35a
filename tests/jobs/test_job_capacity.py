"""Tests that a Raft group, whose capacity is limited, archives finished runs and rejects new ones before it is full."""

from __future__ import annotations

import contextlib
import itertools
import threading
from typing import Any

import pytest

import tenure
from tenure.cluster._table import TABLE_LIMITS
from tenure.cluster.client import rows
from tenure.core.limits import FULL_THRESHOLD, RECORD_VALUE_MAX_BYTES
from tenure.jobs import Job, capacity, sweep
from tenure.jobs.storage import JobStorage, keys
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import (
    DAY,
    Killed,
    before_write,
    crash,
    kill,
    open_keys,
    pages,
    states,
    stored_keys,
    sweep_now,
)
from tests.support import eventually

pytestmark = pytest.mark.quick

RECORDS_MAX_BYTES = 64 << 20


@pytest.fixture(autouse=True)
def small_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the group's capacity, so that it is filled quickly."""
    monkeypatch.setitem(TABLE_LIMITS, "records_bytes_max", RECORDS_MAX_BYTES)
    monkeypatch.setattr(rows, "RECORDS_MAX_BYTES", RECORDS_MAX_BYTES)


@pytest.fixture
def ran() -> list[str]:
    return []


@pytest.fixture
def job(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, ran: list[str]) -> Job:
    """Provide a job that keeps the full record of only one finished run, and whose archive has a single bucket."""
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    monkeypatch.setattr(keys, "ARCHIVE_BUCKETS", 1)
    return tenure.job(tenure_fake, "job", retention=DAY)(lambda run: ran.append(run.id))


def finish(fake: FakeCoordinator, job: Job, ids: str) -> None:
    for id in ids:
        job.run(id)
        fake.clock.advance(10)


def details(coordinator: tenure.Coordinator) -> list[str]:
    return [key.removeprefix("job/run/job/") for key in stored_keys(coordinator, "job/run/")]


def test_archived_id_does_not_run_again(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
    job.submit("x")
    tenure_fake.jobs.cancel("job", "x")
    finish(tenure_fake, job, "abc")
    sweep_now(job)
    assert details(tenure_fake) == ["c"]
    for id, state in (("a", "done"), ("b", "done"), ("x", "cancelled")):
        with JobDriver(job) as fresh:
            assert fresh.run(id).state == state
        assert (job.submit(id), job.run(id).state) == (False, state)
    assert (ran, details(tenure_fake), open_keys(tenure_fake)) == (["a", "b", "c"], ["c"], [])


def test_archived_id_expires_after_the_retention(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
    finish(tenure_fake, job, "abc")
    sweep_now(job)
    tenure_fake.clock.advance(DAY - 25)
    sweep_now(job)
    assert [job.submit(id) for id in "abc"] == [True, False, False]
    tenure_fake.clock.advance(25)
    sweep_now(job)
    assert stored_keys(tenure_fake, "job/archive/") == []


def test_id_that_is_archived_during_its_submission_does_not_run_again(
    tenure_fake: FakeCoordinator, job: Job, ran: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(tenure_fake, job, "ab")
    before_write(monkeypatch, lambda key, value: key == "job/run/job/a" and bool(value), lambda: sweep_now(job))
    assert not job.submit("a")
    JobDriver(job).advance(0)
    assert ran == ["a", "b"]


def test_worker_does_not_run_an_archived_id_before_its_submitter_has_withdrawn_it(
    tenure_fake: FakeCoordinator, job: Job, ran: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(tenure_fake, job, "ab")
    sweep_now(job)
    driver = JobDriver(job)
    before_write(monkeypatch, lambda key, value: key == "job/run/job/a" and not value, lambda: driver.advance(0))
    assert not job.submit("a")
    assert ran == ["a", "b"]


def test_archived_id_does_not_run_again_after_its_submitter_has_crashed(
    tenure_fake: FakeCoordinator, job: Job, ran: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(tenure_fake, job, "ab")
    sweep_now(job)
    before_write(monkeypatch, lambda key, value: key == "job/run/job/a" and not value, kill)
    crash(job)
    assert job.run("a").state == "done"
    JobDriver(job).advance(0)
    assert (ran, states(tenure_fake), open_keys(tenure_fake)) == (["a", "b"], {}, [])


def test_started_worker_does_not_run_an_archived_id_that_an_operator_retries(
    tenure_local: tenure.Coordinator, ran: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    job = tenure.job(tenure_local, "job")(lambda run: ran.append(run.id))
    assert [job.run(id).state for id in "ab"] == ["done"] * 2
    sweep_now(job)
    with job:
        job.submit("c")
        eventually(lambda: "c" in ran, 20)
        before_write(monkeypatch, lambda key, value: key == "job/run/job/a" and not value, kill)
        crash(job)
        # The worker may already have found and discarded the run by polling.
        with contextlib.suppress(tenure.UsageError):
            tenure_local.jobs.retry("job", "a")
        eventually(lambda: not open_keys(tenure_local), 20)
    assert ran == ["a", "b", "c"]


def test_sweep_crash_loses_no_run_id(tenure_fake: FakeCoordinator, job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    finish(tenure_fake, job, "ab")
    before_write(monkeypatch, lambda key, _: key.startswith("job/archive/"), kill)
    with pytest.raises(Killed):
        sweep_now(job)
    assert not job.submit("a")


def test_loop_is_not_archived_while_it_has_open_items(tenure_fake: FakeCoordinator, job: Job) -> None:
    loop = tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(lambda run, item: run.attempt > 1 or 1 / 0)
    finish(tenure_fake, loop, "a")
    finish(tenure_fake, job, "bc")
    sweep_now(job)
    assert details(tenure_fake) == ["a", "a:1", "c"]
    assert loop.run("a:1").state == "done"


def test_busy_worker_archives_without_waiting_for_the_next_sweep(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("DETAILS_KEPT", 2), ("ARCHIVE_AFTER_ATTEMPTS", 10), ("SWEEP_MIN_S", 0.0)):
        monkeypatch.setattr(sweep, name, value)
    with tenure.job(tenure_local, "job")(lambda run: None) as job:
        for number in range(10):
            job.submit(str(number))
        eventually(lambda: len(details(tenure_local)) == 2, 20)
        assert not any(job.submit(str(number)) for number in range(10))


@pytest.mark.parametrize("filled", [FULL_THRESHOLD - 0.005, pytest.param(0.0, marks=pytest.mark.campaign)])
@pytest.mark.full
def test_submit_is_refused_while_open_runs_can_still_finish_and_be_cancelled(
    tenure_local: tenure.Coordinator, filled: float
) -> None:
    fill(tenure_local, filled)
    job = tenure.job(tenure_local, "job")(lambda run, text: run.step("charge", lambda key: text[:4000]))
    with pytest.raises(tenure.Unavailable, match="reserved so that open runs can finish"):
        all(job.submit(str(number), "x" * 16_000) for number in itertools.count())
    assert not job.submit("0", "")
    tenure_local.jobs.cancel("job", "0")
    with job:
        eventually(lambda: not open_keys(tenure_local), 100)
        assert job.submit("later", "")
    assert [tenure_local.jobs.run("job", id).state for id in "01"] == ["cancelled", "done"]


def fill(coordinator: tenure.Coordinator, fraction: float) -> None:
    for number in range(int(fraction * RECORDS_MAX_BYTES / RECORD_VALUE_MAX_BYTES)):
        coordinator.records.put(f"filler/{number}", bytes(RECORD_VALUE_MAX_BYTES))


@pytest.mark.full
@pytest.mark.parametrize("loop", [False, True], ids=["backlog", "loop"])
def test_failing_runs_do_not_use_up_the_space_that_they_need_to_finish(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture, loop: bool
) -> None:
    recovered = threading.Event()
    sent: list[int] = []

    def function(run: Any, number: int) -> None:
        run.step("render", lambda key: "x" * 4000)
        if number % 2 and not recovered.is_set():
            raise ConnectionRefusedError
        run.step("send", lambda key: sent.append(number))

    job = tenure.job(
        tenure_local, "job", each=pages(list(range(300))) if loop else None, once_per="run" if loop else None
    )(function)
    assert job.submit("all") if loop else all(job.submit(str(number), number) for number in range(300))
    fill(tenure_local, 0.99)
    with job:
        eventually(lambda: caplog.text.count("job.storage_nearly_full") >= 2 or "RECORDS_MAX" in caplog.text, 60)
        recovered.set()
        assert "RECORDS_MAX" not in caplog.text
        eventually(lambda: not open_keys(tenure_local), 60)
    assert sorted(sent) == list(range(300))


def test_backpressure_applies_only_to_failures_at_a_new_peak(tenure_fake: FakeCoordinator, job: Job) -> None:
    storage = JobStorage(tenure_fake)
    backpressure = capacity.Backpressure(storage, "job")

    def delay_after(excess: float, *, failed: bool = True) -> float:
        tenure_fake.clock.advance(301)
        storage.shared.capacity_used = capacity.BACKPRESSURE_THRESHOLD + excess
        backpressure.attempt_ended(failed=failed, recovered=False)
        return backpressure.delay_s()

    assert delay_after(0) == 0
    delays = [delay_after(number / 1000) for number in range(1, 13)]
    assert 0 < delays[0] <= 1
    assert 149 < delays[-1] <= 300
    tenure_fake.clock.advance(301)
    backpressure.run_taken()
    assert backpressure.delay_s() > 149, "other runs must wait for the trial run"
    backpressure.run_skipped()
    assert backpressure.delay_s() == 0
    assert delay_after(0.005) == delay_after(0.099, failed=False) == 0
    assert 0 < delay_after(0.099) <= 1
    assert delay_after(0.101, failed=False) == 0
    assert delay_after(0.101) > 1
    backpressure.attempt_ended(failed=False, recovered=True)
    assert 0 < delay_after(0.11) <= 1
    storage.shared.capacity_used = capacity.BACKPRESSURE_THRESHOLD
    assert backpressure.delay_s() == 0


@pytest.mark.full
def test_long_runs_do_not_prolong_backpressure(
    tenure_local: tenure.Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    finish = threading.Event()
    job = tenure.job(tenure_local, "job", max_attempts=1)(lambda run: finish.wait(60) if "long" in run.id else 1 / 0)
    for id, delay in (("long", 0), ("first", 0), ("long trial", 3600), ("last", 3600)):
        job.submit(id, delay=delay)
    fill(tenure_local, 0.81)
    JobStorage(tenure_local).shared.capacity_checked_at -= capacity.CHECK_S
    with job:
        try:
            eventually(lambda: "job.storage_nearly_full" in caplog.text, 20)
            tenure_local.jobs.retry("job", "long trial")
            tenure_local.jobs.retry("job", "last")
            eventually(lambda: tenure_local.jobs.run("job", "last").state == "failed", 20)
        finally:
            finish.set()


def test_open_loop_does_not_keep_the_tracebacks_of_all_retried_items(tenure_fake: FakeCoordinator, job: Job) -> None:
    loop = tenure.job(tenure_fake, "job", each=pages([1, 2, 3, 4, 5, 6, 7]), once_per="run")(
        lambda run, item: item % 2 == 0 or run.attempt > 1 or 1 / 0
    )
    ids = ["a:1", "a:3", "a:5"]
    for id in ("a", *ids):
        assert loop.run(id).state == "done"
        tenure_fake.clock.advance(10)
    sweep_now(loop)
    runs = [tenure_fake.jobs.run("job", id) for id in ids]
    assert [(run.state, bool(run.traceback)) for run in runs] == [("done", True), ("done", False), ("done", True)]
