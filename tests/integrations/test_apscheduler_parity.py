"""Check that APScheduler produces the same runs, events and job settings with and without tenure.

The tests use a simulated clock.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.integrations._run_claims import RunClaims
from tests.support import eventually

# Older APScheduler releases import modules that newer setuptools releases deprecate.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
pytest.importorskip("apscheduler")
pytest.importorskip("sqlalchemy")
time_machine = pytest.importorskip("time_machine")

from apscheduler import events  # noqa: E402
from apscheduler.triggers.combining import OrTrigger  # noqa: E402
from apscheduler.triggers.cron import CronTrigger  # noqa: E402

from tenure.integrations import apscheduler as integration  # noqa: E402

ZONE = "Europe/Berlin"
# One day before each daylight saving time change in Berlin.
SPRING, AUTUMN = (datetime(2025, month, day, 0, 7, tzinfo=timezone.utc) for month, day in ((3, 29), (10, 25)))
# The start and end of each scheduler process, in hours since the first start.
UPTIMES = [(0, 20), (20, 36), (49, 62)]
Release = Callable[[Any, str], None]


def work(*args: object, **kwargs: object) -> str:
    return f"{args} {kwargs}"


def fail() -> None:
    raise ValueError("as planned")


def in_memory(scheduler: Any, url: str) -> None:
    add = scheduler.add_job
    add(work, "cron", hour=9, id="morning", args=[1], kwargs={"all": True}, replace_existing=True)
    add(work, "cron", hour=2, minute=45, id="night", coalesce=False, misfire_grace_time=None, replace_existing=True)
    add(fail, "interval", hours=7, id="fails", name="other name", max_instances=2, replace_existing=True)
    add(work, "interval", hours=9, id="at-start", next_run_time=datetime.now(timezone.utc), replace_existing=True)
    add(
        work,
        "interval",
        hours=3,
        id="ends",
        end_date=datetime.now(timezone.utc) + timedelta(hours=7),
        replace_existing=True,
    )
    add(work, "date", run_date=datetime.now(timezone.utc) + timedelta(hours=4), id="once", replace_existing=True)
    add(work, "interval", hours=1, id="paused", next_run_time=None, replace_existing=True)
    add(
        work,
        OrTrigger([CronTrigger(hour=5, timezone=ZONE), CronTrigger(hour=6, timezone="UTC")]),
        id="or",
        replace_existing=True,
    )
    add(work, "interval", hours=11, id="no-executor", executor="missing", replace_existing=True)
    scheduler.scheduled_job("cron", hour=12, id="decorated")(work)


def in_a_database(scheduler: Any, url: str) -> None:
    scheduler.add_jobstore("sqlalchemy", url=url)
    in_memory(scheduler, url)


def only_stored(scheduler: Any, url: str) -> None:
    scheduler.add_jobstore("sqlalchemy", url=url)


def configured(scheduler: Any, url: str) -> None:
    scheduler.configure(
        {
            "apscheduler.timezone": "America/New_York",
            "apscheduler.jobstores.stored": {"type": "sqlalchemy", "url": url},
            "apscheduler.executors.small": {
                "class": "apscheduler.executors.pool:ThreadPoolExecutor",
                "max_workers": "1",
            },
            "apscheduler.job_defaults.coalesce": "false",
            "apscheduler.job_defaults.max_instances": "3",
        }
    )
    scheduler.add_job(work, "cron", hour="*/6", id="same", jobstore="stored", executor="small", replace_existing=True)
    scheduler.add_job(work, "cron", hour="*/6", id="same", args=["in memory"])
    scheduler.add_job(work, "interval", hours=13, jobstore="stored", name="without an id")


def one_job(function: str, trigger: str, **options: Any) -> Release:
    def release(scheduler: Any, url: str) -> None:
        scheduler.add_jobstore("sqlalchemy", url=url)
        # Simulate a rename by defining only the function name that this release uses.
        globals().pop("old_name", None), globals().pop("new_name", None)
        globals()[function] = work
        scheduler.add_job(f"{__name__}:{function}", trigger, id="job", replace_existing=True, **options)

    return release


# The releases of each application. Each restart deploys the next release in the list.
PROGRAMS: dict[str, list[Release]] = {
    "memory": [in_memory],
    "database": [in_a_database, in_a_database, only_stored],
    "configured": [configured],
    "renamed": [one_job("old_name", "interval", hours=6), one_job("new_name", "interval", hours=6)],
    "start-date": [one_job("old_name", "interval", hours=6, start_date=f"2025-01-01 0{hour}:00:00") for hour in (1, 3)],
    "zone": [one_job("old_name", "cron", hour=9, timezone=zone) for zone in (ZONE, "Asia/Tokyo")],
}


@contextmanager
def started(scheduler: Any, kind: str) -> Iterator[None]:
    """Run a scheduler of any kind in the background for the duration of the block."""
    stop = threading.Event()

    async def on_a_loop() -> None:
        scheduler.start()
        await asyncio.to_thread(stop.wait)
        scheduler.shutdown()
        await asyncio.sleep(0)

    thread = threading.Thread(target=(lambda: asyncio.run(on_a_loop())) if kind == "AsyncIO" else scheduler.start)
    thread.start()
    try:
        eventually(lambda: scheduler.running, 10.0, "the scheduler has started")
        if kind == "Background":
            thread.join()
        yield
    finally:
        stop.set()
        if kind != "AsyncIO" and scheduler.running:
            scheduler.shutdown()
        thread.join()


class History:
    """Creates schedulers, advances the clock from one run to the next, and records their events."""

    def __init__(self, clock: Any, kind: str, directory: Path, coordinator: tenure.Coordinator | None) -> None:
        self.clock, self.kind, self.coordinator = clock, kind, coordinator
        self.url = f"sqlite:///{directory}/{coordinator is None}.sqlite"
        self.seen: list[str] = []
        self.lock = threading.Lock()
        # The number of runs that have been submitted but have not finished.
        self.open = 0
        # APScheduler reports submissions only at the end of a round, so ``open`` is wrong during one.
        self.round = threading.Lock()

    def make(self, release: Release) -> Any:
        name = f"{self.kind}Scheduler"
        if self.coordinator is None:
            scheduler = getattr(import_module(f"apscheduler.schedulers.{self.kind.lower()}"), name)(timezone=ZONE)
        else:
            scheduler = getattr(integration, name)(timezone=ZONE, coordinator=self.coordinator)
        process_jobs = scheduler._process_jobs

        def locked_round() -> Any:
            with self.round:
                return process_jobs()

        scheduler._process_jobs = locked_round
        scheduler.add_listener(self.note)
        release(scheduler, self.url)
        return scheduler

    def note(self, event: Any) -> None:
        fields = {name: str(value) for name, value in vars(event).items() if name != "traceback"}
        # Strip the random ids that APScheduler generates.
        fields["job_id"] = fields.get("job_id", "")[:31].rstrip("0123456789abcdef")
        if event.code == events.EVENT_JOB_SUBMITTED and self.kind == "AsyncIO":
            fields["on_the_loop"] = str(asyncio._get_running_loop() is not None)
        with self.lock:
            self.seen.append(f"{datetime.now(timezone.utc)} {fields}")
            self.open += len(event.scheduled_run_times) if event.code == events.EVENT_JOB_SUBMITTED else 0
            self.open -= isinstance(event, events.JobExecutionEvent)

    def run(self, scheduler: Any, until: datetime) -> None:
        def following() -> datetime:
            times = [job.next_run_time.astimezone(timezone.utc) for job in scheduler.get_jobs() if job.next_run_time]
            return min([*times, until + timedelta(seconds=1)])

        def settled() -> bool:
            with self.round:
                return following() > datetime.now(timezone.utc) and not self.open

        while True:
            scheduler.wakeup()
            eventually(settled, 10.0, "all due jobs have run")
            if following() > until:
                break
            self.clock.move_to(following())
        self.clock.move_to(until)

    def of(self, releases: list[Release], first: datetime) -> list[str]:
        for number, (begin, end) in enumerate(UPTIMES):
            self.clock.move_to(first + timedelta(hours=begin))
            scheduler = self.make(releases[number % len(releases)])
            with started(scheduler, self.kind):
                self.run(scheduler, first + timedelta(hours=end))
                for job in scheduler.get_jobs():
                    settings = (
                        job.name,
                        job.trigger,
                        job.next_run_time,
                        job.misfire_grace_time,
                        job.coalesce,
                        job.max_instances,
                    )
                    self.seen.append(f"{number} {settings}")
        return sorted(self.seen)


@pytest.fixture
def clock() -> Iterator[Any]:
    with time_machine.travel(SPRING, tick=False) as traveller:
        yield traveller


CASES = [("Background", program, AUTUMN) for program in PROGRAMS]
CASES += [("Blocking", "memory", SPRING), ("AsyncIO", "memory", AUTUMN), ("AsyncIO", "database", SPRING)]


@pytest.mark.shows("J13", "J15", "J24")
@pytest.mark.parametrize(
    ("kind", "program", "first"), CASES, ids=lambda value: f"{value:%b}" if isinstance(value, datetime) else value
)
def test_scheduler_behaves_like_plain_apscheduler(
    kind: str, program: str, first: datetime, clock: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    alone = History(clock, kind, tmp_path, None).of(PROGRAMS[program], first)
    assert len(alone) > 15
    with tenure.local() as coordinator:
        assert History(clock, kind, tmp_path, coordinator).of(PROGRAMS[program], first) == alone
    assert not [line for line in caplog.records if line.levelno >= logging.WARNING and line.name.startswith("tenure")]


@pytest.mark.quick
@pytest.mark.shows("J14")
@pytest.mark.parametrize("kind", ["Background", "AsyncIO"])
def test_next_leader_does_not_repeat_in_memory_jobs(kind: str, clock: Any, tmp_path: Path) -> None:
    ran: list[str] = []

    def release(scheduler: Any, url: str) -> None:
        scheduler.add_job(ran.append, "interval", seconds=10, args=["interval"], id="interval")
        scheduler.add_job(
            ran.append, "cron", minute=8, jitter=20, args=["jitter"], id="jitter", misfire_grace_time=None
        )
        scheduler.add_job(
            ran.append, "date", run_date=datetime.now(timezone.utc) + timedelta(seconds=79), args=["once"], id="once"
        )

    with tenure.local() as coordinator:
        history = History(clock, kind, tmp_path, coordinator)
        first = history.make(release)
        clock.shift(3)
        second = history.make(release)
        leading = started(first, kind)
        leading.__enter__()
        eventually(lambda: first.is_leader, 10.0, "the first scheduler leads")
        with started(second, kind):
            history.run(first, SPRING + timedelta(seconds=82))
            leading.__exit__(None, None, None)
            assert sorted(ran) == ["interval"] * 8 + ["jitter", "once"]
            history.run(second, SPRING + timedelta(seconds=89))
            assert len(ran) == 10
            history.run(second, SPRING + timedelta(seconds=90))
            assert ran[10:] == ["interval"]


@pytest.mark.parametrize(("options", "runs"), [({}, 1), ({"misfire_grace_time": 2}, 0)], ids=["default", "explicit"])
def test_run_delayed_by_failover_misfires_only_with_explicit_grace_time(
    options: dict[str, int], runs: int, clock: Any, tmp_path: Path
) -> None:
    ran: list[int] = []
    with tenure.local() as coordinator:
        dead_leader = coordinator.acquire("apscheduler")
        assert dead_leader is not None
        history = History(clock, "Background", tmp_path, coordinator)
        scheduler = history.make(
            lambda scheduler, url: scheduler.add_job(ran.append, "date", args=[1], id="once", **options)
        )
        with started(scheduler, "Background"):
            clock.shift(3)
            dead_leader.release()
            history.run(scheduler, SPRING + timedelta(seconds=4))
    assert len(ran) == runs


def test_runs_that_were_caught_up_together_are_not_claimed_again(tenure_local: tenure.Coordinator) -> None:
    scheduler = import_module("apscheduler.schedulers.background").BackgroundScheduler(timezone="UTC")
    job = scheduler.add_job(
        work, "interval", hours=1, next_run_time=SPRING, coalesce=False, misfire_grace_time=None, max_instances=1
    )
    for expected in (3, 0):
        with tenure_local.acquire("scheduler") or pytest.fail("not granted") as lease:
            claims = RunClaims(tenure_local.records, "scheduler")
            assert len(claims.claim(job, "default", SPRING + timedelta(hours=2), lease, None).times) == expected
