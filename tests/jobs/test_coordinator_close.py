"""Tests closing a coordinator while its jobs are still running."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tests.support import eventually
from tests.support.nodes import free_ports

Pair = tuple[tenure.Coordinator, tenure.Coordinator]


@pytest.fixture
def coordinators() -> Iterator[Pair]:
    """An operator's coordinator that stays open, and a worker's coordinator for the test to close."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with tenure.join(address, single=True, ephemeral=True) as operator, tenure.connect(address) as worker:
        yield operator, worker


@pytest.mark.parametrize("started", [True, False], ids=["start", "run on another thread"])
def test_close_lets_the_current_run_finish(coordinators: Pair, started: bool) -> None:
    (operator, worker), began = coordinators, threading.Event()

    def work(key: str) -> None:
        began.set()
        eventually(lambda: job.closed)

    @tenure.job(worker, "job", concurrency=1)
    def job(run: Any) -> None:
        run.step("first", work)
        run.step("second", lambda key: None)

    with ThreadPoolExecutor() as pool, worker:
        job.submit("a")
        call = pool.submit(job.start) if started else pool.submit(job.run, "a")
        assert began.wait(30)
        job.submit("b")
    call.result()
    assert [operator.jobs.run("job", id).state for id in "ab"] == ["done", "ready"]
    assert list(operator.leases()) == []


def test_async_close_lets_the_current_run_finish(coordinators: Pair) -> None:
    (operator, worker), began = coordinators, asyncio.Event()

    async def work(key: str) -> None:
        began.set()
        await asyncio.to_thread(eventually, lambda: job.closed)

    @tenure.aio.job(worker, "job")
    async def job(run: Any) -> None:
        await run.step("work", work)

    async def main() -> None:
        async with worker.aio:
            job.start()
            await job.submit("a")
            await began.wait()

    asyncio.run(main())
    assert operator.jobs.run("job", "a").state == "done"


@pytest.mark.parametrize("limit", [0, 0.1])
def test_limit_bounds_the_wait_for_a_hung_run(coordinators: Pair, limit: float) -> None:
    (_, worker), began, finish = coordinators, threading.Barrier(2), threading.Event()
    with ThreadPoolExecutor() as pool, tenure.job(worker, "job")(lambda run: (began.wait(), finish.wait(60))) as job:
        job.submit("a")
        began.wait(30)
        pool.submit(worker.close, limit=limit).result(10)
        finish.set()


def test_cancelled_close_still_closes_the_coordinator(coordinators: Pair) -> None:
    (_, worker), began, finish = coordinators, threading.Barrier(2), threading.Event()
    with tenure.job(worker, "job")(lambda run: (began.wait(), finish.wait(60))) as job:
        job.submit("a")
        began.wait(30)
        with pytest.raises(asyncio.TimeoutError):
            asyncio.run(asyncio.wait_for(worker.aio.close(), 0.1))
        eventually(lambda: worker.closed)
        finish.set()


def test_only_running_jobs_can_run_other_jobs_while_close_waits(coordinators: Pair) -> None:
    (operator, worker), began, finish = coordinators, threading.Barrier(2), threading.Event()
    other = tenure.job(worker, "other")(lambda run: None)
    job = tenure.job(worker, "job")(lambda run: (began.wait(), finish.wait(10), other.run("nested")))
    job.start()
    job.submit("a")
    began.wait(30)
    with ThreadPoolExecutor() as pool:
        pool.submit(worker.close)
        eventually(lambda: job.closed)
        with pytest.raises(tenure.UsageError, match="coordinator is closed"):
            other.run("late")
        finish.set()
    assert operator.jobs.run("other", "nested").state == "done"
