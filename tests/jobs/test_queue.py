"""Tests the number of requests and rows needed to find work on real servers, and that commands need no polling."""

from __future__ import annotations

import queue
import statistics
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.core.runtime.steps import without_loop
from tenure.jobs import Run
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker import dispatcher
from tenure.testing import eventually
from tests.jobs.support_queue import Counts, add_idle_runs, backend, kinds, workers

# This covers all of a worker's poll intervals, and each long run is polled for cancellation twice.
WINDOW_S = 60.0
STORES_IN_CAMPAIGN = [*(pytest.param(each, marks=pytest.mark.campaign) for each in ("postgresql", "redis")), "raft"]


@pytest.fixture(scope="module", params=["postgresql", "redis", "raft"])
def targets(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], str]]:
    with backend(request.param, tmp_path_factory.mktemp("queue")) as make:
        yield make


@pytest.fixture
def target(targets: Callable[[], str]) -> str:
    return targets()


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Provide a unique job name, because the tests on Raft share one group."""
    return str(request.node.originalname[-60:].strip("_")) + str(request.node.callspec.indices.get("count", ""))


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Counts:
    return Counts(monkeypatch)


@pytest.fixture
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable polling, so that workers can only react to notifications."""
    for constant in ("POLL_S", "ROSTER_S", "PROMOTE_S"):
        monkeypatch.setattr(dispatcher, constant, 3600.0)


def one_step(coordinator: tenure.Coordinator, name: str, do: Callable[[str], object], **options: Any) -> Any:
    return tenure.job(coordinator, name, **options)(lambda run: run.step("call", lambda key: do(run.id), key_ttl=3600))


@pytest.mark.parametrize(("count", "limit"), [(1, 10), pytest.param(50, 25, marks=pytest.mark.campaign)])
@pytest.mark.shows("K18")
def test_requests_for_one_submitted_run(target: str, name: str, counts: Counts, count: int, limit: int) -> None:
    called: queue.SimpleQueue[str] = queue.SimpleQueue()
    with workers(target, count, lambda each: [one_step(each, name, called.put)]) as client:
        job, costs = one_step(client, name, print), []
        for number in range(9):
            before = len(counts.sent)
            job.submit(str(number))
            assert called.get(timeout=20) == str(number)
            counts.during(0.05 if count == 1 else 0.6)
            costs.append(counts.sent[before:])
        eventually(lambda: not list(client.jobs.runs(name)), 20, "all runs are done")
    if count > 1:
        # Ignore the background traffic of the fifty workers, which another test measures.
        costs = [[each for each in cost if not is_idle_traffic(each)] for cost in costs]
    assert 0 < statistics.median(map(len, costs)) <= limit, [kinds(cost) for cost in costs]
    assert called.empty()


def is_idle_traffic(request: str) -> bool:
    return request.endswith(("Refresh ", "job/queue/", "job/control/", "job/worker/", "job/later/", "root")) or any(
        part in request for part in ("job/.worker/", "SESSION_RENEW")
    )


@pytest.mark.shows("K18")
@pytest.mark.parametrize("targets", STORES_IN_CAMPAIGN, indirect=True)
def test_idle_process_with_a_hundred_jobs_sends_two_requests_per_second(target: str, name: str, counts: Counts) -> None:
    def hundred(coordinator: tenure.Coordinator) -> list[Any]:
        return [one_step(coordinator, f"{name}{n}", print, cron="0 2 1 1 *" if n % 2 else None) for n in range(100)]

    of_other_tests = set(threading.enumerate()) - {threading.current_thread()}
    with workers(target, 2, hundred):
        counts.during(8.0)
        sent = counts.during(WINDOW_S)
        threads = len(set(threading.enumerate()) - of_other_tests)
    assert 0 < len(sent) / 2 / WINDOW_S <= 2, kinds(sent)
    assert threads < 30


@pytest.mark.shows("K18")
@pytest.mark.parametrize("targets", STORES_IN_CAMPAIGN, indirect=True)
def test_long_runs_cost_each_worker_two_requests_per_second(target: str, name: str, counts: Counts) -> None:
    may_end, begun = threading.Event(), []

    def long_call(id: str) -> None:
        begun.append(id)
        may_end.wait()

    with workers(target, 10, lambda each: [one_step(each, name, long_call, concurrency=8)]) as client:
        try:
            for number in range(40):
                one_step(client, name, print).submit(str(number))
            eventually(lambda: len(begun) == 40, 30, "all runs have begun")
            counts.during(3.0)
            sent = counts.during(WINDOW_S)
        finally:
            may_end.set()
    assert 0 < len(sent) / 10 / WINDOW_S <= 2, kinds(sent)


