"""Tests that a Raft group, whose capacity is limited, shrinks finished runs and rejects new ones before it is full."""

from __future__ import annotations

import itertools

import pytest

import tenure
from tenure.cluster._table import TABLE_LIMITS
from tenure.cluster.client import rows
from tenure.core.limits import FULL_THRESHOLD, RECORD_VALUE_MAX_BYTES
from tenure.jobs import Job, Run, sweep
from tenure.jobs.storage import JobStorage, capacity
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import (
    DAY,
    open_keys,
    states,
    stored,
    stored_keys,
    sweep_now,
)
from tests.support import eventually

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
    """Provide a job that keeps the full record of only one finished run."""
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    return tenure.job(tenure_fake, "job", retention=DAY)(lambda run: ran.append(run.id))


def finish(fake: FakeCoordinator, job: Job, ids: str) -> None:
    for id in ids:
        job.run(id)
        fake.clock.advance(10)


def details(coordinator: tenure.Coordinator) -> list[str]:
    """Return the ids of the runs that still have their details."""
    return [key.split("/")[-1] for key, record in coordinator.records.list("job/run/") if b"{" in record.value]


def test_id_of_a_shrunk_run_does_not_run_again(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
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


def test_id_of_a_shrunk_run_expires_after_the_retention(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
    finish(tenure_fake, job, "abc")
    sweep_now(job)
    tenure_fake.clock.advance(DAY - 25)
    sweep_now(job)
    assert [job.submit(id) for id in "abc"] == [True, False, False]
    tenure_fake.clock.advance(25)
    sweep_now(job)
    assert stored_keys(tenure_fake, "job/run/job/b") == []


def test_busy_worker_shrinks_runs_without_waiting_for_the_next_sweep(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("DETAILS_KEPT", 2), ("SHRINK_AFTER_ATTEMPTS", 10), ("SWEEP_MIN_S", 0.0)):
        monkeypatch.setattr(sweep, name, value)
    with tenure.job(tenure_local, "job")(lambda run: None) as job:
        for number in range(10):
            job.submit(str(number))
            # Otherwise, the sweep could begin while the last runs are still in progress.
            eventually(lambda: not open_keys(tenure_local), 20)
        eventually(lambda: len(details(tenure_local)) == 2, 20)
        assert not any(job.submit(str(number)) for number in range(10))


@pytest.mark.parametrize("filled", [FULL_THRESHOLD - 0.005, pytest.param(0.0, marks=pytest.mark.campaign)])
@pytest.mark.timeout(900)
def test_submit_is_refused_while_open_runs_can_still_finish_and_be_cancelled(
    tenure_local: tenure.Coordinator, filled: float
) -> None:
    fill(tenure_local, filled)
    job = tenure.job(tenure_local, "job")(lambda run, text: run.step("charge", lambda key: text[:4000]))
    ids = itertools.count()
    with pytest.raises(tenure.Unavailable, match="reserved so that open runs can finish"):
        all(job.submit(str(number), "x" * 16_000) for number in ids)
    last_accepted = str(next(ids) - 2)
    assert not job.submit("0", "")
    tenure_local.jobs.cancel("job", "0")
    with job:
        # Listing thousands of large runs again and again would take most of the worker's CPU time.
        eventually(lambda: tenure_local.jobs.run("job", last_accepted).state == "done", 600)
        eventually(lambda: not open_keys(tenure_local), 100)
        assert job.submit("later", "")
    assert [tenure_local.jobs.run("job", id).state for id in "01"] == ["cancelled", "done"]


def fill(coordinator: tenure.Coordinator, fraction: float) -> None:
    for number in range(int(fraction * RECORDS_MAX_BYTES / RECORD_VALUE_MAX_BYTES)):
        coordinator.records.put(f"filler/{number}", bytes(RECORD_VALUE_MAX_BYTES))


def used(coordinator: tenure.Coordinator) -> float:
    return without_loop(JobStorage(coordinator).capacity_used())


@pytest.fixture
def tiny_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the capacity to 512 KiB, and the limits that depend on it accordingly."""
    monkeypatch.setitem(TABLE_LIMITS, "records_bytes_max", 1 << 19)
    monkeypatch.setattr(rows, "RECORDS_MAX_BYTES", 1 << 19)
    monkeypatch.setattr(capacity, "CHECK_BYTES", 8192)
    monkeypatch.setattr(capacity, "DETAILED_FAILURES", 10)


class Outage:
    """A job function whose last step is refused until ``is_over`` is set."""

    def __init__(self, result: str = "") -> None:
        self.result, self.is_over = result, False
        self.tried: set[int] = set()
        self.sent: list[int] = []

    def __call__(self, run: Run, number: int) -> None:
        if self.result:
            run.step("render", lambda key: self.result)
        run.step("send", lambda key: self._send(number), retry_on=ConnectionRefusedError)

    def _send(self, number: int) -> None:
        self.tried.add(number)
        if not self.is_over:
            raise ConnectionRefusedError(f"mail {number}: " + "the service is down. " * 10)
        self.sent.append(number)


@pytest.mark.shows("L16")
@pytest.mark.usefixtures("tiny_group")
def test_outage_takes_no_new_space_and_leaves_room_for_other_jobs(tenure_local: tenure.Coordinator) -> None:
    outage, numbers = Outage(), itertools.count()
    job = tenure.job(tenure_local, "job", backoff=(1, 1), max_attempts=1000)(outage)
    with pytest.raises(tenure.Unavailable, match="other jobs can work"):
        all(job.submit(number, number) for number in numbers)
    count, before = next(numbers) - 1, used(tenure_local)
    assert "storage_nearly_full" in [each.kind for each in tenure_local.problems()]
    with job, tenure.job(tenure_local, "other")(lambda run: None) as other:
        eventually(lambda: len(outage.tried) == count, 60)
        assert used(tenure_local) < before + 0.02
        assert other.submit("a")
        eventually(lambda: not states(tenure_local, "other"), 60)
        assert 0 < sum(run.traceback is not None for run in tenure_local.jobs.runs("job")) < 50
        outage.is_over = True
        eventually(lambda: not open_keys(tenure_local), 60)
    assert sorted(outage.sent) == list(range(count))


@pytest.mark.shows("L16")
@pytest.mark.usefixtures("tiny_group")
def test_step_results_of_failing_runs_do_not_use_up_the_space_that_they_need_to_finish(
    tenure_fake: FakeCoordinator,
) -> None:
    outage = Outage("x" * 4000)
    job = tenure.job(tenure_fake, "job", backoff=(1000, 1000))(outage)
    job.submit_many([(number, number) for number in range(150)])
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(400)
        assert 30 < len(outage.tried) < 100
        assert tenure.job(tenure_fake, "other")(lambda run: None).run("a").state == "done"
        outage.is_over = True
        driver.advance(1500)
    assert (sorted(outage.sent), open_keys(tenure_fake)) == (list(range(150)), [])


def fill_to(coordinator: tenure.Coordinator, fraction: float) -> None:
    for number in itertools.takewhile(lambda _: used(coordinator) < fraction, itertools.count()):
        coordinator.records.put(f"filler/{number}", bytes(4000))


async def make_due(coordinator: tenure.Coordinator, id: str) -> None:
    """End the backoff of a waiting run."""
    run = stored(coordinator, id)
    run.wake_at = run.created
    await JobStorage(coordinator).save(run)


@pytest.mark.shows("L16")
@pytest.mark.usefixtures("tiny_group")
def test_failing_schedule_leaves_room_for_other_jobs(tenure_fake: FakeCoordinator) -> None:
    fill_to(tenure_fake, FULL_THRESHOLD - 0.15)
    outage = Outage("x" * 4000)
    job = tenure.job(tenure_fake, "job", every=10, backoff=(600, 600))(lambda run: outage(run, 0))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(290)
        assert tenure.job(tenure_fake, "other")(lambda run: None).run("a").state == "done"
        outage.is_over = True
        driver.advance(500)
        assert open_keys(tenure_fake) == []
        outage.sent.clear()
        driver.advance(10)
    assert outage.sent == [0]


@pytest.mark.shows("M21")
@pytest.mark.usefixtures("tiny_group")
def test_parent_whose_list_does_not_fit_at_once_finishes(
    tenure_fake: FakeCoordinator, job: Job, ran: list[str]
) -> None:
    fill_to(tenure_fake, FULL_THRESHOLD - 0.15)
    parent = tenure.job(tenure_fake, "parent", max_attempts=3)(lambda run: job.submit_many((id,) for id in range(100)))
    with JobDriver([parent, job], raise_errors=False) as driver:
        assert driver.run("a").state == "waiting"
        driver.advance(60)
    assert (sorted(map(int, ran)), open_keys(tenure_fake)) == (list(range(100)), [])
