"""Sample jobs of a small shop for the dashboard tests.

Their history is written directly to the records, but the in-doubt run and the running one are really executed.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any
from unittest import mock

import tenure
from tenure.jobs.model.records import (
    HISTORY_LENGTH,
    Cursor,
    JobHistory,
    Owner,
    Registration,
    Skip,
    Summary,
    WorkerRecord,
)
from tenure.jobs.model.times import Plan, run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime.masking import describe
from tenure.runtime.steps import without_loop
from tests.support import eventually

NODES = ("web-1:811", "web-2:4711", "web-3:92")
BANK = "502 Bad Gateway from https://shop:hunter2@rates.example/v2/daily"
DAY_S = 86_400


def past(
    coordinator: tenure.Coordinator, about: Registration, apart_s: int, takes_s: float, *, failed: tuple[int, ...] = ()
) -> None:
    """Register a job with a history of finished runs. ``failed`` lists the failed ones by index, newest first."""
    storage, rng, history = JobStorage(coordinator), random.Random(about.name), JobHistory()
    newest = int(storage.now() - 1.4 * takes_s) // apart_s * apart_s
    # No worker runs these jobs, so use a large jitter to keep them from becoming overdue during a test.
    without_loop(storage.register(replace(about, jitter_ms=3_600_000)))
    for back in reversed(range(HISTORY_LENGTH)):
        began, took, node = newest - back * apart_s, takes_s * rng.uniform(0.6, 1.4), rng.choice(NODES)
        run = Summary(run_id(began * 1000), "done", began + took, began, began * 1000, node, 1)
        history.add(replace(run, state="failed", error=describe(ConnectionError(BANK))) if back in failed else run)
    earlier_ms = (newest - 30 * apart_s) * 1000
    skipped = [Skip(earlier_ms, earlier_ms + 2000 * apart_s, "paused")] if failed else []
    # Keep the next scheduled time in the future, even if the latest run would still be in progress.
    last_ms = int(storage.now()) // apart_s * apart_s * 1000
    without_loop(storage.write(about.name, history))
    without_loop(storage.write(about.name, Cursor(last_ms, last_ms + apart_s * 1000, skipped=skipped)))


@contextlib.contextmanager
def idle_worker(coordinator: tenure.Coordinator, node_id: str, names: Iterable[str]) -> Iterator[None]:
    """Register a worker that advertises these jobs but never executes them."""
    storage = JobStorage(coordinator)
    lease = coordinator.acquire(storage.new_worker_name(), lease_time=600)
    assert lease is not None
    try:
        without_loop(storage.advertise(WorkerRecord(Owner(lease.name, lease.token), node_id, dict.fromkeys(names, 1))))
        yield
    finally:
        lease.release()


def timed(name: str, kind: Any, every: int | None = None, cron: str | None = None) -> Registration:
    plan = Plan(every, cron, 0, "latest")
    return Registration(name, kind, str(plan), plan.every_ms, cron, version=1 if kind == "job" else None)


def _receipt(run: Any, address: str) -> None:
    def send(key: str) -> None:
        if address == "slow":
            raise TimeoutError("the mail server did not answer within 30 s")

    run.step("render", lambda key: "receipt.pdf")
    run.step("send-mail", send)
    time.sleep(0.01)


@contextlib.contextmanager
def shop(url: str) -> Iterator[tenure.Coordinator]:
    with mock.patch("socket.gethostname", return_value="web-2"), tenure.connect(url) as coordinator:
        past(coordinator, timed("exchange-rates", "schedule", 900), 900, 1.8, failed=(0, 1, 2, 11))
        past(coordinator, timed("billing", "job", cron="0 0 * * *"), DAY_S, 260)
        past(coordinator, timed("database-backup", "schedule", cron="0 0 * * *"), DAY_S, 740)
        past(coordinator, timed("search-index", "job", 3600), 3600, 41)
        past(coordinator, timed("sync-inventory", "schedule", 300), 300, 6.5, failed=(7,))
        past(
            coordinator,
            Registration("expire-sessions", "apscheduler", "interval[0:10:00]", owner="apscheduler"),
            600,
            0.3,
        )
        receipts = tenure.job(coordinator, "receipts", backoff=(0, 0))(_receipt)
        for number in range(4811, 4824):
            receipts.run(f"order-{number}", "ada")
        eventually(lambda: receipts.run("order-4824", "slow").state == "in_doubt", 60)
        without_loop(JobStorage(coordinator).record_history("receipts"))
        simulated = ("exchange-rates", "database-backup", "search-index", "sync-inventory", "receipts")
        over = threading.Event()

        @tenure.job(coordinator, "billing", cron="0 0 * * *")
        def billing(run: Any) -> None:
            run.step("charge", lambda key: over.wait(600))

        coordinator.jobs.run_now("billing")
        with billing, idle_worker(coordinator, NODES[0], simulated), idle_worker(coordinator, NODES[2], simulated):
            try:
                eventually(lambda: any(run.steps for run in coordinator.jobs.runs("billing")), 60)
                yield coordinator
            finally:
                over.set()


@contextlib.contextmanager
def crowded(coordinator: tenure.Coordinator) -> Iterator[None]:
    """Provide 1,000 jobs, of which 25 have failed, 10,000 leases and fifty events a second."""
    stop = threading.Event()

    def cause_events() -> None:
        while not stop.wait(0.04):
            tenure.LeaderElector(coordinator).run_if_leader("busy", lambda: None)

    def report(number: int) -> None:
        about = timed(f"report-{number}", "schedule" if number % 4 else "job", DAY_S)
        past(coordinator, about, DAY_S, 5, failed=(0,) * (number % 40 == 1))

    with ThreadPoolExecutor(32) as pool, contextlib.ExitStack() as stack:
        list(pool.map(report, range(1000)))
        names = [f"tenant/{number}" for number in range(10_000)]
        for at in range(0, len(names), 64):
            held = coordinator.acquire_all(names[at : at + 64], lease_time=300)
            assert held is not None
            stack.callback(held.release)
        stack.enter_context(idle_worker(coordinator, "web-1", [f"report-{number}" for number in range(1000)]))
        stack.callback(stop.set)
        pool.submit(cause_events)
        yield
