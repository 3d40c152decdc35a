"""The cases, written with the API that the documentation teaches. Each warms up before it measures."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import tenure
from bench.breadth.trial import Trial
from tenure.core.limits import RENEWED_LEASE_S
from tenure.jobs import Job, Run

CONCURRENCY = 16
REPEATS = 10
RUNS_WITH_STEPS = 3
RESULT = "x" * 300
# Hexadecimal digits are about as hard to compress as real data.
LARGE_ARGUMENT = random.Random(1).randbytes(7_500).hex()
NEW_ORDER = "INSERT INTO orders VALUES (1)"
HOUR_S = 3600
# Each lease is renewed once in this time.
REST_S = RENEWED_LEASE_S / 3
POLL_S = 0.01


def names(count: int) -> list[str]:
    return [f"name-{number}" for number in range(count)]


def locks(trial: Trial) -> None:
    with tenure.connect(trial.url) as coordinator:
        lock_each(trial, partial(tenure.Lock, coordinator))


def lock_each(trial: Trial, lock: Callable[[str], Any]) -> None:
    with lock("first"):
        pass
    with trial.measure("Lock", trial.size, "lock"):
        for name in names(trial.size):
            with lock(name):
                pass


async def locks_async(trial: Trial) -> None:
    async with tenure.aio.connect(trial.url) as coordinator:
        async with tenure.aio.Lock(coordinator, "first"):
            pass
        with trial.measure("aio Lock", trial.size, "lock"):
            for name in names(trial.size):
                async with tenure.aio.Lock(coordinator, name):
                    pass


def acquire_all(trial: Trial) -> None:
    def acquire_and_release() -> None:
        leases = coordinator.acquire_all(names(trial.size))
        assert leases is not None, "free names were not granted"
        leases.release()

    with tenure.connect(trial.url) as coordinator:
        acquire_and_release()
        with trial.measure("acquire_all", REPEATS * trial.size, "name"):
            for _ in range(REPEATS):
                acquire_and_release()


def rate_limit(trial: Trial) -> None:
    """Measure the last calls that a period admits, because a busy limit is always nearly full."""
    with tenure.connect(trial.url) as coordinator:
        limit = tenure.Limit(coordinator, "api", at_most=trial.size, per=HOUR_S)
        call: Callable[[], None] = limit(lambda: None)
        measured = min(REPEATS, trial.size)
        for _ in range(trial.size - measured):
            call()
        with trial.measure("rate limit", measured, "call"):
            for _ in range(measured):
                call()


def rest(trial: Trial, name: str, leases: list[Any]) -> None:
    # The leases were granted together, so put their burst of renewals in the middle of the measurement.
    time.sleep(REST_S / 2)
    with trial.measure(name, len(leases) * REST_S, "lease-second"):
        time.sleep(REST_S)
    lost = sum(lease.remaining() <= 0 for lease in leases)
    assert not lost, f"{lost} of {len(leases)} leases were lost"


def held(trial: Trial) -> None:
    acquire = partial(tenure.connect(trial.url).acquire, lease_time=RENEWED_LEASE_S, auto_extend=True)
    rest(trial, "held leases", [acquire(name) for name in names(trial.size)])


def supervisor(trial: Trial) -> None:
    keys, leases = frozenset(names(trial.size)), {}

    def work(key: str) -> None:
        leases[key] = tenure.current_lease()

    service = tenure.Supervisor(tenure.connect(trial.url), keys.copy, work, pause=HOUR_S)
    service.start()
    while len(leases) < len(keys):
        time.sleep(POLL_S)
    rest(trial, "supervisor at rest", list(leases.values()))


def empty_job(coordinator: tenure.Coordinator) -> Job:
    return tenure.job(coordinator, "task")(lambda run, number: None)


def submit_each(trial: Trial, submit: Callable[[int], object], submit_many: Callable[[range], object]) -> None:
    submit(0)
    with trial.measure("submit", trial.size, "run"):
        for number in range(1, trial.size + 1):
            submit(number)
    with trial.measure("submit_many", trial.size, "run"):
        submit_many(range(trial.size + 1, 2 * trial.size + 1))


def submit(trial: Trial) -> None:
    with tenure.connect(trial.url) as coordinator:
        job = empty_job(coordinator)
        submit_each(trial, lambda id: job.submit(id, id), lambda ids: job.submit_many((id, id) for id in ids))


async def submit_async(trial: Trial) -> None:
    async def task(run: Any, number: int) -> None:
        pass

    async with tenure.aio.connect(trial.url) as coordinator:
        job = tenure.aio.job(coordinator, "task")(task)
        await job.submit(-1, -1)
        with trial.measure("aio submit", trial.size, "run"):
            for number in range(trial.size):
                await job.submit(number, number)


def application_database(trial: Trial) -> closing[Any]:
    """Connect to the application's own database, which is the store on PostgreSQL, and otherwise an SQLite file."""
    db: Any
    if trial.backend == "postgresql":
        import psycopg

        db = psycopg.connect(trial.url)
    else:
        db = sqlite3.connect(trial.directory / "shop.db", check_same_thread=False)
    db.execute("CREATE TABLE orders (id integer)")
    db.commit()
    return closing(db)


