"""Tests that ``timeout`` and ``cancel`` unblock a job whose call hangs, and that the abandoned call is harmless."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Iterator
from datetime import datetime
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.jobs import AsyncRun, Run, definition
from tenure.jobs.attempt import hanging, monitor
from tenure.jobs.attempt.invocation import Invocation
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker.dispatcher import JobDispatcher
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import DAY, QUICK, before_write, states, stored
from tests.jobs.support_schedules import advance_until
from tests.jobs.support_timeouts import TIMEOUT_S, Timeouts
from tests.support import eventually


class Hang:
    """A call that hangs until the test releases it. ``time_out`` advances the fake clock past a 5-second timeout."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self.began, self.over = threading.Event(), threading.Event()

    def in_the_service(self, *_: object) -> str:
        self.began.set()
        assert self.over.wait(60)
        return "late"

    def beyond_the_timeout(self) -> None:
        if not self.over.is_set():
            self._timeouts.skip()
        self.in_the_service()

    def time_out(self, fake: FakeCoordinator, work: Any) -> Any:
        """Call ``work``, and advance the clock once the call has started hanging."""

        def move() -> None:
            assert self.began.wait(60)
            fake.clock.advance(6)

        mover = threading.Thread(target=move)
        mover.start()
        try:
            return work()
        finally:
            mover.join()


@pytest.fixture
def hang(monkeypatch: pytest.MonkeyPatch, timeouts: Timeouts) -> Iterator[Hang]:
    monkeypatch.setattr(monitor, "CANCEL_GRACE_S", 0.01)
    yield (hanging := Hang(timeouts))
    hanging.over.set()


@pytest.mark.quick
def test_timeout_fails_the_attempt_with_the_stack_and_a_late_result_resolves_the_doubt(
    tenure_fake: FakeCoordinator, hang: Hang
) -> None:
    results: list[str] = []
    job = tenure.job(tenure_fake, "job", timeout=5, **QUICK)(
        lambda run: results.append(run.step("mail", hang.in_the_service))
    )
    state = hang.time_out(tenure_fake, lambda: job.run("a"))
    error = "TimeoutError: the call took longer than the job's timeout of 5 s"
    assert (state.state, state.error) == ("in_doubt", f"step 'mail' may or may not have happened. Cause: {error}")
    assert [each.error for each in state.failures] == [error]
    assert "in in_the_service" in state.traceback
    hang.over.set()
    eventually(lambda: states(tenure_fake) == {"a": "ready"})
    assert (job.run("a").state, results) == ("done", ["late"])


def test_abandoned_thread_begins_no_step_and_its_leases_fail(tenure_fake: FakeCoordinator, hang: Hang) -> None:
    refused, checked = list[str](), threading.Event()

    def function(run: Run) -> None:
        if checked.is_set():
            tenure_fake.records.put("fenced", b"2", lease=tenure.assert_leader("rows"))
            return
        rows = tenure.assert_leader("rows")
        hang.in_the_service()
        for use in (
            tenure.assert_leader,
            lambda: tenure.assert_leader("rows"),
            lambda: tenure_fake.records.put("fenced", b"1", lease=rows),
            lambda: tenure_fake.records.put("own", b"1", lease=run.lease),
            lambda: run.step("mail", pytest.fail),
        ):
            try:
                use()
            except BaseException as error:
                refused.append(type(error).__name__)
        checked.set()

    job = tenure.job(tenure_fake, "job", timeout=5, resources=["rows"], **QUICK)(function)
    assert hang.time_out(tenure_fake, lambda: job.run("a")).state == "waiting"
    hang.over.set()
    assert checked.wait(60)
    assert refused == ["NotLeaderError", "NotLeaderError", "FencedError", "FencedError", "ClaimLost"]
    assert states(tenure_fake)["a"] == "waiting"
    eventually(lambda: job.run("a").state == "done", 20)


