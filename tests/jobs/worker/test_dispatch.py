"""Tests for the order in which a worker picks runs, and how it reacts when other workers join or leave."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs.attempt.claim import owner_of
from tenure.jobs.execution import attempts
from tenure.jobs.execution.executor import Disposition
from tenure.jobs.model.records import WorkerRecord
from tenure.jobs.storage import JobStorage, keys
from tenure.jobs.storage.access import FIRST_PAGE, BackendAccess
from tenure.jobs.storage.queues import RING_SIZE, ring_place
from tenure.jobs.worker import dispatcher, served
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import QUICK, crash, kill, open_keys


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "POLL_S", 3600.0)


def test_due_retry_goes_before_runs_that_were_submitted_after_it(tenure_fake: FakeCoordinator) -> None:
    started: list[str] = []
    job = tenure.job(tenure_fake, "job", concurrency=1)(lambda run: started.append(run.id))
    job.submit("early")
    tenure_fake.clock.advance(10)
    assert tenure.job(tenure_fake, "job", **QUICK)(lambda run: 1 / 0).run("retry").state == "waiting"
    tenure_fake.clock.advance(10)
    job.submit("late")
    with job:
        eventually(lambda: len(started) == 3, 20)
    assert started == ["early", "retry", "late"]


def test_worker_executes_as_many_runs_at_once_as_its_concurrency(tenure_local: tenure.Coordinator) -> None:
    running, counts = set[str](), list[int]()

    @tenure.aio.job(tenure_local, "job", concurrency=2)
    async def job(run: Any) -> None:
        running.add(run.id)
        counts.append(len(running))
        # These round trips give the worker time to claim every other run that it has picked.
        for _ in range(30):
            await tenure_local.aio.state("anything")
        running.remove(run.id)

    async def work() -> None:
        for id in "abcd":
            await job.submit(id)
        async with job:
            await asyncio.to_thread(eventually, lambda: len(counts) == 4, 20)

    asyncio.run(work())
    assert max(counts) == 2


@pytest.mark.usefixtures("no_polls")
def test_backlog_of_one_job_does_not_hide_the_runs_of_many_others(tenure_local: tenure.Coordinator) -> None:
    done: list[str] = []
    for number in range(FIRST_PAGE + 1):
        tenure.job(tenure_local, "a")(print).submit(str(number))
    jobs = [tenure.job(tenure_local, f"b{number}")(lambda run: done.append(run.id)) for number in range(20)]
    for job in jobs:
        job.submit(job.name)
    try:
        for job in jobs:
            job.start()
        eventually(lambda: len(done) == len(jobs), 20)
    finally:
        for job in jobs:
            job.close()


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("old_cron", ["@daily", None])
def test_stopped_release_schedule_is_replaced_in_job_list(tmp_path: Any, old_cron: str | None) -> None:
    url = f"memory://{tmp_path.name}"
    with tenure.connect(url) as first, tenure.connect(url) as second, tenure.job(first, "job", cron="@yearly")(print):
        eventually(lambda: first.jobs.state("job").workers, 20)
        expected = first.jobs.state("job").next_run
        # A second job keeps the old release's worker alive after this job closes, as happens during a drain.
        with tenure.job(second, "other")(print):
            with tenure.job(second, "job", cron=old_cron)(print):
                eventually(lambda: len(first.jobs.state("job").workers) == 2, 20)
                assert first.jobs.state("job").times != "@yearly UTC"
            eventually(lambda: first.jobs.state("job").times == "@yearly UTC", 20)
            eventually(lambda: first.jobs.state("job").next_run == expected, 20)


def test_retried_write_does_not_undo_the_next_workers_claim(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, entered, may_end = BackendAccess._write, threading.Event(), threading.Event()

    def function(run: Any) -> None:
        if run.attempt == 1:
            raise ValueError
        entered.set()
        may_end.wait()

    job = tenure.job(tenure_fake, "job", backoff=(0, 0))(function)

    async def write(self: BackendAccess, write: Write) -> Any:
        written = await real(self, write)
        if write.key.startswith(b"job/run/") and b'"state":"waiting"' in (write.value or b"") and not entered.is_set():
            thread.start()
            assert await asyncio.to_thread(entered.wait, 20)
            raise tenure.Indeterminate("no answer")
        return written

    monkeypatch.setattr(BackendAccess, "_write", write)
    with JobDriver(job) as successor:
        thread = threading.Thread(target=successor.advance, args=(0,))
        try:
            assert job.run("a").state == "running"
            assert len(open_keys(tenure_fake)) == 1
        finally:
            may_end.set()
            thread.join()


def test_queued_runs_of_several_workers_do_not_starve_the_schedule(tmp_path: Any) -> None:
    url, scheduled = f"memory://{tmp_path.name}", []

    def function(run: Any) -> None:
        if run.due is None:
            time.sleep(0.05)
            raise TimeoutError
        scheduled.append(run.due)

    def declare(coordinator: tenure.Coordinator) -> Any:
        return tenure.job(coordinator, "job", every=0.2, backoff=(0, 0), max_attempts=10_000)(function)

    with tenure.connect(url) as first, tenure.connect(url) as second, tenure.connect(url) as third:
        for number in range(6):
            declare(first).submit(str(number))
        with declare(first), declare(second), declare(third):
            eventually(lambda: len(scheduled) >= 10, 30)


def test_schedule_that_is_always_due_shares_its_time_with_queued_runs(tenure_fake: FakeCoordinator) -> None:
    started: list[str] = []

    @tenure.job(tenure_fake, "job", every=1, lease_time=3600)
    def job(run: Any) -> None:
        started.append("scheduled" if run.due else run.id)
        if len(started) == 1:
            job.submit_many([("a",), ("b",), ("c",)])
        if run.due and "c" not in started:
            tenure_fake.clock.advance(2)

    with job:
        eventually(lambda: tenure_fake.jobs.state("job").workers, 20)
        tenure_fake.clock.advance(1)
        eventually(lambda: "c" in started or len(started) > 20, 20)
    assert "a b c" in " ".join(started)


def test_schedule_does_not_starve_queued_run_with_contended_resource(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, ticks, done = attempts.attempt_with_resources, list[object](), threading.Event()
    refused_after: set[int] = set()

    async def blocked_once_after_each_tick(*args: Any, **options: Any) -> Disposition:
        if len(ticks) in refused_after:
            return await real(*args, **options)
        refused_after.add(len(ticks))
        await asyncio.sleep(0.1)
        return Disposition("blocked")

    monkeypatch.setattr(served, "attempt_with_resources", blocked_once_after_each_tick)
    job = tenure.job(tenure_local, "job", every=0.1, resources=["invoices"])(
        lambda run: ticks.append(run.due) if run.due else done.set()
    )
    job.submit("a")
    with job:
        assert done.wait(20)


def test_run_that_has_lost_its_worker_twice_waits_for_its_backoff(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job")(kill)
    for _ in range(2):
        crash(job)
    assert job.run("a").state == "waiting"
    tenure_fake.clock.advance(130)
    assert tenure.job(tenure_fake, "job")(print).run("a").state == "done"


@pytest.mark.parametrize("store", ["local", "memory"])
def test_job_acquires_two_busy_resources_and_can_close_while_waiting(
    tmp_path: Any, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attempts, "LEASE_WAIT_S", 0.01)
    done = threading.Event()
    with tenure.connect("local" if store == "local" else f"memory://{tmp_path.name}") as coordinator:
        busy = [tenure.job(coordinator, name, resources=[name])(lambda run: done.wait(0.1)) for name in "ab"]
        for job in busy:
            for number in range(100):
                job.submit(str(number))
        left = list[int]()

        def use_both(run: Any) -> None:
            left.append(len(list(coordinator.jobs.runs("a"))))
            done.set()

        with busy[0], busy[1], tenure.job(coordinator, "both", resources=["a", "b"])(use_both) as both:
            both.submit("first")
            assert done.wait(20)
            assert left[0] > 10, "the run must not wait for the whole backlog"
            holder = coordinator.acquire("b", wait_time=20)
            assert holder is not None
            both.submit("second")
            eventually(lambda: coordinator.state("b").waiters, 20)
        holder.release()
        assert coordinator.jobs.run("both", "second").state == "ready"


def test_dead_worker_with_a_long_lease_does_not_delay_the_rescue_of_other_runs(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "POLL_S", 0.1)
    storage, names = JobStorage(tenure_local), [f"{keys.WORKER_LEASE}{number}" for number in range(20)]
    # The dead worker has only a small part of the ring, which would include the periodic check if that did not move.
    live, *_, dead = sorted(names, key=lambda name: (ring_place(name) - ring_place("rescue")) % RING_SIZE)
    monkeypatch.setattr(JobStorage, "new_worker_name", lambda _: live)
    lease = tenure_local.acquire(dead, lease_time=3600)
    assert lease is not None
    without_loop(storage.advertise(WorkerRecord(owner_of(lease), "dead")))
    with tenure.job(tenure_local, "job")(lambda run: None) as job:
        job.submit("first")
        eventually(lambda: not open_keys(tenure_local), 20)
        crash(tenure.job(tenure_local, "job")(kill))
        eventually(lambda: not open_keys(tenure_local), 20)
    lease.release()
