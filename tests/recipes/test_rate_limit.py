"""Tests for ``Limit`` with ``per``, which enforces a rate limit across processes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import Limit
from tenure.jobs import Run
from tenure.recipes.limit import AsyncLimit
from tenure.testing import FakeCoordinator, JobDriver, eventually
from tests.cli.support_cli import environ
from tests.jobs.support_jobs import stored

Call = Callable[[], object]


async def nothing() -> None:
    pass


def block(*args: Any, **options: Any) -> Call:
    limit = Limit(*args, **options)

    def call() -> None:
        with limit:
            pass

    return call


def decorator(*args: Any, **options: Any) -> Call:
    return Limit(*args, **options)(lambda: None)


def async_block(*args: Any, **options: Any) -> Call:
    limit = AsyncLimit(*args, **options)

    async def call() -> None:
        async with limit:
            pass

    return lambda: asyncio.run(call())


def async_decorator(*args: Any, **options: Any) -> Call:
    return lambda: asyncio.run(AsyncLimit(*args, **options)(nothing)())


def admitted(call: Call) -> int:
    """Return how many consecutive calls the limit allows, up to 10."""
    for count in range(10):
        try:
            call()
        except tenure.NotLeaderError:
            return count
    return 10


@pytest.mark.quick
@pytest.mark.parametrize("form", [block, decorator, async_block, async_decorator])
def test_calls_per_period_never_exceed_limit(tenure_fake: FakeCoordinator, form: Callable[..., Call]) -> None:
    call = form(tenure_fake, "api", 3, per=timedelta(minutes=1), wait_time=0)
    call()
    counts = []
    for seconds in (30, 29, 2, 28, 2):
        tenure_fake.clock.advance(seconds)
        counts.append(admitted(call))
    assert counts == [2, 0, 1, 0, 2]


@pytest.mark.quick
def test_slow_call_does_not_lower_the_rate_and_a_failed_call_counts(tenure_fake: FakeCoordinator) -> None:
    limit = Limit(tenure_fake, "api", 1, per=1, wait_time=0)
    with limit:
        tenure_fake.clock.advance(1.1)
        with pytest.raises(ZeroDivisionError):
            limit(lambda: 1 / 0)()
        assert admitted(limit(lambda: None)) == 0


@pytest.mark.quick
def test_default_wait_time_covers_period_longer_than_30_seconds(tenure_fake: FakeCoordinator) -> None:
    async def main() -> None:
        call = AsyncLimit(tenure_fake, "api", 1, per=40)(nothing)
        await call()
        waiting = asyncio.create_task(call())
        await asyncio.to_thread(eventually, lambda: tenure_fake.state("api").waiters, 60)
        tenure_fake.clock.advance(39)
        assert tenure_fake.state("api").waiters
        tenure_fake.clock.advance(2)
        await waiting

    asyncio.run(main())


@pytest.mark.quick
@pytest.mark.parametrize("per", [0, -1, "1", timedelta(days=8)])
def test_invalid_period_is_rejected(tenure_fake: FakeCoordinator, per: Any) -> None:
    with pytest.raises(tenure.UsageError, match="per"):
        Limit(tenure_fake, "api", 1, per=per)


@pytest.mark.quick
def test_rate_limited_step_is_not_recorded_as_started(tenure_fake: FakeCoordinator) -> None:
    limit = Limit(tenure_fake, "api", 1, per=60, wait_time=0)

    @tenure.job(tenure_fake, "job")
    def job(run: Run) -> None:
        with limit:
            run.step("mail", str)

    assert [job.run(id).state for id in "ab"] == ["done", "waiting"]
    assert not stored(tenure_fake, "b").work.steps
    tenure_fake.clock.advance(61)
    assert job.run("b").state == "done"


@pytest.mark.quick
def test_job_driver_does_not_wait_for_a_rate_limit(tenure_local: tenure.Coordinator) -> None:
    limit = Limit(tenure_local, "api", 1, per=3600, wait_time=0)
    with JobDriver(tenure.job(tenure_local, "job")(limit(lambda run: None))) as driver:
        assert [driver.run(id).state for id in "abc"] == ["done"] * 3
    assert admitted(limit(lambda: None)) == 1


PROGRAM = """
import sys, time, tenure
with tenure.connect(sys.argv[1]) as coordinator:
    limit = tenure.Limit(coordinator, "api", 3, per=0.5, wait_time=100)
    coordinator.state("api")
    print("ready", flush=True)
    input()
    for _ in range(5):
        with limit:
            print(time.monotonic())
"""


def test_processes_share_one_rate(tmp_path: Path) -> None:
    command, pipe = [sys.executable, "-c", PROGRAM, f"sqlite:///{tmp_path}/tenure.db"], subprocess.PIPE
    processes = [subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environ({})) for _ in range(3)]
    assert all(each.stdout and each.stdout.readline() == "ready\n" for each in processes)
    began = time.monotonic()
    for each in processes:
        print(file=each.stdin, flush=True)
    times = sorted(float(line) for each in processes for line in each.communicate(timeout=100)[0].split())
    assert len(times) == 15
    # Only lower bounds are checked, so that a busy machine cannot make the test fail.
    assert all(at - began >= 0.49 * (number // 3) for number, at in enumerate(times)), times


def test_rate_above_store_slot_limit_is_rejected() -> None:
    with tenure.connect("memory:") as coordinator:
        with Limit(coordinator, "most", 256, per=0.001):
            pass
        with pytest.raises(tenure.UsageError, match="shorter period"), Limit(coordinator, "more", 257, per=0.001):
            pass