@pytest.mark.parametrize("count", [300, pytest.param(100_000, marks=[pytest.mark.campaign, pytest.mark.timeout(7200)])])
@pytest.mark.shows("K18")
def test_rows_read_for_a_new_run_do_not_grow_with_failed_delayed_and_finished_runs(
    target: str, name: str, counts: Counts, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows_for_a_new_run(id: str) -> int:
        """Submit a run before the worker starts, so that it has to be found by listing, and count the rows read."""
        one_step(client, name, print).submit(id)
        rows: queue.SimpleQueue[int] = queue.SimpleQueue()
        before = counts.rows
        with one_step(client, name, lambda _: rows.put(counts.rows - before)):
            return rows.get(timeout=20)

    if "://" not in target:
        # In a nearly full group, a worker also archives finished runs. Disable that, because it reads them all and is
        # unrelated to finding a run.
        monkeypatch.setattr("tenure.jobs.sweep.EARLY_SWEEP_THRESHOLD", 1.0)
    with tenure.connect(target) as client:
        add_idle_runs(client, name, range(100))
        few = rows_for_a_new_run("first")
        add_idle_runs(client, name, range(100, count))
        assert rows_for_a_new_run("second") <= 2 * few


@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K19")
def test_submit_pause_resume_cancel_and_run_now_need_no_poll(target: str, name: str) -> None:
    items: list[int] = []
    requested: queue.SimpleQueue[object] = queue.SimpleQueue()

    def jobs(coordinator: tenure.Coordinator) -> list[Any]:
        def charge(run: Run, item: int) -> None:
            run.step("charge", lambda key: items.append(item), key_ttl=3600)

        endless = tenure.job(coordinator, name, each=lambda run, after: [(after or 0) + 1], once_per="run")(charge)
        return [endless, tenure.scheduled(coordinator, f"{name}-yearly", cron="@yearly")(requested.put)]

    with workers(target, 2, jobs) as client:
        jobs(client)[0].submit("a")
        eventually(lambda: items, 20, "the loop has begun")
        client.jobs.pause(name)
        eventually(lambda: client.jobs.run(name, "a").state == "ready", 20, "the loop has stopped")
        paused_at = len(items)
        client.jobs.resume(name)
        eventually(lambda: len(items) > paused_at, 20, "the loop has continued")
        client.jobs.cancel(name, "a")
        cancelled_at = len(items)
        client.jobs.run_now(f"{name}-yearly")
        requested.get(timeout=20)
    # One call may have had its intent written before the cancellation.
    assert items == list(range(1, len(items) + 1))
    assert len(items) <= cancelled_at + 1


@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K18")
def test_idle_worker_steals_runs_from_busy_worker(target: str, name: str) -> None:
    may_end, done = threading.Event(), []

    def call(id: str) -> None:
        if id == "long":
            may_end.wait()
        done.append(id)

    with workers(target, 2, lambda each: [one_step(each, name, call, concurrency=1)]) as client:
        try:
            for id in ("long", *map(str, range(20))):
                one_step(client, name, print).submit(id)
            eventually(lambda: len(done) == 20, 20, "the short runs are done")
        finally:
            may_end.set()
    assert sorted(done) == sorted(["long", *map(str, range(20))])


@pytest.mark.usefixtures("no_polls")
def test_multi_page_backlog_runs_in_order_without_blocking_other_job(targets: Callable[[], str], name: str) -> None:
    target, done = targets(), []
    with tenure.connect(target) as client:
        job = tenure.job(client, name, concurrency=1)(lambda run: done.append(int(run.id)))
        for number in range(300):
            job.submit(str(number))
        other = tenure.job(client, f"{name}z")(lambda run: done.append(-1))
        other.submit("a")
        with other:
            eventually(lambda: done, 20, "the job behind the backlog has run")
        with job:
            eventually(lambda: len(done) == 301, 120, "the backlog is done")
    assert done == [-1, *range(300)]


def test_worker_reclaims_own_claim_restored_by_lost_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker's lease is still valid, so no other worker would ever take over the run."""
    monkeypatch.setattr(dispatcher, "POLL_S", 0.05)
    monkeypatch.setattr(dispatcher, "MARK_AFTER_S", 0.0)
    may_return, called = threading.Event(), []

    def call(id: str) -> None:
        called.append(id)
        may_return.wait(20)

    with tenure.local() as coordinator, one_step(coordinator, "job", call) as job:
        job.submit("a")
        records = coordinator.records

        def is_marked() -> bool:
            return any(entry.claimed_by for entry in without_loop(JobStorage(coordinator).open_entries("job")))

        eventually(lambda: called and is_marked(), 20, "the run's entry names its worker")
        before = [*records.list("job/run/"), *records.list("job/queue/")]
        may_return.set()
        eventually(lambda: not list(records.list("job/queue/")), 20, "the run is done")
        for key, record in before:
            records.put(key, record.value)
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 20, "the run is done again")
    assert called == ["a", "a"]
