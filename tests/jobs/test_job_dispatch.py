"""Tests for the order in which a worker picks runs, and how it reacts when other workers join or leave."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest
from tenure.jobs.worker.finder import Finder

import tenure
from tenure.core.backend import Write
from tenure.core.limits import FIRST_PAGE
from tenure.core.runtime.steps import without_loop
from tenure.jobs import executor
from tenure.jobs.executor import Disposition, work_on
from tenure.jobs.records import Entry, Resolution, StoredRun
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.worker import dispatcher, served
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import before_write, crash, kill, open_keys, pages

pytestmark = pytest.mark.quick


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    for constant in ("POLL_S", "ROSTER_S"):
        monkeypatch.setattr(dispatcher, constant, 3600.0)


def test_due_retry_goes_before_runs_that_were_submitted_after_it() -> None:
    def entry(id: str, at: int, **fields: Any) -> Entry:
        return Entry(StoredRun(id, id, at, 1, **fields), key=f"job/queue/job/{at * 10**6:017d}.0.a")

    finder = Finder(lambda run: 0, lambda run, owner: False, None)
    listing = finder.begin_listing(100)
    finder.add_entries(
        listing, [entry("early", 10), entry("retry", 20, state="waiting", wake_at=20), entry("late", 30)]
    )
    finder.end_listing(listing, 100, complete=True)
    assert [run.slot for run in iter(lambda: finder.take(100), None)] == ["early", "retry", "late"]


@pytest.mark.quick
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


def test_queue_entry_survives_retried_write_after_run_was_claimed(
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
            assert entered.wait(20)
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


def test_split_off_item_picks_up_result_reported_concurrently(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(lambda run, item: run.step("mail", kill))
    crash(job)
    storage = JobStorage(tenure_fake)
    loop = without_loop(storage.peek("job", "a"))
    assert loop is not None
    step = loop.current.steps["mail"]

    def report() -> None:
        without_loop(storage.resolve(loop, step.key, step.intents[0].token, Resolution(True, "worker", 0.0)))
        without_loop(storage.wake_if_resolved("job", "a:1"))

    before_write(monkeypatch, lambda key, _: key == "job/run/job/a:1", report)
    with JobDriver(job) as driver:
        driver.advance(0)
    assert list(tenure_fake.jobs.runs()) == []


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


def test_schedule_does_not_starve_queued_run_with_contended_resource(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, ticks, done = work_on, list[object](), threading.Event()
    refused_after: set[int] = set()

    async def blocked_once_after_each_tick(*args: Any, **options: Any) -> Disposition:
        if len(ticks) in refused_after:
            return await real(*args, **options)
        refused_after.add(len(ticks))
        time.sleep(0.1)  # noqa: ASYNC251 (blocks the event loop on purpose)
        return Disposition("blocked")

    monkeypatch.setattr(served, "work_on", blocked_once_after_each_tick)
    job = tenure.job(tenure_local, "job", every=0.1, resources=["invoices"])(
        lambda run: ticks.append(run.due) if run.due else done.set()
    )
    job.submit("a")
    with job:
        assert done.wait(20)


def test_run_that_has_lost_its_worker_three_times_waits_for_its_backoff(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job")(kill)
    for _ in range(3):
        crash(job)
    assert job.run("a").state == "waiting"
    tenure_fake.clock.advance(4)
    assert tenure.job(tenure_fake, "job")(print).run("a").state == "done"


@pytest.mark.parametrize("store", ["local", "memory"])
def test_job_acquires_two_busy_resources_and_can_close_while_waiting(
    tmp_path: Any, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "LEASE_WAIT_S", 0.01)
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
