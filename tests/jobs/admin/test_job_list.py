"""Tests that jobs, schedules, Celery beat entries and APScheduler jobs all appear in one job list."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
from tenure.integrations import _listing
from tenure.jobs.admin import api as admin
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY
from tests.support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

Work = Callable[[], object]
HOUR = 3600


@contextlib.contextmanager
def a_job(coordinator: tenure.Coordinator, every: float, work: Work, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with tenure.job(coordinator, "report", every=every, max_attempts=1)(lambda run: work()):
        yield "report"


@contextlib.contextmanager
def a_schedule(
    coordinator: tenure.Coordinator, every: float, work: Work, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    with tenure.scheduled(coordinator, "report", every=every)(lambda due: work()):
        yield "report"


@contextlib.contextmanager
def apscheduler(
    coordinator: tenure.Coordinator, every: float, work: Work, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    scheduler = pytest.importorskip("tenure.integrations.apscheduler", exc_type=ImportError).BackgroundScheduler(
        coordinator=coordinator
    )
    scheduler.add_job(work, "interval", seconds=every, id="the report", misfire_grace_time=None)
    scheduler.add_job(print, "date", run_date=datetime.now(timezone.utc) + timedelta(days=1), id="not periodic")
    scheduler.start()
    try:
        yield "the report"
    finally:
        scheduler.shutdown()


@contextlib.contextmanager
def celery(coordinator: tenure.Coordinator, every: float, work: Work, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    integration = pytest.importorskip("tenure.integrations.celery", exc_type=ImportError)
    app = pytest.importorskip("celery").Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update(
        result_expires=None,
        tenure_beat_name="shop",
        beat_schedule={"the report": {"task": "report", "schedule": every}},
    )
    monkeypatch.setattr(integration, "connect_as_configured", lambda settings: coordinator)
    monkeypatch.setattr(app, "send_task", lambda *args, **options: work())
    scheduler, stop = integration.Scheduler(app), threading.Event()

    def beat() -> None:
        while not stop.wait(scheduler.tick()):
            pass

    (thread := threading.Thread(target=beat)).start()
    try:
        eventually(lambda: scheduler._token, 20)
        yield "shop:the report"
    finally:
        stop.set()
        thread.join()
        scheduler.close()


KINDS = {"job": a_job, "schedule": a_schedule, "celery": celery, "apscheduler": apscheduler}


@pytest.fixture(autouse=True)
def _polls_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_listing, "POLL_S", 0.02)


@pytest.mark.parametrize("kind", KINDS)
def test_work_is_listed_when_it_starts_and_runs_once_for_each_request(
    coordinator: tenure.Coordinator, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, runs = coordinator.jobs, list[None]()
    with KINDS[kind](coordinator, 300 * DAY, lambda: runs.append(None), monkeypatch) as name:
        eventually(lambda: jobs.names() and jobs.state(name).next_run, 20)
        state = jobs.state(name)
        assert (jobs.names(), state.kind, state.runs, bool(state.times)) == ([name], kind, (), True)
        assert (
            timedelta(0)
            < (state.next_run or datetime.min) - datetime.now(timezone.utc)
            <= timedelta(days=300, seconds=1)
        )
        jobs.pause(name)
        for count in (1, 2):
            jobs.run_now(name)
            ended = ["sent" if kind == "celery" else "completed"] * count
            eventually(lambda ended=ended: [run.outcome for run in jobs.state(name).runs] == ended, 20)  # type: ignore[misc]
        state = jobs.state(name)
        assert (len(runs), state.requested, state.paused, state.next_run) == (2, False, True, None)
        assert {run.node_id for run in state.runs} == {coordinator.node_id}


@pytest.mark.parametrize("kind", KINDS)
def test_pause_skips_scheduled_runs_until_resume(
    tenure_local: tenure.Coordinator, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, runs = tenure_local.jobs, list[None]()

    def is_quiet() -> bool:
        before = len(runs)
        time.sleep(0.35)
        return len(runs) == before

    with KINDS[kind](tenure_local, 0.1, lambda: runs.append(None), monkeypatch) as name:
        eventually(lambda: runs, 20)
        jobs.pause(name)
        # A run may have been starting just as the job was paused.
        eventually(is_quiet, 20)
        count = len(runs)
        jobs.resume(name)
        eventually(lambda: len(runs) > count, 20)


@pytest.mark.parametrize("kind", ["job", "schedule", "apscheduler"])
def test_last_error_is_shown(tenure_local: tenure.Coordinator, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with KINDS[kind](tenure_local, DAY, lambda: 1 / 0, monkeypatch) as name:
        tenure_local.jobs.run_now(name)
        eventually(lambda: [run.outcome for run in tenure_local.jobs.state(name).runs] == ["failed"], 20)
        assert tenure_local.jobs.state(name).error == "ZeroDivisionError: division by zero"


def test_asyncio_scheduler_handles_run_now_and_unregisters_removed_job(
    tenure_local: tenure.Coordinator,
) -> None:
    integration = pytest.importorskip("tenure.integrations.apscheduler", exc_type=ImportError)

    async def main() -> None:
        scheduler, ran = integration.AsyncIOScheduler(coordinator=tenure_local), asyncio.Event()

        async def report() -> None:
            ran.set()

        scheduler.start()
        scheduler.add_job(report, "interval", days=1, id="report")
        await tenure_local.aio.jobs.run_now("report")
        await asyncio.wait_for(ran.wait(), 20)
        scheduler.remove_job("report")
        await asyncio.to_thread(eventually, lambda: not tenure_local.jobs.names(), 20)
        scheduler.shutdown()

    asyncio.run(main())


def test_waiting_run_does_not_block_later_scheduled_ones(tenure_fake: FakeCoordinator) -> None:
    errors = [OSError("no database")]

    @tenure.job(tenure_fake, "job", every=HOUR, backoff=(DAY, DAY))
    def job(run: Any) -> None:
        if errors:
            raise errors.pop()

    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(2 * HOUR)
    state = tenure_fake.jobs.state("job")
    assert ([run.outcome for run in state.runs], state.error) == (["completed", "waiting"], "OSError: no database")


@pytest.mark.parametrize("command", ["state", "pause", "resume", "run_now"])
def test_unknown_name_is_refused(
    tenure_local: tenure.Coordinator, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin, "REGISTRATION_RETRY_DELAYS_S", ())
    with pytest.raises(tenure.UsageError, match="no job is registered as 'typo'"):
        getattr(tenure_local.jobs, command)("typo")
    assert not list(tenure_local.records.list())


def test_requested_run_is_stopped_by_new_pause_but_not_by_second_request() -> None:
    fake = FakeCoordinator()
    commands: list[Any] = [fake.jobs.run_now, fake.jobs.pause, str, str]

    @tenure.job(fake, "job", every=DAY, backoff=(0, 0))
    def job(run: Any) -> None:
        commands.pop(0)("job")
        fake.clock.advance(1)
        if len(commands) >= 2:
            raise OSError("try again")

    with fake, JobDriver(job, raise_errors=False) as driver:
        fake.jobs.pause("job")
        fake.jobs.run_now("job")
        driver.advance(0)
        assert [run.attempts for run in fake.jobs.runs("job")] == [2]
        driver.advance(HOUR)
        assert (len(commands), fake.jobs.state("job").requested, fake.jobs.problems()) == (2, True, [])
        fake.jobs.resume("job")
        driver.advance(0)
        assert [run.outcome for run in fake.jobs.state("job").runs] == ["completed"] * 2
