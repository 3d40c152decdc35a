"""Tests jobs that have to wait for a ``Limit``, as they do during a backlog."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs.records import LATE_AFTER_S
from tenure.recipes import Limit
from tenure.testing import FakeCoordinator, JobDriver
from tests.support import eventually

FORMS = pytest.mark.parametrize(("per", "decorates"), [(0.01, False), (None, False), (None, True)])


@pytest.fixture
def coordinator() -> Iterator[tenure.Coordinator]:
    """A coordinator on which the limit ``api`` is occupied for the next 1.5 seconds."""
    with tenure.local() as made:
        lease = made.acquire("api", min_lease_time=1.5)
        assert lease is not None
        lease.release()
        yield made


@FORMS
def test_wait_does_not_count_toward_the_timeout(coordinator: tenure.Coordinator, per: Any, decorates: bool) -> None:
    limit = Limit(coordinator, "api", 1, per=per)

    def send(run: Any) -> None:
        run.step("send", str)

    def limited(run: Any) -> None:
        with limit:
            send(run)

    assert tenure.job(coordinator, "job", timeout=1)(limit(send) if decorates else limited).run("a").state == "done"


@FORMS
def test_async_wait_does_not_count_toward_the_timeout(
    coordinator: tenure.Coordinator, per: Any, decorates: bool
) -> None:
    limit = tenure.aio.Limit(coordinator, "api", 1, per=per)

    async def send(run: Any) -> None:
        await run.step("send", lambda key: asyncio.sleep(0))

    async def limited(run: Any) -> None:
        async with limit:
            await send(run)

    job = tenure.aio.job(coordinator, "job", timeout=1)(limit(send) if decorates else limited)
    assert asyncio.run(job.run("a")).state == "done"


def test_timeout_applies_again_after_the_wait(coordinator: tenure.Coordinator) -> None:
    finish = threading.Event()
    hang = Limit(coordinator, "api", 1)(lambda run: finish.wait(30))
    state = tenure.job(coordinator, "job", timeout=0.2)(hang).run("a")
    finish.set()
    assert "TimeoutError" in str(state.error)


def test_run_that_gets_no_slot_is_retried_without_using_an_attempt(coordinator: tenure.Coordinator) -> None:
    job = tenure.job(coordinator, "job", max_attempts=1)(Limit(coordinator, "api", 1, wait_time=0)(lambda run: None))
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

    assert asyncio.run(job.run("a")).state == "waiting"


def test_run_that_can_never_get_its_second_slot_fails(coordinator: tenure.Coordinator) -> None:
    send: Any = Limit(coordinator, "mail", 1, per=60, wait_time=0)(lambda: None)
    assert tenure.job(coordinator, "job", max_attempts=1)(lambda run: (send(), send())).run("a").state == "failed"


def test_polling_under_a_limit_still_times_out(coordinator: tenure.Coordinator) -> None:
    poll: Any = Limit(coordinator, "status", 1, per=0.1)(lambda: None)
    job = tenure.job(coordinator, "job", timeout=0.3)(lambda run: [poll() for _ in range(10)])
    assert "TimeoutError" in str(job.run("a").error)


def test_each_step_can_wait_for_its_own_slot(coordinator: tenure.Coordinator) -> None:
    send: Any = Limit(coordinator, "mail", 1, per=1.5)(lambda run, name: run.step(name, str))
    job = tenure.job(coordinator, "job", timeout=1)(lambda run: (send(run, "first"), send(run, "second")))
    assert job.run("a").state == "done"


def test_slot_of_another_limit_does_not_make_the_attempt_count(coordinator: tenure.Coordinator) -> None:
    function = Limit(coordinator, "outer", 1)(Limit(coordinator, "api", 1, wait_time=0)(lambda run: None))
    assert tenure.job(coordinator, "job", max_attempts=1)(function).run("a").state == "waiting"


@pytest.mark.parametrize("each", [None, lambda run, after: [] if after else [1]], ids=["run", "loop"])
def test_shutdown_returns_a_waiting_run_to_the_queue(coordinator: tenure.Coordinator, each: Any) -> None:
    limit, blocker = Limit(coordinator, "mail", 1, wait_time=20), coordinator.acquire("mail")
    calls: list[str] = []
    cleaned = threading.Event()
    assert blocker is not None

    def function(run: Any, *item: int) -> None:
        try:
            with limit:
                calls.append(run.id)
        finally:
            cleaned.set()

    declare = tenure.job(coordinator, "job", each=each, once_per="run" if each else None, max_attempts=1)
    with declare(function) as job:
        job.submit("a")
        eventually(lambda: coordinator.state("mail").waiters, 10)
    assert {run.state for run in coordinator.jobs.runs("job")} == {"ready"}
    assert cleaned.is_set()
    blocker.release()
    with declare(function):
        eventually(lambda: calls and not list(coordinator.jobs.runs("job")), 15)
    assert calls == ["a"]


def test_abandoned_call_gives_up_its_slot_and_still_reports_its_result(coordinator: tenure.Coordinator) -> None:
    finish = threading.Event()
    send: Any = Limit(coordinator, "mail", 1)(lambda key: finish.wait(30))
    job = tenure.job(coordinator, "job", timeout=0.5)(lambda run: run.step("send", send))
    assert "TimeoutError" in str(job.run("a").error)
    assert coordinator.acquire("mail", wait_time=5) is not None
    finish.set()
    with job:
        eventually(lambda: coordinator.jobs.run("job", "a").state == "done", 15)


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


def test_cleanup_can_use_a_limit_after_a_timeout(coordinator: tenure.Coordinator) -> None:
    cleaned = threading.Event()

    @tenure.aio.job(coordinator, "job", timeout=0.2)
    async def job(run: Any) -> None:
        try:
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
