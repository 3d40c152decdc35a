"""Tests jobs that have to wait for a ``Limit``, as they do during a backlog."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure import Limit
from tenure.jobs.model.records import LATE_AFTER_S
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_timeouts import TIMEOUT_S, Timeouts
from tests.support import eventually

FORMS = pytest.mark.parametrize(("per", "decorates"), [(0.01, False), (None, False), (None, True)])


@pytest.fixture
def coordinator(tenure_local: tenure.Coordinator) -> tenure.Coordinator:
    return tenure_local


def occupy(coordinator: tenure.Coordinator, name: str = "api") -> tenure.Lease:
    blocker = coordinator.acquire(name, lease_time=600, wait_time=20)
    assert blocker is not None
    return blocker


@contextlib.contextmanager
def long_wait(coordinator: tenure.Coordinator, timeouts: Timeouts) -> Iterator[None]:
    """Occupy the limit ``api`` until a call in the block has waited for longer than its timeout."""
    blocker = occupy(coordinator)

    def release_late() -> None:
        with blocker:
            eventually(lambda: coordinator.state("api").waiters, 20)
            timeouts.skip()
            # Give the monitor a chance to abandon the call.
            time.sleep(0.05)

    with ThreadPoolExecutor() as pool:
        released = pool.submit(release_late)
        yield
        released.result()


@FORMS
def test_wait_does_not_count_toward_the_timeout(
    coordinator: tenure.Coordinator, timeouts: Timeouts, per: Any, decorates: bool
) -> None:
    limit = Limit(coordinator, "api", 1, per=per)

    def send(run: Any) -> None:
        run.step("send", str)

    def limited(run: Any) -> None:
        with limit:
            send(run)

    job = tenure.job(coordinator, "job", timeout=TIMEOUT_S)(limit(send) if decorates else limited)
    with long_wait(coordinator, timeouts):
        assert job.run("a").state == "done"


@FORMS
def test_async_wait_does_not_count_toward_the_timeout(
    coordinator: tenure.Coordinator, timeouts: Timeouts, per: Any, decorates: bool
) -> None:
    limit = tenure.aio.Limit(coordinator, "api", 1, per=per)

    async def send(run: Any) -> None:
        await run.step("send", lambda key: asyncio.sleep(0))

    async def limited(run: Any) -> None:
        async with limit:
            await send(run)

    job = tenure.aio.job(coordinator, "job", timeout=TIMEOUT_S)(limit(send) if decorates else limited)
    with long_wait(coordinator, timeouts):
        assert asyncio.run(job.run("a")).state == "done"


def test_timeout_applies_again_after_the_wait(coordinator: tenure.Coordinator, timeouts: Timeouts) -> None:
    admitted = threading.Event()
    finish = threading.Event()

    @tenure.job(coordinator, "job", timeout=TIMEOUT_S)
    def job(run: Any) -> None:
        with Limit(coordinator, "api", 1):
            admitted.set()
            timeouts.skip()
            finish.wait(60)

    with long_wait(coordinator, timeouts):
        state = job.run("a")
    assert admitted.is_set()
    finish.set()
    assert "TimeoutError" in str(state.error)


def test_run_that_gets_no_slot_is_retried_without_using_an_attempt(coordinator: tenure.Coordinator) -> None:
    job = tenure.job(coordinator, "job", max_attempts=1)(Limit(coordinator, "api", 1, wait_time=0)(lambda run: None))
    with occupy(coordinator):
        assert job.run("a").state == "waiting"
    with job:
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 30)


def test_run_that_never_gets_a_slot_backs_off_and_is_reported(tenure_fake: FakeCoordinator) -> None:
    blocker = tenure_fake.acquire("api", lease_time=3600)
    assert blocker is not None
    job = tenure.job(tenure_fake, "job", max_attempts=1)(Limit(tenure_fake, "api", 1, wait_time=0)(lambda run: None))
    with JobDriver(job):
        for _ in range(round(LATE_AFTER_S / 30) + 1):
            assert not tenure_fake.jobs.problems()
            tenure_fake.clock.advance(30)
            due = job.run("a").due
        tenure_fake.clock.advance(14)
        assert job.run("a").due == due, "the run was retried without a backoff"
        (problem,) = tenure_fake.jobs.problems()
        assert (problem.kind, "slot of a Limit" in problem.message) == ("overdue", True)
        blocker.release()
        tenure_fake.clock.advance(17)
        assert job.run("a").state == "done"
        assert not tenure_fake.jobs.problems()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="task groups require Python 3.11")
def test_expired_wait_in_a_task_group_does_not_use_an_attempt(coordinator: tenure.Coordinator) -> None:
    send: Any = tenure.aio.Limit(coordinator, "api", 1, wait_time=0)(asyncio.sleep)

    @tenure.aio.job(coordinator, "job", max_attempts=1)
    async def job(run: Any) -> None:
        async with vars(asyncio)["TaskGroup"]() as group:
            group.create_task(send(0))

    with occupy(coordinator):
        assert asyncio.run(job.run("a")).state == "waiting"


def test_run_that_can_never_get_its_second_slot_fails(coordinator: tenure.Coordinator) -> None:
    send: Any = Limit(coordinator, "mail", 1, per=60, wait_time=0)(lambda: None)
    assert tenure.job(coordinator, "job", max_attempts=1)(lambda run: (send(), send())).run("a").state == "failed"


def test_polling_under_a_limit_still_times_out(coordinator: tenure.Coordinator) -> None:
    poll: Any = Limit(coordinator, "status", 1, per=0.1)(lambda: None)
    job = tenure.job(coordinator, "job", timeout=0.3)(lambda run: [poll() for _ in range(10)])
    assert "TimeoutError" in str(job.run("a").error)


def test_each_step_can_wait_for_its_own_slot(coordinator: tenure.Coordinator, timeouts: Timeouts) -> None:
    @tenure.job(coordinator, "job", timeout=TIMEOUT_S)
    def job(run: Any) -> None:
        for name in ("first", "second"):
            with long_wait(coordinator, timeouts), Limit(coordinator, "api", 1):
                run.step(name, str)

    assert job.run("a").state == "done"


def test_slot_of_another_limit_does_not_make_the_attempt_count(coordinator: tenure.Coordinator) -> None:
    function = Limit(coordinator, "outer", 1)(Limit(coordinator, "api", 1, wait_time=0)(lambda run: None))
    with occupy(coordinator):
        assert tenure.job(coordinator, "job", max_attempts=1)(function).run("a").state == "waiting"


def test_shutdown_returns_a_waiting_run_to_the_queue(coordinator: tenure.Coordinator) -> None:
    limit = Limit(coordinator, "mail", 1, wait_time=60)
    blocker = coordinator.acquire("mail")
    calls: list[str] = []
    cleaned = threading.Event()
    assert blocker is not None

    def function(run: Any) -> None:
        try:
            with limit:
                calls.append(run.id)
        finally:
            cleaned.set()

    declare = tenure.job(coordinator, "job", max_attempts=1)
    with declare(function) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("mail").waiters, 10)
    assert {run.state for run in coordinator.jobs.runs("job")} == {"ready"}
    assert cleaned.is_set()
    blocker.release()
    with declare(function):
        eventually(lambda: calls and not list(coordinator.jobs.runs("job")), 15)
    assert calls == ["a"]


def test_shutdown_returns_a_waiting_async_run_to_the_queue(coordinator: tenure.Coordinator) -> None:
    limit = tenure.aio.Limit(coordinator, "api", 1, wait_time=20)
    blocker = occupy(coordinator)
    calls: list[str] = []
    endings: list[str] = []

    async def function(run: Any) -> None:
        try:
            async with limit:
                calls.append(run.id)
        except BaseException as error:
            endings.append(type(error).__name__)
            raise

    declare = tenure.aio.job(coordinator, "job", max_attempts=1)

    async def stop_while_waiting() -> None:
        async with declare(function) as job:
            await job.submit("a")
            await asyncio.to_thread(eventually, lambda: coordinator.state("api").waiters, 10)

    asyncio.run(stop_while_waiting())
    assert (coordinator.jobs.run("job", "a").state, endings) == ("ready", ["CancelledError"])
    blocker.release()
    assert (asyncio.run(declare(function).run("a")).state, calls) == ("done", ["a"])


def test_abandoned_call_gives_up_its_slot_and_still_reports_its_result(
    coordinator: tenure.Coordinator, timeouts: Timeouts
) -> None:
    finish = threading.Event()

    @Limit(coordinator, "mail", 1)
    def send(key: str) -> None:
        timeouts.skip()
        finish.wait(60)

    job = tenure.job(coordinator, "job", timeout=TIMEOUT_S)(lambda run: run.step("send", send))
    assert "TimeoutError" in str(job.run("a").error)
    assert coordinator.acquire("mail", wait_time=20) is not None
    finish.set()
    with job:
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 15)


def test_abandoned_call_keeps_a_lock_until_its_block_ends(coordinator: tenure.Coordinator, timeouts: Timeouts) -> None:
    finish = threading.Event()

    @tenure.job(coordinator, "job", timeout=TIMEOUT_S)
    @tenure.Lock(coordinator, "account")
    def job(run: Any) -> None:
        with tenure.Lock(coordinator, "order"), Limit(coordinator, "mail", 1):
            timeouts.skip()
            finish.wait()

    try:
        assert "TimeoutError" in str(job.run("a").error)
        occupy(coordinator, "mail").release()
        assert coordinator.acquire("account") is coordinator.acquire("order") is None
    finally:
        finish.set()
    occupy(coordinator, "order").release()
    occupy(coordinator, "account").release()


def test_losing_a_slot_does_not_cancel_an_async_step(coordinator: tenure.Coordinator) -> None:
    sent: list[str] = []

    @tenure.aio.job(coordinator, "job")
    async def job(run: Any) -> None:
        async with tenure.aio.Limit(coordinator, "mail", 1) as slot:

            async def send(key: str) -> None:
                await asyncio.to_thread(coordinator.revoke, "mail")
                await asyncio.to_thread(slot.lost.wait, 10)
                await asyncio.to_thread(coordinator.state, "mail")
                sent.append(key)

            await run.step("send", send)

    async def work() -> None:
        async with job:
            await job.submit("a")
            await asyncio.to_thread(eventually, lambda: coordinator.jobs.run("job", "a").state == "done", 20)

    asyncio.run(work())
    assert len(sent) == 1


def test_cleanup_can_use_a_limit_after_a_timeout(
    coordinator: tenure.Coordinator, timeouts: Timeouts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.attempt.monitor.UNWIND_S", 60)
    cleaned = threading.Event()

    @tenure.aio.job(coordinator, "job", timeout=TIMEOUT_S)
    async def job(run: Any) -> None:
        try:
            timeouts.skip()
            await asyncio.Event().wait()
        finally:
            async with tenure.aio.Limit(coordinator, "mail", 1):
                cleaned.set()

    asyncio.run(job.run("a"))
    assert cleaned.is_set()


def test_limit_named_after_a_lease_of_the_job_fails_the_run(coordinator: tenure.Coordinator) -> None:
    job = tenure.job(coordinator, "sync", every=3600)(Limit(coordinator, "sync", 1, wait_time=0)(lambda run: None))
    state = job.run("a")
    assert state.state == "failed"
    assert "give the Limit a different name" in str(state.error)


def test_shutdown_does_not_abandon_a_wait_inside_a_transaction(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.attempt.invocation.LIMIT_HAND_BACK_S", 0.1)
    # The limit stays occupied for much longer than that.
    blocker = coordinator.acquire("api", min_lease_time=1.5)
    assert blocker is not None
    blocker.release()
    write = Limit(coordinator, "api", 1)(lambda key: None)

    @tenure.job(coordinator, "job")
    def job(run: Any) -> None:
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            run.step("write", write, connection=connection)

    with job:
        job.submit("a")
        eventually(lambda: coordinator.jobs.run("job", "a").state != "ready", 10)
    assert coordinator.jobs.run("job", "a").state == "done"


def test_cancelled_run_stops_waiting(coordinator: tenure.Coordinator) -> None:
    blocker = coordinator.acquire("mail")
    assert blocker is not None
    with blocker, tenure.job(coordinator, "job")(Limit(coordinator, "mail", 1)(lambda run: None)) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("mail").waiters, 10)
        coordinator.jobs.cancel("job", "a")
        eventually(lambda: not coordinator.state("mail").waiters, 10)
