"""Tests that loops, split-off items, scheduled runs and other jobs get fair access to shared resources."""

from __future__ import annotations

import math
import threading
from typing import Any

import pytest
from tenure.jobs.attempt.loops import YIELD_AFTER_S

import tenure
from tenure.jobs import Run
from tenure.jobs.health import OVERDUE_S, findings
from tenure.jobs.records import Owner, Registration, StoredRun, Work
from tenure.jobs.status import JobStatus
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, pages, states
from tests.jobs.support_schedules import NEVER
from tests.support import eventually

pytestmark = pytest.mark.quick

SHARED: dict[str, Any] = {"resources": ["rows"], "lease_time": 3600}


def test_loop_with_slow_pages_makes_progress_although_an_item_is_always_due(tenure_fake: FakeCoordinator) -> None:
    done: list[int] = []

    def slow_page(run: Run, after: int | None) -> list[int]:
        tenure_fake.clock.advance(YIELD_AFTER_S + 1)
        return pages(range(6))(run, after)

    job = tenure.job(tenure_fake, "job", each=slow_page, once_per="run", **SHARED, **QUICK)(
        lambda run, item: done.append(6 // item)
    )
    assert ([job.run("a").state for _ in range(3)], len(done)) == (["ready", "ready", "done"], 5)


@pytest.mark.parametrize(("backoff", "state"), [(0, "ready"), (DAY, "done")])
def test_loop_yields_only_to_due_items_of_any_loop(tenure_fake: FakeCoordinator, backoff: int, state: str) -> None:
    @tenure.job(tenure_fake, "job", each=pages(range(3)), once_per="run", backoff=(backoff, backoff), **SHARED)
    def job(run: Run, item: int) -> None:
        if run.id == "first":
            raise OSError
        tenure_fake.clock.advance(YIELD_AFTER_S)

    assert [job.run(id).state for id in ("first", "second")] == ["done", state]


def test_loop_does_not_wait_for_a_slow_item_in_order_to_yield(tenure_fake: FakeCoordinator) -> None:
    last_done = threading.Event()

    @tenure.job(tenure_fake, "job", each=pages(range(6), 6), once_per="run", item_concurrency=2, **SHARED, **QUICK)
    def job(run: Run, item: int) -> None:
        if item == 0:
            assert last_done.wait(60)
        elif item == 1:
            raise OSError
        elif item == 5:
            last_done.set()
        else:
            tenure_fake.clock.advance(YIELD_AFTER_S)

    assert (job.run("a").state, list(states(tenure_fake))) == ("done", ["a:1"])


def test_rate_limited_loop_keeps_scheduled_runs_from_piling_up(tenure_fake: FakeCoordinator) -> None:
    calls: list[tuple[str, int]] = []

    @tenure.job(tenure_fake, "job", every=10, each=pages(range(3)), once_per="run")
    def job(run: Run, item: int) -> None:
        if run.attempt == 1:
            raise tenure.NotDone(retry_after=11)
        calls.append((run.id, item))

    with JobDriver(job) as driver:
        driver.advance(100)
    assert (calls == sorted(calls), len(calls) >= 6, len(states(tenure_fake)) <= 1) == (True, True, True)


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


@pytest.mark.parametrize(
    ("competitors", "late"),
    [
        ([[(0, 100)], [(101, math.inf)]], False),
        ([[(0, 100)], [(101 + OVERDUE_S, math.inf)]], True),
        ([[(0, 50), (50, 100), (100, math.inf)]], True),
    ],
    ids=["queued", "the resource was free", "starved"],
)
def test_waiting_behind_other_jobs_is_not_overdue(competitors: Any, late: bool) -> None:
    job = JobStatus(
        Registration("job", "job"), open=[StoredRun("a", "a", 1.0, 1, updated=1.0)], competitors=competitors
    )
    assert ("overdue" in [each.kind for each in findings(job, 200.0)]) == late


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


def test_schedule_with_usually_slow_loop_is_healthy(tenure_fake: FakeCoordinator) -> None:
    @tenure.job(tenure_fake, "job", every=10, each=pages(range(6)), once_per="run")
    def job(run: Run, item: int) -> None:
        if run.attempt == 1:
            raise tenure.NotDone(retry_after=11)

    with JobDriver(job) as driver:
        driver.advance(80)
        for _ in range(8):
            driver.advance(10)
            assert tenure_fake.jobs.problems() == []


@pytest.mark.parametrize("command", ["pause", "cancel"])
@pytest.mark.parametrize("coordinator", ["local", "memory"], indirect=True)
def test_paused_or_cancelled_run_stops_waiting_for_resources(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr("tenure.jobs.executor.WAITING_POLL_S", 0.0)
    busy = coordinator.acquire("b", lease_time=600)
    assert busy is not None
    with busy, tenure.job(coordinator, "job", resources=["a", "b"])(print) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("b").waiters, 20)
        coordinator.jobs.pause("job") if command == "pause" else coordinator.jobs.cancel("job", "a")
        lease = coordinator.acquire("a", wait_time=30)
        assert lease is not None
        lease.release()


@pytest.mark.parametrize(
    ("parent", "misses", "reported"), [("loop", 0, False), ("loop", 5, True), ("other", 0, True), (None, 0, True)]
)
def test_pending_first_retry_is_reported_unless_its_loop_is_healthy(
    parent: str | None, misses: int, reported: bool
) -> None:
    loop = StoredRun("loop", "a", 1.0, 1, "running", 99.0, loop=True, owner=Owner("worker", 1), items=9, misses=misses)
    retry = StoredRun(
        "a", "a", 1.0, 1, "waiting", parent=parent, wake_at=2.0, failing_since=1.0, work=[Work(attempts=1)]
    )
    job = JobStatus(Registration("job", "job"), open=[loop, retry])
    assert ("retrying" in [each.kind for each in findings(job, 100.0)]) == reported


@pytest.mark.parametrize("both_waits", [True, False])
def test_unrelated_resource_excuses_delay_only_via_job_waiting_for_both(
    tenure_fake: FakeCoordinator, both_waits: bool
) -> None:
    late: list[str] = []
    tenure.job(tenure_fake, "a", resources=["a"])(print).submit("run")
    both = tenure.job(tenure_fake, "both", resources=["a", "b"])(lambda run: None)
    both.submit("run") if both_waits else both.run("run")

    @tenure.job(tenure_fake, "b", resources=["b"], lease_time=3600)
    def b(run: Run) -> None:
        tenure_fake.clock.advance(2 * OVERDUE_S)
        late.extend(each.id for each in tenure_fake.jobs.problems() if each.kind == "overdue")

    assert (b.run("run").state, late) == ("done", [] if both_waits else ["a:overdue"])
