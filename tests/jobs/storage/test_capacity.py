"""Tests that a Raft group, whose capacity is limited, shrinks finished runs and rejects new ones before it is full."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

import tenure
from tenure.cluster._table import TABLE_LIMITS
from tenure.cluster.client import rows
from tenure.core.limits import FULL_THRESHOLD, RECORD_VALUE_MAX_BYTES
from tenure.jobs import Job, Run, sweep
from tenure.jobs.storage import JobStorage, capacity
from tenure.jobs.worker import dispatcher
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import (
    DAY,
    open_keys,
    pages,
    states,
    stored,
    stored_keys,
    sweep_now,
)
from tests.jobs.support_schedules import Timeline, problem_ids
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
    """Provide a job that keeps the full record of only one finished run."""
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    return tenure.job(tenure_fake, "job", retention=DAY)(lambda run: ran.append(run.id))


def finish(fake: FakeCoordinator, job: Job, ids: str) -> None:
    for id in ids:
        job.run(id)
        fake.clock.advance(10)


def details(coordinator: tenure.Coordinator) -> list[str]:
    """Return the ids of the runs that have not shrunk to stubs."""
    return [key.split("/")[-1] for key, record in coordinator.records.list("job/run/") if b"{" in record.value]


def test_id_of_a_stub_does_not_run_again(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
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


def test_id_of_a_stub_expires_after_the_retention(tenure_fake: FakeCoordinator, job: Job, ran: list[str]) -> None:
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
@pytest.mark.full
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
@pytest.mark.full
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
@pytest.mark.full
@pytest.mark.usefixtures("tiny_group")
@pytest.mark.parametrize("loop", [False, True], ids=["backlog", "loop"])
def test_step_results_of_failing_runs_do_not_use_up_the_space_that_they_need_to_finish(
    tenure_fake: FakeCoordinator, loop: bool
) -> None:
    outage = Outage("x" * 4000)
    each: dict[str, Any] = {"each": pages(range(150), 100), "once_per": "run"} if loop else {}
    job = tenure.job(tenure_fake, "job", backoff=(1000, 1000), **each)(outage)
    job.submit("all") if loop else job.submit_many([(number, number) for number in range(150)])
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(400)
        assert 30 < len(outage.tried) < 100
        assert tenure.job(tenure_fake, "other")(lambda run: None).run("a").state == "done"
        outage.is_over = True
        driver.advance(1500)
    assert (sorted(outage.sent), open_keys(tenure_fake)) == (list(range(150)), [])


@pytest.mark.usefixtures("tiny_group")
def test_retries_do_not_wait_for_a_loop_that_waits_for_their_space(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "CHECK_S", 0.0)
    monkeypatch.setattr(dispatcher, "POLL_S", 0.2)
    outage = Outage("x" * 4000)
    options: dict[str, Any] = {"each": pages(range(5), 5), "once_per": "item", "backoff": (3600, 3600)}
    job = tenure.job(tenure_local, "job", **options)(outage)
    job.run("first")
    job.submit("second")
    fill_to(tenure_local, FULL_THRESHOLD)
    with pytest.raises(tenure.Unavailable):
        job.submit("third")
    outage.is_over = True
    for number in range(5):
        without_loop(make_due(tenure_local, f"first:{number}"))
    with job:
        eventually(lambda: not open_keys(tenure_local), 20)
    assert sorted(outage.sent) == list(range(5))


def fill_to(coordinator: tenure.Coordinator, fraction: float) -> None:
    for number in itertools.takewhile(lambda _: used(coordinator) < fraction, itertools.count()):
        coordinator.records.put(f"filler/{number}", bytes(4000))


async def make_due(coordinator: tenure.Coordinator, id: str) -> None:
    """End the backoff of a waiting run."""
    run = stored(coordinator, id)
    run.wake_at = run.created
    await JobStorage(coordinator).save(run)


@pytest.mark.full
@pytest.mark.shows("L16")
@pytest.mark.usefixtures("tiny_group")
@pytest.mark.parametrize("loop", [False, True], ids=["run", "loop"])
def test_failing_schedule_leaves_room_for_other_jobs(tenure_fake: FakeCoordinator, loop: bool) -> None:
    fill_to(tenure_fake, FULL_THRESHOLD - 0.15)
    outage = Outage("x" * 4000)
    each: dict[str, Any] = {"each": pages([0]), "once_per": "run"} if loop else {}
    job = tenure.job(tenure_fake, "job", every=10, backoff=(600, 600), **each)(lambda run, *_: outage(run, 0))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(290)
        assert tenure.job(tenure_fake, "other")(lambda run: None).run("a").state == "done"
        outage.is_over = True
        driver.advance(500)
        assert open_keys(tenure_fake) == []
        outage.sent.clear()
        driver.advance(10)
    assert outage.sent == [0]


@pytest.mark.full
@pytest.mark.usefixtures("tiny_group")
def test_finished_scheduled_loops_make_room_for_the_next(tenure_fake: FakeCoordinator) -> None:
    fill_to(tenure_fake, FULL_THRESHOLD - 0.05)
    done = set[str]()
    items = pages([f"{number:060}" for number in range(30)], 30)
    job = tenure.job(tenure_fake, "job", every=100, retention=2400, each=items, once_per="run")
    with JobDriver(job(lambda run, item: done.add(run.id))) as driver:
        driver.advance(2000)
    assert len(done) >= 15


@pytest.mark.usefixtures("tiny_group")
def test_scheduled_loops_do_not_pile_up_behind_one_that_waits_for_space(tenure_fake: FakeCoordinator) -> None:
    fill_to(tenure_fake, FULL_THRESHOLD)
    job = tenure.job(tenure_fake, "job", every=10, each=pages([0]), once_per="run")(lambda run, item: None)
    with JobDriver(job) as driver:
        driver.advance(50)
        assert len(open_keys(tenure_fake)) == 1
        assert [each.kind for each in tenure_fake.problems()] == ["storage_nearly_full"]
        for number in range(20):
            tenure_fake.records.delete(f"filler/{number}")
        driver.advance(50)
        assert tenure_fake.problems() == []
    assert open_keys(tenure_fake) == []


def nightly(fake: FakeCoordinator, paid: list[str], invoices: Callable[[], int], **options: Any) -> Job:
    def unpaid(run: Run, after: str | None) -> list[str]:
        return [f"{number:060}" for number in range(len(paid), invoices())]

    options = {"every": 100, "retention": 1000, "late_after": 100, **options}
    return tenure.job(fake, "job", each=unpaid, once_per="item", **options)(lambda run, item: paid.append(item))


@pytest.mark.full
@pytest.mark.shows("M21")
@pytest.mark.usefixtures("tiny_group")
def test_loops_that_fill_their_share_warn_early_and_resume_by_themselves(tenure_fake: FakeCoordinator) -> None:
    Timeline(tenure_fake, 100)
    fill_to(tenure_fake, FULL_THRESHOLD - 0.05)
    paid: list[str] = []
    invoices = 0
    warnings = 0
    with JobDriver(nightly(tenure_fake, paid, lambda: invoices)) as driver:
        while len(paid) == invoices:
            warnings += "job:storage_nearly_full" in problem_ids(tenure_fake)
            invoices += 20
            driver.advance(100)
            assert invoices <= 240
        for _ in range(14):
            invoices += 1
            driver.advance(100)
        assert (warnings > 0, len(set(paid)), len(paid)) == (True, invoices, invoices)
        assert [each for each in tenure_fake.problems() if each.area == "job"] == []


@pytest.mark.full
@pytest.mark.shows("M21")
@pytest.mark.usefixtures("tiny_group")
def test_loop_that_cannot_fit_is_freed_as_the_docs_describe(tenure_fake: FakeCoordinator) -> None:
    Timeline(tenure_fake, 100)
    fill_to(tenure_fake, FULL_THRESHOLD - 0.05)
    paid: list[str] = []
    with JobDriver(nightly(tenure_fake, paid, lambda: 1000)) as driver:
        driver.advance(300)
        assert {"job:overdue", "job:storage_nearly_full"} <= set(problem_ids(tenure_fake))
    invoices = len(paid) + 20
    with JobDriver(nightly(tenure_fake, paid, lambda: 1000, every=None, retention=10)) as driver:
        tenure_fake.jobs.cancel("job", *states(tenure_fake))
        driver.advance(20)
    with JobDriver(nightly(tenure_fake, paid, lambda: invoices)) as driver:
        driver.advance(100)
    assert (len(paid), states(tenure_fake)) == (invoices, {})
