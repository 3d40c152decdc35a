"""``run.raise_if_stopped`` ends long work at a cancellation or a shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Job, NonRetryableError, Run
from tenure.jobs.attempt import invocation, monitor
from tenure.jobs.decorators import definition_of
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.jobs.support_jobs import states

pytestmark = pytest.mark.shows("V39")

PATIENCE_S = 60
Work = Callable[[], object]


def in_thread_that_loses_errors(work: Work) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(work)


PLACES: dict[str, Callable[[Run, Work], object]] = {
    "between steps": lambda run, work: work(),
    "thread": lambda run, work: in_thread_that_loses_errors(work),
    "repeatable step": lambda run, work: run.step("work", lambda key: work(), at_least_once=True),
    "thread in step": lambda run, work: run.step(
        "work", lambda key: in_thread_that_loses_errors(work), at_least_once=True
    ),
    "step": lambda run, work: run.step("work", lambda key: work()),
    "step with key": lambda run, work: run.step("work", lambda key: work(), key_ttl=math.inf),
}


def export(coordinator: tenure.Coordinator, place: str, meanwhile: Callable[[Job], object], log: list[str]) -> Job:
    @tenure.job(coordinator, "job", max_attempts=1)
    def job(run: Run) -> None:
        def work() -> None:
            run.raise_if_stopped()
            log.append("began")
            meanwhile(job)
            with contextlib.suppress(Exception):
                run.raise_if_stopped()
            log.append("worked")

        PLACES[place](run, work)
        run.step("save", lambda key: log.append("saved"))

    return job


@pytest.mark.parametrize("place", PLACES)
def test_cancellation_ends_the_work_at_once_under_a_driver(tenure_fake: FakeCoordinator, place: str) -> None:
    log: list[str] = []
    with JobDriver(export(tenure_fake, place, lambda job: tenure_fake.jobs.cancel("job", "a"), log)) as driver:
        assert (driver.run("a").state, log) == ("cancelled", ["began"])


@pytest.mark.parametrize("place", PLACES)
def test_shutdown_interrupts_only_what_is_safe_to_repeat(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    monkeypatch.setattr(invocation, "HAND_BACK_AFTER_S", 0)
    log: list[str] = []
    with export(tenure_local, place, lambda job: definition_of(job).local.stopping.set(), log) as first:
        first.submit("a")
        eventually(lambda: log and states(tenure_local) == {"a": "ready"}, PATIENCE_S)
    run = tenure_local.jobs.run("job", "a")
    assert (run.attempts, run.failures) == (0, ())
    assert export(tenure_local, place, lambda job: None, log).run("a").state == "done"
    interrupted = [] if place in ("step", "step with key") else ["began"]
    assert log == [*interrupted, "began", "worked", "saved"]


@pytest.mark.parametrize("in_transaction", [True, False])
def test_step_that_has_lost_its_cancellation_is_not_done(
    tenure_fake: FakeCoordinator, tmp_path: Path, in_transaction: bool
) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        db.execute("CREATE TABLE rows (number)")

        @tenure.job(tenure_fake, "job")
        def job(run: Run) -> None:
            def write(key: str) -> None:
                db.execute("INSERT INTO rows VALUES (1)")
                tenure_fake.jobs.cancel("job", run.id)
                in_thread_that_loses_errors(run.raise_if_stopped)

            run.step("write", write, connection=db if in_transaction else None)

        with JobDriver(job) as driver:
            run = driver.run("a")
        assert (run.state, run.steps[0].outcome) == ("cancelled", "unknown")
        assert len(db.execute("SELECT * FROM rows").fetchall()) == (not in_transaction)


def test_short_work_finishes_during_a_shutdown(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(invocation, "HAND_BACK_AFTER_S", math.inf)
    log: list[str] = []
    with export(tenure_local, "between steps", lambda job: definition_of(job).local.stopping.set(), log) as job:
        job.submit("a")
        eventually(lambda: tenure_local.jobs.run("job", "a").state == "done", PATIENCE_S)
    assert log == ["began", "worked", "saved"]


@pytest.mark.parametrize("has_worker", [True, False])
def test_cancellation_by_another_process_ends_the_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_worker: bool
) -> None:
    monkeypatch.setattr(monitor, "CANCEL_POLL_S", 0.05)
    stopped = threading.Event()
    url = f"sqlite:///{tmp_path}/jobs.db"
    with tenure.connect(url, timeout=PATIENCE_S) as coordinator, tenure.connect(url, timeout=PATIENCE_S) as operator:

        @tenure.job(coordinator, "job")
        def job(run: Run) -> None:
            operator.jobs.cancel("job", run.id)
            try:
                for _ in range(100 * PATIENCE_S):
                    run.raise_if_stopped()
                    time.sleep(0.01)
            except BaseException:
                stopped.set()
                raise

        with job if has_worker else contextlib.nullcontext():
            (job.submit if has_worker else job.run)("a")
            assert stopped.wait(PATIENCE_S)
        assert operator.jobs.run("job", "a").state == "cancelled"


def test_coroutine_and_its_thread_stop(tenure_fake: FakeCoordinator) -> None:
    errors: list[Any] = []

    @tenure.aio.job(tenure_fake.aio, "job")
    async def job(run: AsyncRun) -> None:
        run.raise_if_stopped()
        await tenure_fake.aio.jobs.cancel("job", run.id)
        errors.extend(await asyncio.gather(asyncio.to_thread(run.raise_if_stopped), return_exceptions=True))
        run.raise_if_stopped()
        errors.append("went on")

    with JobDriver(job) as driver:
        assert driver.run("a").state == "cancelled"
    assert [type(each).__name__ for each in errors] == ["EndAttempt"]


def test_error_handler_is_not_stopped(tenure_fake: FakeCoordinator) -> None:
    handled: list[str] = []

    def on_error(run: Run, error: BaseException) -> None:
        run.raise_if_stopped()
        handled.append(str(error))

    @tenure.job(tenure_fake, "job", on_error=on_error)
    def job(run: Run) -> None:
        raise NonRetryableError("no data")

    assert (job.run("a").state, handled) == ("failed", ["no data"])
