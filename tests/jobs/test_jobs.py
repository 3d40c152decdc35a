"""Tests for jobs in normal operation: submitted and scheduled runs, retries, resources, options and shutdown."""

from __future__ import annotations

import asyncio
import threading
import uuid
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Run
from tenure.jobs.attempt import monitor
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import (
    DAY,
    QUICK,
    Service,
    only,
    open_keys,
    record_writes,
    states,
    stepping,
    stored,
)
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_submitted_run_is_done_once_by_a_process_that_started_the_job(coordinator: tenure.Coordinator) -> None:
    service = Service()

    def charge(run: Run, who: str) -> None:
        run.step("charge", lambda key: service.charge(who, key))

    submitter, first, second = (tenure.job(coordinator, "job", **QUICK)(charge) for _ in range(3))
    people = [f"customer {number}@example.com" for number in range(30)]
    with first, second:
        assert all(submitter.submit(who, who) for who in people)
        eventually(lambda: not states(coordinator), 20)
        assert not submitter.submit(people[0], people[0])
    assert service.effects == dict.fromkeys(people, 1)
    assert open_keys(coordinator) == []
    assert {uuid.UUID(key).version for key in service.by_key} == {5}
    assert sorted(run.id for run in coordinator.jobs.runs(state="done")) == sorted(people)


def test_scheduled_runs_follow_each_other_without_gap_or_overlap(coordinator: tenure.Coordinator) -> None:
    times: list[datetime] = []
    alone = threading.Lock()

    def note(run: Run) -> None:
        assert run.due is not None
        assert alone.acquire(blocking=False)
        assert tenure.assert_leader("job") is not run.lease
        times.append(run.due)
        alone.release()

    first, second = (tenure.job(coordinator, "job", every=0.1, catch_up="all", max_attempts=1)(note) for _ in range(2))
    with first, second:
        eventually(lambda: len(times) >= 5, 20)
    assert sorted(times)[:3] == [min(times) + timedelta(seconds=0.1) * number for number in range(3)]
    assert len(set(times)) == len(times)
    assert "failed" not in states(coordinator).values()


def test_run_fails_after_max_attempts_and_retry_resets_the_count(coordinator: tenure.Coordinator) -> None:
    calls: list[str] = []

    @tenure.job(coordinator, "job", **QUICK, max_attempts=3)
    def job(run: Run) -> None:
        run.step("first", calls.append)
        calls.append("outside")
        if len(calls) < 5:
            raise OSError("no route")

    with job:
        job.submit("a")
        eventually(lambda: only(coordinator).state == "failed", 20)
        assert (only(coordinator).error, only(coordinator).attempts) == ("OSError: no route", 3)
        coordinator.jobs.retry("job", "a")
        eventually(lambda: not states(coordinator), 20)
    assert calls[1:] == ["outside"] * 4


def test_jobs_that_share_a_resource_take_turns_with_rising_tokens(coordinator: tenure.Coordinator) -> None:
    tokens: list[int] = []

    def write(run: Run) -> None:
        tokens.append(tenure.assert_leader("rows").token)
        coordinator.records.get("anything")
        tokens.append(tenure.assert_leader("rows").token)

    jobs = [tenure.job(coordinator, name, resources=["rows", name], **QUICK)(write) for name in ("job", "other")]
    for job in jobs:
        for number in range(10):
            job.submit(str(number))
    with jobs[0], jobs[1]:
        eventually(lambda: not list(coordinator.jobs.runs()), 20)
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 20


def test_close_finishes_the_current_run_and_leaves_no_doubt(coordinator: tenure.Coordinator) -> None:
    service, inside, proceed = Service(), threading.Event(), threading.Event()

    def charge(who: int, key: str) -> str:
        inside.set()
        assert proceed.wait(20)
        return service.charge(who, key)

    def bill(run: Run, who: int) -> None:
        run.step("charge", lambda key: charge(who, key))
        run.step("mail", lambda key: service.charge(-who, key))

    job, successor = (tenure.job(coordinator, "job", concurrency=1)(bill) for _ in range(2))
    with job:
        job.submit("a", 1)
        assert inside.wait(20)
        job.submit("b", 2)
        job._begin_closing()
        proceed.set()
    left = only(coordinator)
    assert (left.state, left.id, left.attempts, service.effects) == ("ready", "b", 0, {1: 1, -1: 1})
    assert successor.run("b", 2).state == "done"
    assert set(service.effects.values()) == {1}


