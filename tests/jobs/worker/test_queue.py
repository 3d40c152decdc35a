"""Tests the number of requests and rows needed to find work on real servers, and that commands need no polling."""

from __future__ import annotations

import math
import queue
import statistics
import threading
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import psycopg
import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.index import Want
from tenure.core.promises import Promises
from tenure.jobs import Run
from tenure.jobs.execution import slots
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.worker import dispatcher
from tenure.jobs.worker.fetcher import Fetcher
from tenure.jobs.worker.rescuer import Rescuer
from tenure.runtime.steps import without_loop
from tenure.testing import eventually
from tests.jobs.support_queue import Counts, kinds, workers
from tests.jobs.worker.support_costs import (
    check_cost_with_a_backlog,
    check_cost_with_many_workers,
    one_step,
    until_waiting,
)
from tests.jobs.worker.support_costs import counts as counts
from tests.jobs.worker.support_costs import finished as finished
from tests.jobs.worker.support_costs import name as name
from tests.jobs.worker.support_costs import no_polls as no_polls
from tests.jobs.worker.support_costs import targets as targets
from tests.jobs.worker.support_costs import waiting as waiting

# This covers all of a worker's poll intervals, and each long run is polled for cancellation twice.
WINDOW_S = 60.0
STORES_IN_CAMPAIGN = [*(pytest.param(each, marks=pytest.mark.campaign) for each in ("postgresql", "redis")), "raft"]


@pytest.fixture
def target(targets: Callable[[], str]) -> str:
    return targets()


@pytest.mark.parametrize("count", [4])
@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K18")
def test_run_costs_at_most_seven_requests_and_no_more_with_many_workers(
    targets: Callable[[], str],
    name: str,
    counts: Counts,
    count: int,
    finished: queue.SimpleQueue[None],
    waiting: dict[object, set[str]],
) -> None:
    check_cost_with_many_workers(targets, name, counts, count, finished, waiting)