def submit_in_transaction(trial: Trial) -> None:
    def place_order(number: int) -> None:
        db.execute(NEW_ORDER)
        job.submit(number, number, connection=db)
        db.commit()

    with tenure.connect(trial.url) as coordinator, application_database(trial) as db:
        job = empty_job(coordinator)
        place_order(-1)
        with trial.measure("submit(connection=)", trial.size, "run"):
            for number in range(trial.size):
                place_order(number)


def work_off(
    trial: Trial,
    name: str,
    runs: int,
    body: Callable[[Run, object], object],
    steps: int = 0,
    text: str = "",
    **options: Any,
) -> None:
    """Measure a worker from its start until it has stored the outcome of each run of a backlog."""
    ended = threading.Semaphore(0)

    def task(run: Run, argument: object) -> None:
        try:
            body(run, argument)
        finally:
            ended.release()

    with tenure.connect(trial.url) as coordinator:
        job = tenure.job(coordinator, "task", **{"concurrency": CONCURRENCY, "max_attempts": 1, **options})(task)
        job.run("first", -1)
        ended.acquire()
        job.submit_many((number, text or number) for number in range(runs))
        with trial.measure(name, runs * (steps or 1), "step" if steps else "run"), job:
            for _ in range(runs):
                ended.acquire()
        left = [run.state for run in coordinator.jobs.runs("task")]
        assert left == (["failed"] * (runs + 1) if body is fail else []), f"{len(left)} runs are left as {set(left)}"


def fail(run: object, argument: object) -> None:
    raise ConnectionError("the service is down")


def runs(trial: Trial) -> None:
    work_off(trial, "empty runs", trial.size, lambda run, argument: None)


def failing_runs(trial: Trial) -> None:
    work_off(trial, "failing runs", trial.size, fail)


def steps(trial: Trial, title: str = "steps", text: str = "") -> None:
    def body(run: Run, argument: object) -> None:
        for name in names(trial.size):
            run.step(name, lambda key: RESULT, key_ttl=HOUR_S)

    work_off(trial, title, RUNS_WITH_STEPS, body, trial.size, text)


def steps_with_arguments(trial: Trial) -> None:
    steps(trial, "steps, 15 kB of arguments", LARGE_ARGUMENT)


def steps_in_transaction(trial: Trial) -> None:
    def body(run: Run, argument: object) -> None:
        for name in names(trial.size):
            run.step(name, lambda key: db.execute(NEW_ORDER).rowcount, connection=db)

    with application_database(trial) as db:
        work_off(trial, "steps(connection=)", RUNS_WITH_STEPS, body, trial.size, concurrency=1)


async def work_off_async(trial: Trial, name: str, runs: int, steps: int) -> None:
    ended = asyncio.Semaphore(0)

    async def call(key: str) -> str:
        return RESULT

    async def task(run: Any) -> None:
        for step in names(steps):
            await run.step(step, call, key_ttl=HOUR_S)
        ended.release()

    async with tenure.aio.connect(trial.url) as coordinator:
        job = tenure.aio.job(coordinator, "task", concurrency=CONCURRENCY)(task)
        await job.run("first")
        await ended.acquire()
        await job.submit_many((number,) for number in range(runs))
        with trial.measure(name, runs * (steps or 1), "step" if steps else "run"):
            async with job:
                for _ in range(runs):
                    await ended.acquire()
        assert not any(await coordinator.jobs.runs("task")), "some runs are not done"


async def runs_async(trial: Trial) -> None:
    await work_off_async(trial, "aio empty runs", trial.size, 0)


async def steps_async(trial: Trial) -> None:
    await work_off_async(trial, "aio steps", RUNS_WITH_STEPS, trial.size)


@contextmanager
def with_history(trial: Trial) -> Iterator[tuple[tenure.Coordinator, Job]]:
    """Yield a job with ``size`` delayed runs, and as many that have run, of which every tenth has failed."""
    ended = threading.Semaphore(0)

    def task(run: Run, number: int) -> None:
        ended.release()
        if number % 10 == 0:
            fail(run, number)

    with tenure.connect(trial.url) as coordinator:
        job = tenure.job(coordinator, "task", concurrency=CONCURRENCY, max_attempts=1)(task)
        job.submit_many((number, number) for number in range(trial.size))
        job.submit_many(((name, 1) for name in names(trial.size)), delay=HOUR_S)
        with job:
            for _ in range(trial.size):
                ended.acquire()
        yield coordinator, empty_job(coordinator)