def test_asyncio_job_behaves_like_blocking_job(coordinator: tenure.Coordinator) -> None:
    service, failed = Service(knows_keys=True), set()

    async def charge(name: str, who: int, key: str) -> str:
        result = service.charge((name, who), key)
        if who == 2 and name not in failed:
            failed.add(name)
            raise TimeoutError
        return result

    @tenure.aio.job(coordinator, "job", resources=["rows"], **QUICK)
    async def job(run: AsyncRun, who: int) -> None:
        assert (
            await run.step("charge", lambda key: charge("charge", who, key), key_ttl=DAY) == f"charge-{'charge', who}"
        )
        await run.step("mail", lambda key: charge("mail", who, key))

    async def main() -> None:
        jobs = coordinator.aio.jobs
        async with job:
            assert await job.submit_many((each, each) for each in (1, 2, 3))
            await asyncio.to_thread(eventually, lambda: states(coordinator) == {"2": "in_doubt"}, 20)
            (run,) = await jobs.runs("job")
            await jobs.resolve("job", run.id, done=True, result=None)
            await asyncio.to_thread(eventually, lambda: not states(coordinator), 20)
            assert (await job.run(2, 2)).state == "done"

    asyncio.run(main())
    assert list(service.effects.values()) == [1] * 6


def test_concurrent_asyncio_steps_fail_the_run(tenure_local: tenure.Coordinator) -> None:
    @tenure.aio.job(tenure_local, "job")
    async def job(run: AsyncRun) -> None:
        await asyncio.gather(*(run.step(name, lambda key: asyncio.sleep(0)) for name in "ab"))

    state = asyncio.run(job.run("a"))
    assert state.state == "failed"
    assert state.error == "step 'b' began during another step: steps cannot be nested or run concurrently"


async def _coroutine(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    "mistake",
    [
        lambda c: tenure.job(c, "a/b"),
        lambda c: tenure.job(c, "job", resources="rows"),
        lambda c: tenure.job(c, "job", version=0),
        lambda c: tenure.job(c, "job", every=1, cron="@daily"),
        lambda c: tenure.job(c, "job")(_coroutine),
        lambda c: tenure.aio.job(c, "job")(only),  # type: ignore[type-var]
        lambda c: tenure.job(c, "job")(print).submit(1.5),  # type: ignore[call-overload]
        lambda c: tenure.job(c, "job")(print).submit("a", object()),
        lambda c: tenure.job(c, "job", backoff=(5, 1)),
        lambda c: tenure.job(c, "job", max_attempts=0),
        lambda c: tenure.job(c, "job", concurrency=0),
        lambda c: tenure.job(c, "job", retention=0),
        lambda c: tenure.job(c, "job", timeout=0),
        lambda c: tenure.job(c, "job", on_error="alert"),  # type: ignore[arg-type]  # deliberately not a function
        lambda c: c.jobs.retry("job", "unknown"),
        lambda c: c.jobs.runs(state="stuck"),
    ],
)
def test_bad_argument_is_refused(tenure_local: tenure.Coordinator, mistake: Any) -> None:
    with pytest.raises(tenure.UsageError):
        mistake(tenure_local)


@pytest.mark.parametrize("decorator", [tenure.job, tenure.aio.job])
def test_unknown_option_is_refused_with_the_list_of_options(tenure_local: tenure.Coordinator, decorator: Any) -> None:
    with pytest.raises(tenure.UsageError, match=r"no option retries=.*max_attempts, on_error"):
        decorator(tenure_local, "job", retries=1)


@pytest.mark.parametrize(("key_ttl", "writes"), [(0, 4), (590, 4), (3600, 3)])
def test_result_shares_the_last_write_only_if_its_key_lasts(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, key_ttl: float, writes: int
) -> None:
    job, written = stepping(tenure_fake, str, key_ttl=key_ttl), record_writes(monkeypatch)
    # Without this, a stalled machine would save the result early.
    monkeypatch.setattr(monitor, "WAIT_MAX_S", 60.0)
    assert job.run("a").state == "done"
    assert written.count(stored(tenure_fake).key) == writes


def test_result_with_a_lasting_key_is_saved_while_the_function_goes_on(coordinator: tenure.Coordinator) -> None:
    @tenure.job(coordinator, "job", max_attempts=1)
    def job(run: Run) -> None:
        run.step("charge", str, key_ttl=3600)
        eventually(lambda: stored(coordinator).work.steps["charge"].done, 20)

    assert job.run("a").state == "done"