@pytest.mark.parametrize("count", [1000])
@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K18")
def test_cost_of_a_run_does_not_grow_with_the_backlog(
    targets: Callable[[], str],
    name: str,
    counts: Counts,
    count: int,
    waiting: dict[object, set[str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    check_cost_with_a_backlog(targets, name, counts, count, waiting, monkeypatch)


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


@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K19")
def test_submit_pause_resume_cancel_and_run_now_need_no_poll(target: str, name: str) -> None:
    events: queue.SimpleQueue[object] = queue.SimpleQueue()
    storages: dict[tenure.Coordinator, JobStorage] = {}

    def jobs(coordinator: tenure.Coordinator) -> list[Any]:
        storages[coordinator] = JobStorage(coordinator)

        @tenure.job(coordinator, name)
        def job(run: Run) -> None:
            events.put(run.id)
            if run.id == "endless" and run.lease.lost.wait(60):
                events.put("stopped")

        return [job, tenure.scheduled(coordinator, f"{name}-yearly", cron="@yearly")(events.put)]

    with workers(target, 2, jobs) as client:
        client.jobs.submit(name, "a")
        assert events.get(timeout=20) == "a"
        client.jobs.pause(name)
        eventually(lambda: sum(each.control(name).paused for each in storages.values()) == 2, 20)
        client.jobs.submit(name, "endless")
        client.jobs.resume(name)
        assert events.get(timeout=20) == "endless"
        client.jobs.cancel(name, "endless")
        assert events.get(timeout=20) == "stopped"
        client.jobs.run_now(f"{name}-yearly")
        events.get(timeout=20)


@pytest.mark.usefixtures("no_polls")
@pytest.mark.shows("K18")
def test_busy_worker_leaves_new_runs_to_an_idle_one(target: str, name: str) -> None:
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
def test_multi_page_backlog_runs_in_order_without_blocking_other_job(
    targets: Callable[[], str], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After a stall, a run that was claimed ahead would return to the queue, and start after the reserved ones.
    monkeypatch.setattr(slots, "AHEAD_WAIT_S", 60.0)
    target, done = targets(), []
    with tenure.connect(target) as client:
        job = tenure.job(client, name, concurrency=1)(lambda run: done.append(int(run.id)))
        job.submit_many([(str(number),) for number in range(150)])
        other = tenure.job(client, f"{name}z")(lambda run: done.append(-1))
        other.submit("a")
        with other:
            eventually(lambda: done, 20, "the job behind the backlog has run")
        with job:
            eventually(lambda: len(done) == 151, 120, "the backlog is done")
    assert done == [-1, *range(150)]


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("submitter", ["client", "worker"])
def test_run_needs_no_poll_if_the_woken_worker_is_frozen(
    target: str, name: str, submitter: str, waiting: dict[object, set[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, called, ignored = name + submitter, queue.SimpleQueue[str](), threading.Event()
    waiting_list, awake, real_take, real_woken = f"job/{name}", set[object](), Fetcher._take, Fetcher.woken

    async def take(fetcher: Fetcher) -> float:
        # A worker that has just started asks several times. It could find the run, or change its place on the list.
        is_asleep = waiting_list in waiting.get(own := fetcher._storage.backend, ()) and own not in awake
        return math.inf if is_asleep else await real_take(fetcher)

    def woken(fetcher: Fetcher, name: str) -> None:
        if name == waiting_list:
            awake.add(first._backend) if fetcher._storage.backend is first._backend else ignored.set()
        real_woken(fetcher, name)

    monkeypatch.setattr(Fetcher, "_take", take)
    monkeypatch.setattr(Fetcher, "woken", woken)
    with tenure.connect(target) as first, one_step(first, name, called.put) as job:
        until_waiting(waiting, waiting_list, 1)
        with tenure.connect(target) as client, tenure.connect(target) as last, one_step(last, name, print):
            until_waiting(waiting, waiting_list, 2)
            (job if submitter == "worker" else one_step(client, name, print)).submit("a")
            assert called.get(timeout=20) == "a"
            assert ignored.wait(20)


def test_idle_worker_polls_for_all_of_its_jobs_in_one_request(
    target: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, polls = BackendAccess.take, list[set[str]]()

    async def take(access: BackendAccess, wants: Sequence[Want]) -> Any:
        polls.append({want.name for want in wants} - {"outbox"})
        return await real(access, wants)

    monkeypatch.setattr(dispatcher, "POLL_S", 0.05)
    monkeypatch.setattr(BackendAccess, "take", take)
    lists = {f"job/{name}{number}" for number in range(20)}
    with workers(target, 1, lambda each: [one_step(each, f"{name}{number}", print) for number in range(20)]):
        eventually(lambda: polls[-5:] == [lists] * 5, 20, "five consecutive requests have asked for all jobs")


@pytest.mark.usefixtures("no_polls")
def test_runs_that_share_a_resource_start_in_order_on_several_workers(target: str, name: str) -> None:
    started: list[int] = []

    def define(coordinator: tenure.Coordinator) -> Any:
        return tenure.job(coordinator, name, resources=[f"{name}-ledger"])(lambda run: started.append(int(run.id)))

    with workers(target, 3, lambda each: [define(each)]) as client:
        holder = client.acquire(f"{name}-ledger", lease_time=60)
        assert holder is not None
        for number in range(15):
            define(client).submit(str(number))
        eventually(lambda: client.state(f"{name}-ledger").waiters == 3, 20, "all workers compete for the resource")
        holder.release()
        eventually(lambda: len(started) == 15, 60, "all runs have started")
    assert started == list(range(15))


@pytest.mark.usefixtures("no_polls")
def test_copies_of_a_job_in_one_process_stand_in_for_each_other(target: str, name: str) -> None:
    may_end, called = threading.Event(), queue.SimpleQueue[str]()

    def call(id: str) -> None:
        called.put(id)
        if id == "long":
            may_end.wait(60)

    with tenure.connect(target) as coordinator, one_step(coordinator, name, call, concurrency=1) as job:

        def execute(*ids: str) -> None:
            for id in ids:
                job.submit(id)
                assert called.get(timeout=20) == id

        with one_step(coordinator, name, call, concurrency=1):
            try:
                execute("long", "while one is busy", "again")
            finally:
                may_end.set()
        execute("after one has closed", "and again")


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("targets", ["postgresql"], indirect=True)
def test_outbox_wakes_one_worker_and_none_that_has_stopped(
    target: str, name: str, counts: Counts, finished: queue.SimpleQueue[None], waiting: dict[object, set[str]]
) -> None:
    notifications = []
    with (
        workers(target, 4, lambda each: [one_step(each, name, str)]) as client,
        psycopg.connect(target.partition("?")[0]) as connection,
    ):
        until_waiting(waiting, "outbox", 4)
        with one_step(client, name, str) as job:
            until_waiting(waiting, "outbox", 5)
        for number in range(9):
            before = counts.notifications
            job.submit(str(number), connection=connection)
            connection.commit()
            finished.get(timeout=20)
            notifications.append(counts.notifications - before)
    # One is for the row in the outbox, and one for the run.
    assert statistics.median(notifications) == 2


@pytest.mark.parametrize("targets", ["postgresql"], indirect=True)
def test_workers_delete_the_waiting_list_entries_of_dead_workers(target: str, name: str) -> None:
    url, namespace = target.partition("?")[0], target.rpartition("=")[2]
    with tenure.connect(target) as coordinator, psycopg.connect(url, autocommit=True) as connection:
        coordinator.jobs.names()
        connection.execute(
            "INSERT INTO tenure.tenure_waiting VALUES (%s, 'gone/run', 'dead', 1, '2020-01-01')", [namespace]
        )
        with one_step(coordinator, name, str):
            eventually(
                lambda: not connection.execute("SELECT FROM tenure.tenure_waiting WHERE client = 'dead'").rowcount, 40
            )


def test_worker_reclaims_own_claim_restored_by_lost_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker's lease is still valid, so no other worker would ever take over the run."""
    monkeypatch.setattr(dispatcher, "POLL_S", 0.05)
    real, writes, called = BackendAccess._write, list[Write](), list[str]()

    async def recorded(access: BackendAccess, write: Write) -> Any:
        if write.key == b"job/run/job/a":
            writes.append(write)
        return await real(access, write)

    monkeypatch.setattr(BackendAccess, "_write", recorded)
    with tenure.local() as coordinator, one_step(coordinator, "job", called.append) as job:
        job.submit("a")
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 20, "the run is done")
        claim = writes[1]._replace(expected_version=None)
        without_loop(real(BackendAccess(coordinator), claim))
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 20, "the run is done again")
    assert called == ["a", "a"]


@pytest.mark.parametrize(("records", "expected"), [("durable", 0), ("may_lose_writes", 1)])
def test_reconnecting_worker_lists_running_runs_only_if_old_claims_can_return(
    monkeypatch: pytest.MonkeyPatch, records: Any, expected: int
) -> None:
    checks, counted = list[str](), queue.SimpleQueue[list[str]]()
    monkeypatch.setattr(Rescuer, "check", lambda _: checks.append("running runs"))
    monkeypatch.setattr(JobStorage, "doubt_writes", lambda _: checks.append("own writes"))

    def reconnect() -> None:
        (worker,) = dispatcher._dispatchers[coordinator._backend].values()
        checks.clear()
        with mock.patch.object(worker, "backend", mock.Mock(promises=Promises("store", records=records))):
            worker._woken("")
        counted.put(list(checks))

    with tenure.local() as coordinator, one_step(coordinator, "job", str):
        coordinator._backend.loop.post(reconnect)
        assert counted.get(timeout=60) == ["own writes", *["running runs"] * expected]