@pytest.mark.shows("L14")
@pytest.mark.parametrize("ending", ["returns", "cancelled"])
def test_abandoned_thread_keeps_its_resources_and_is_reported(
    tenure_local: tenure.Coordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    monkeypatch.setattr(monitor, "CANCEL_POLL_S", 0.05)
    users: list[str] = []

    def function(run: Run) -> None:
        users.append(run.id)
        if run.id == "a":
            hang.beyond_the_timeout()

    job = tenure.job(tenure_local, "job", timeout=TIMEOUT_S, resources=["rows"], **QUICK)(function)
    other = tenure.job(tenure_local, "other", resources=["rows"])(function)
    with job:
        job.submit("a")
        assert hang.began.wait(20)
        eventually(lambda: states(tenure_local)["a"] == "waiting", 20)
        (problem,) = tenure_local.jobs.problems()
        assert "Run a has timed out" in problem.message
        assert "keeps the job's resources" in problem.message
        assert (other.run("b").state, users) == ("ready", ["a"])
        hang.over.set() if ending == "returns" else tenure_local.jobs.cancel("job", "a")
        eventually(lambda: other.run("b").state == "done" and not states(tenure_local), 20)
    eventually(lambda: not tenure_local.jobs.problems(), 20)


@pytest.mark.shows("L14")
def test_hanging_run_leaves_two_threads_in_all_workers_and_does_not_stop_its_job(
    coordinator: tenure.Coordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hanging, "RECHECK_S", (0.1, 0.1))
    threads: list[int] = []

    def function(run: Run) -> None:
        if run.id == "a":
            threads.append(run.attempt)
            hang.beyond_the_timeout()

    workers = [tenure.job(coordinator, "job", timeout=TIMEOUT_S, concurrency=1, **QUICK)(function) for _ in range(2)]
    with workers[0], workers[1]:
        workers[0].submit("a")
        eventually(lambda: any("still running" in str(run.error) for run in coordinator.jobs.runs("job")), 20)
        workers[0].submit("b")
        eventually(lambda: list(states(coordinator)) == ["a"], 20)
        assert len(threads) == 2
        assert ["Run a has timed out" in each.message for each in coordinator.jobs.problems()] == [True]
        hang.over.set()
        eventually(lambda: not states(coordinator), 20)


@pytest.mark.quick
def test_timeout_cancels_a_task_and_its_step_is_repeated_with_the_same_key(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "UNWIND_S", 60)
    keys, cancelled, began = list[str](), list[bool](), asyncio.Event()

    async def in_the_service(key: str) -> None:
        keys.append(key)
        began.set()
        try:
            if len(keys) == 1:
                await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    @tenure.aio.job(tenure_local, "job", timeout=1000, **QUICK)
    async def job(run: AsyncRun) -> None:
        await run.step("charge", in_the_service, key_ttl=DAY)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        first = asyncio.create_task(job.run("a"))
        await began.wait()
        loop.time = lambda real=loop.time: real() + 1000  # type: ignore[method-assign, misc]  # the timeout passes
        assert "in in_the_service" in str((await first).traceback)
        assert (await job.run("a")).state == "done"

    asyncio.run(main())
    assert (cancelled, len(keys), len(set(keys))) == ([True], 2, 1)


def test_timeout_while_the_intent_is_written_makes_no_call_and_leaves_no_doubt(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "UNWIND_S", 60)
    before_write(monkeypatch, lambda key, value: b"intents" in value, lambda: tenure_fake.clock.advance(6))
    attempts: list[int] = []

    @tenure.aio.job(tenure_fake, "job", timeout=5, lease_time=3600, **QUICK)
    async def job(run: AsyncRun) -> None:
        async def mail(key: str) -> None:
            attempts.append(run.attempt)

        await run.step("mail", mail)

    asyncio.run(job.run("a"))
    assert (asyncio.run(job.run("a")).state, attempts) == ("done", [2])


@pytest.mark.parametrize("answers", [False, True])
def test_overruled_call_is_reported_as_duplicate_despite_timeout(
    tenure_fake: FakeCoordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch, answers: bool
) -> None:
    """The timeout occurs either during the call or while the worker is reporting its result."""
    monkeypatch.setattr(monitor, "UNWIND_S", 60)
    resolve, timed_out = JobStorage.resolve, asyncio.Event()

    async def resolve_slowly(*args: Any) -> Any:
        tenure_fake.clock.advance(2000)
        await timed_out.wait()
        return await resolve(*args)

    async def mail(key: str) -> None:
        assert tenure_fake.lose("job/job/a") == 1
        assert (await job.run("a")).state == "in_doubt"
        await tenure_fake.aio.jobs.resolve("job", "a", done=False)
        if answers:
            monkeypatch.setattr(JobStorage, "resolve", resolve_slowly)
        else:
            tenure_fake.clock.advance(2000)
            await asyncio.Event().wait()

    @tenure.aio.job(tenure_fake, "job", timeout=1000, **QUICK)
    async def job(run: AsyncRun) -> None:
        await run.step("mail", mail)

    expire = Invocation.expire_if_overdue

    def expire_and_notify(invocation: Invocation) -> None:
        expire(invocation)
        if invocation.withdrawn:
            timed_out.set()

    monkeypatch.setattr(Invocation, "expire_if_overdue", expire_and_notify)
    asyncio.run(job.run("a"))
    assert [each.step for each in tenure_fake.jobs.duplicates()] == ["mail"]


def test_schedule_continues_after_run_times_out(coordinator: tenure.Coordinator, hang: Hang) -> None:
    times: list[datetime] = []

    @tenure.scheduled(coordinator, "job", every=0.1, timeout=TIMEOUT_S)
    def report(due: datetime) -> None:
        times.append(due)
        if not hang.began.is_set():
            hang.beyond_the_timeout()

    with report:
        eventually(lambda: len(times) > 1, 20)
    assert "TimeoutError" in str(coordinator.jobs.state("job").runs[-1].error)


@pytest.mark.parametrize("notified", [True, False])
def test_cancel_unblocks_hung_job_and_keeps_showing_the_call(
    coordinator: tenure.Coordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch, notified: bool
) -> None:
    if not notified:
        on_message = JobDispatcher._on_message
        monkeypatch.setattr(
            JobDispatcher, "_on_message", lambda self, text: text.startswith("cancel") or on_message(self, text)
        )
        monkeypatch.setattr("tenure.jobs.worker.dispatcher.POLL_S", 0.05)
        monkeypatch.setattr(monitor, "CANCEL_POLL_S", 0.05)

    @tenure.job(coordinator, "job", resources=["rows"])
    def job(run: Run) -> None:
        run.step("mail", hang.in_the_service if run.id == "a" else str)

    with job:
        job.submit("a")
        assert hang.began.wait(20)
        job.submit("b")
        coordinator.jobs.cancel("job", "a")
        eventually(lambda: coordinator.jobs.run("job", "b").state == "done", 20)
    doubt = coordinator.jobs.run("job", "a").doubt
    assert (doubt and doubt.step, coordinator.jobs.problems()) == ("mail", [])
    hang.over.set()
    eventually(lambda: coordinator.jobs.run("job", "a").doubt is None, 20)


@pytest.mark.quick
def test_cancel_cancels_a_task_that_hangs(tenure_local: tenure.Coordinator, hang: Hang) -> None:
    async def main() -> None:
        began = asyncio.Event()

        @tenure.aio.job(tenure_local, "job")
        async def job(run: AsyncRun) -> None:
            began.set()
            await asyncio.Event().wait()

        async with job:
            await job.submit("a")
            await began.wait()
            await tenure_local.aio.jobs.cancel("job", "a")

    asyncio.run(main())
    assert stored(tenure_local).state == "cancelled"


def test_worker_with_too_many_hung_calls_reports_that_and_continues_when_they_return(
    tenure_local: tenure.Coordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(definition, "ABANDONED_MAX", 3)
    calls: list[str] = []

    @tenure.job(tenure_local, "job", timeout=TIMEOUT_S, concurrency=1, **QUICK)
    def job(run: Run) -> None:
        calls.append(run.id)
        hang.beyond_the_timeout()

    with job:
        job.submit_many([("a",), ("b",)])
        eventually(lambda: any("3 calls that timed out" in each.message for each in tenure_local.jobs.problems()), 20)
        assert len(calls) <= 3
        hang.over.set()
        eventually(lambda: not states(tenure_local) and not tenure_local.jobs.problems(), 20)


def test_runs_do_not_see_the_context_of_earlier_ones(tenure_local: tenure.Coordinator) -> None:
    tenant, seen = contextvars.ContextVar("tenant", default=""), list[str]()

    @tenure.job(tenure_local, "job", concurrency=1)
    def job(run: Run) -> None:
        seen.append(tenant.get())
        tenant.set(run.id)

    with job:
        job.submit_many((id,) for id in range(4))
        eventually(lambda: len(seen) == 4, 20)
    assert seen == [""] * 4


def test_call_that_is_refused_after_its_timeout_still_uses_up_an_attempt(
    tenure_fake: FakeCoordinator, hang: Hang
) -> None:
    def refused_late(key: str) -> None:
        hang.in_the_service()
        raise ConnectionRefusedError

    job = tenure.job(tenure_fake, "job", timeout=5, max_attempts=2, **QUICK)(
        lambda run: run.step("mail", refused_late, retry_on=ConnectionRefusedError)
    )
    for _ in range(2):
        hang.began.clear()
        hang.over.clear()
        hang.time_out(tenure_fake, lambda: job.run("a"))
        assert job.run("a").state == "in_doubt"
        hang.over.set()
        eventually(lambda: states(tenure_fake) == {"a": "ready"}, 20)
    assert job.run("a").state == "failed"


def test_worker_that_shuts_down_logs_the_run_that_it_waits_for(
    tenure_local: tenure.Coordinator, hang: Hang, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(monitor, "STOPPING_LOG_S", (0.0, 0.0))
    caplog.set_level("INFO", "tenure")
    with tenure.job(tenure_local, "job")(hang.in_the_service) as job:
        job.submit("a")
        assert hang.began.wait(20)
        job._begin_closing()
        eventually(lambda: caplog.text.count("job.delays_shutdown name=job id=a") >= 2, 20)
        hang.over.set()
    assert [each.levelname for each in caplog.records if "delays_shutdown" in each.msg][:2] == ["INFO", "WARNING"]


def test_shutdown_during_outage_drops_unreported_result(
    tenure_fake: FakeCoordinator, hang: Hang, caplog: pytest.LogCaptureFixture
) -> None:
    job = tenure.job(tenure_fake, "job", lease_time=3600)(lambda run: run.step("mail", hang.in_the_service))
    with job:
        job.submit("a")
        assert hang.began.wait(20)
        job._begin_closing()
        tenure_fake.lose(stored(tenure_fake).owner.name)  # type: ignore[union-attr]  # it is running
        with tenure_fake.outage():
            hang.over.set()
            advance_until(tenure_fake, lambda: "job.outcome_not_saved name=job id=a" in caplog.text, 1.0)


def test_thread_start_failure_fails_attempt_and_backs_off(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job", timeout=600)(lambda run: None)
    with monkeypatch.context() as patch:
        patch.setattr(
            "tenure.jobs.attempt.runners.DaemonThread", Mock(side_effect=RuntimeError("can't start new thread"))
        )
        state = job.run("a")
    assert (state.state, state.error) == ("waiting", "RuntimeError: can't start new thread")
    tenure_fake.clock.advance(1)
    assert job.run("a").state == "done"