def history(trial: Trial) -> None:
    """Measure everything that reads a job's runs. A listing of all runs is divided by the size, and the rest is not."""
    from starlette.testclient import TestClient

    from tenure.web import app

    with with_history(trial) as (coordinator, job):
        jobs = coordinator.jobs
        reads: dict[str, Callable[[], object]] = {
            "jobs.state": lambda: jobs.state("task"),
            "jobs.run": lambda: jobs.run("task", 0),
            "jobs.find": lambda: jobs.find("task", limit=10),
            "jobs.failures": lambda: jobs.failures("task"),
            "problems": coordinator.problems,
        }
        for name, read in reads.items():
            read()
            with trial.measure(name, 3, "call"):
                for _ in range(3):
                    read()
        with trial.measure("jobs.runs", trial.size, "run"):
            list(jobs.runs("task"))
        for path in ("problems", "jobs", "job", "runs", "failures"):
            # A new application has nothing in its caches.
            with TestClient(app(coordinator, insecure=True)) as browser:
                browser.get("/healthz")
                with trial.measure(f"GET /api/{path}", 1, "call"):
                    browser.get(f"/api/{path}", params={"name": "task"}).raise_for_status()
        for words in ("health", "jobs show task", "jobs failures task"):
            command = [sys.executable, "-m", "tenure", *words.split(), "--connect", trial.url]
            with trial.measure(f"tenure {words.removesuffix(' task')}", 1, "call", in_child=True):
                done = subprocess.run(command, capture_output=True, text=True, check=False)
            # The exit status says nothing, because the failed runs are a problem.
            assert "task" in done.stdout, done.stderr
        with job:
            time.sleep(REST_S / 3)
            with trial.measure("idle worker", REST_S, "second"):
                time.sleep(REST_S)


def simulated(trial: Trial) -> None:
    """Simulate ``size`` minutes of work that is due once a minute."""
    from tenure.testing import FakeCoordinator, JobDriver

    calls = threading.Semaphore(0)
    with FakeCoordinator() as fake, tenure.leader(fake, "poller", pause=60)(partial(calls.release, 1)):
        calls.acquire()
        with trial.measure("FakeCoordinator, a leader", trial.size, "minute"):
            for _ in range(trial.size):
                fake.clock.advance(60)
                assert calls.acquire(blocking=False), "the leader was not called"
    with tenure.local() as coordinator:
        due: list[object] = []
        with JobDriver(tenure.scheduled(coordinator, "report", every=60)(due.append)) as driver:
            driver.advance(60)
            with trial.measure("JobDriver, a schedule", trial.size, "minute"):
                driver.advance(60 * trial.size)
        assert len(due) >= trial.size, f"the schedule ran only {len(due)} times"
        with JobDriver(empty_job(coordinator)) as driver, trial.measure("JobDriver.run", trial.size, "run"):
            for number in range(trial.size):
                driver.run(number, number)


def simulated_hours(trial: Trial) -> None:
    """Simulate ``size`` hours in which a service does little more than renew its lease and poll."""
    from tenure.testing import FakeCoordinator

    def measure(title: str, define: Callable[[FakeCoordinator], Any]) -> None:
        calls.clear()
        with FakeCoordinator() as fake, define(fake):
            while not calls:
                fake.clock.advance(60)
            with trial.measure(f"FakeCoordinator, {title}", trial.size, "hour"):
                fake.clock.advance(HOUR_S * trial.size)
        assert len(calls) >= trial.size, f"{title} ran only {len(calls)} times"

    def loop(stop: threading.Event) -> None:
        while not stop.wait(HOUR_S):
            calls.append(None)

    calls: list[object] = []
    measure("a leader with a loop", lambda fake: tenure.leader(fake, "consumer")(loop))
    measure("an hourly leader", lambda fake: tenure.leader(fake, "poller", pause=HOUR_S)(lambda: calls.append(None)))
    measure("an hourly schedule", lambda fake: tenure.scheduled(fake, "report", every=HOUR_S)(calls.append))

    async def poll() -> None:
        calls.append(None)

    async def with_asyncio(fake: FakeCoordinator) -> None:
        async with tenure.aio.leader(fake.aio, "poller", pause=HOUR_S)(poll):
            await asyncio.to_thread(fake.clock.advance, 60)
            with trial.measure("FakeCoordinator, an hourly asyncio leader", trial.size, "hour"):
                await asyncio.to_thread(fake.clock.advance, HOUR_S * trial.size)

    calls.clear()
    with FakeCoordinator() as fake:
        asyncio.run(with_asyncio(fake))
    assert len(calls) >= trial.size, f"the asyncio leader ran only {len(calls)} times"
