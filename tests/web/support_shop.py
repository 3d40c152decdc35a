"""The jobs of a small shop. Their past is written into the records. What is failing, in doubt or running is real."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest import mock

import tenure
from tenure.core.jobs.ledger import Ledger, Store
from tenure.core.jobs.registry import About, register
from tenure.core.jobs.runs import Marker
from tenure.core.jobs.schedules import RUNS_KEPT, RunLog, log_key, run_id
from tenure.core.jobs.times import Plan
from tenure.core.runtime.steps import without_loop
from tests.support import eventually

NODES = ("web-1:811", "web-2:4711", "web-3:92")
BANK = "502 Bad Gateway from https://shop:hunter2@rates.example/v2/daily"
DAY_S = 86_400


def past(
    coordinator: tenure.Coordinator, about: About, apart_s: int, takes_s: float, *, failed: tuple[int, ...] = ()
) -> None:
    """Register ``about`` with some runs. ``failed`` counts from the newest, which is 0."""
    dice, log, newest = random.Random(about.name), RunLog(), int(time.time()) // apart_s * apart_s
    # No process runs these, and none may become overdue during a test.
    without_loop(register(Store(coordinator), replace(about, jitter_ms=3_600_000)))
    for back in reversed(range(RUNS_KEPT)):
        began, took, node = newest - back * apart_s, takes_s * dice.uniform(0.6, 1.4), dice.choice(NODES)
        log = log.begin(began * 1000, began * 1000, began * 1000, node, 1)
        error = ConnectionError(BANK) if back in failed else None
        log = log.end(
            round((began + took) * 1000),
            "failed" if error else "sent" if about.kind == "celery" else "completed",
            error,
        )
        if about.kind == "job":
            ledger, id = Ledger(coordinator, about.name), run_id(began * 1000)
            marker = Marker(id, id, began + took, 1, due_ms=began * 1000, began=began, node_id=node, items=120)
            without_loop(ledger.write(ledger.key("done", id), marker))
    next_ms = (newest + apart_s) * 1000 if about.owner else None
    coordinator.records.put(log_key(about.name), RunLog(log.last_ms, log.runs, log.error, next_ms).encode())


def timed(name: str, kind: Any, every: int | None = None, cron: str | None = None) -> About:
    return About.of(name, kind, Plan(every, cron, 0, "latest"), 1 if kind == "job" else None)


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
        past(coordinator, About("expire-sessions", "apscheduler", "interval[0:10:00]", owner="apscheduler"), 600, 0.3)
        receipts = tenure.job(coordinator, "receipts", options=tenure.JobOptions(backoff=(0, 0)))(_receipt)
        for number in range(4811, 4824):
            receipts.run(f"order-{number}", "ada")
        while receipts.run("order-4824", "slow").state != "in_doubt":
            pass
        over = threading.Event()

        @tenure.job(coordinator, "billing", cron="0 0 * * *", each=lambda run, after: range((after or 0) + 1, 121))
        def billing(run: Any, customer: int) -> None:
            if customer == 75:
                run.step("charge", lambda key: over.wait(600))

        coordinator.jobs.run_now("billing")
        with billing:
            try:
                eventually(lambda: any(run.after == 74 for run in coordinator.jobs.runs("billing")), 60)
                yield coordinator
            finally:
                over.set()
