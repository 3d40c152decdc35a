"""Tests for situations in which a job could silently lose or repeat work without any crash."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

import tenure
from tenure.core.problems import NO_WORKER_S
from tenure.jobs import AsyncRun, Run
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, before_write, only, states, stepping


@pytest.mark.parametrize("nothing", [False, []], ids=repr)
def test_falsy_lookup_result_neither_loses_nor_repeats_call(tenure_fake: FakeCoordinator, nothing: object) -> None:
    calls: list[str] = []
    job = tenure.job(tenure_fake, "job")(
        lambda run: run.step("charge", calls.append, lookup=lambda key: nothing, repeat_after=1)
    )
    with JobDriver(job, Crash("before")) as driver:
        driver.run("a")
        driver.advance(3)
    assert (states(tenure_fake), calls) == ({"a": "in_doubt"}, [])
    assert "return None" in str(only(tenure_fake).error)


def test_step_without_await_fails_the_run(tenure_local: tenure.Coordinator) -> None:
    forgotten = []

    @tenure.aio.job(tenure_local, "job")
    async def job(run: AsyncRun) -> None:
        forgotten.append(run.step("charge", asyncio.sleep))  # type: ignore[arg-type]  # never called

    state = asyncio.run(job.run("a"))
    forgotten[0].close()
    assert (state.state, "await" in str(state.error)) == ("failed", True)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="a task does not know whether it was cancelled")
@pytest.mark.parametrize("in_step", [True, False])
def test_cancellation_of_another_task_is_an_error_of_the_attempt(
    tenure_local: tenure.Coordinator, in_step: bool
) -> None:
    async def waits_for_a_cancelled_task(key: str = "") -> None:
        other = asyncio.ensure_future(asyncio.Event().wait())
        other.cancel()
        await other

    @tenure.aio.job(tenure_local, "job")
    async def job(run: AsyncRun) -> None:
        await (run.step("charge", waits_for_a_cancelled_task) if in_step else waits_for_a_cancelled_task())

    state = asyncio.run(job.run("a"))
    assert (state.state, "CancelledError" in str(state.error)) == ("in_doubt" if in_step else "waiting", True)


def test_cancelled_caller_ends_the_function_and_releases_the_run(tenure_local: tenure.Coordinator) -> None:
    async def main() -> None:
        inside, left = asyncio.Event(), asyncio.Event()

        @tenure.aio.job(tenure_local, "job")
        async def job(run: AsyncRun) -> None:
            inside.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                left.set()

        caller = asyncio.ensure_future(job.run("a"))
        await inside.wait()
        caller.cancel()
        await asyncio.wait({caller})
        assert (caller.cancelled(), left.is_set()) == (True, True)

    asyncio.run(main())
    assert tenure_local.acquire("job/job/a", wait_time=20) is not None


def test_run_that_fails_after_it_was_cancelled_stays_cancelled(coordinator: tenure.Coordinator) -> None:
    @tenure.job(coordinator, "job", max_attempts=1)
    def job(run: Run) -> None:
        coordinator.jobs.cancel("job", "a")
        raise OSError

    assert (job.run("a").state, states(coordinator)) == ("cancelled", {})


def test_cancel_of_just_finished_run_raises(coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    job = stepping(coordinator, str)
    job.submit("a")
    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", lambda: job.run("a"))
    with pytest.raises(tenure.UsageError, match="is done"):
        coordinator.jobs.cancel("job", "a")


def problems(fake: FakeCoordinator) -> list[str]:
    return [problem.id for problem in fake.jobs.problems()]


def test_waiting_run_of_a_version_that_was_rolled_back_is_a_problem(tenure_fake: FakeCoordinator) -> None:
    assert tenure.job(tenure_fake, "job", version=2)(lambda run: 1 / 0).run("a").state == "waiting"
    JobDriver(stepping(tenure_fake, str)).advance(NO_WORKER_S + 1)
    assert problems(tenure_fake) == ["job:no_worker"]


def test_run_that_a_removed_canary_leaves_behind_is_a_problem(tenure_fake: FakeCoordinator) -> None:
    old, new = JobDriver(stepping(tenure_fake, str)), stepping(tenure_fake, str, version=2)
    with JobDriver(new):
        new.submit("a")
        old.advance(1)
        assert problems(tenure_fake) == []
    old.advance(NO_WORKER_S - 1)
    assert problems(tenure_fake) == []
    old.advance(2)
    assert problems(tenure_fake) == ["job:no_worker"]


def hours(fake: FakeCoordinator, ran: list[Any], hour: int | None) -> JobDriver:
    cron = None if hour is None else f"0 {hour} * * *"
    return JobDriver(tenure.job(fake, "job", cron=cron)(lambda run: ran.append(run.due.hour)))


def to_noon(fake: FakeCoordinator) -> float:
    seconds: float = (DAY / 2 - fake._backend.loop.wall()) % DAY
    return seconds


@pytest.mark.parametrize("meanwhile", [2, None], ids=["another schedule", "no schedule"])
def test_changed_schedule_counts_from_its_deployment(tenure_fake: FakeCoordinator, meanwhile: int | None) -> None:
    ran: list[int] = []
    tenure_fake.clock.advance(to_noon(tenure_fake))
    hours(tenure_fake, ran, 2).advance(DAY)
    hours(tenure_fake, ran, meanwhile).advance(DAY)
    before = len(ran)
    new = hours(tenure_fake, ran, 3)
    new.advance(60)
    assert len(ran) == before
    new.advance(DAY)
    assert ran[before:] == [3]


def test_changed_schedule_catches_up_after_missed_run(tenure_fake: FakeCoordinator) -> None:
    ran: list[int] = []
    tenure_fake.clock.advance(to_noon(tenure_fake))
    hours(tenure_fake, ran, 2).advance(DAY)
    tenure_fake.clock.advance(DAY / 2 + 2.5 * 3600)
    hours(tenure_fake, ran, 1).advance(60)
    assert ran == [2, 1]


def test_process_that_only_submits_does_not_change_the_schedule(tenure_fake: FakeCoordinator) -> None:
    ran: list[int] = []
    hours(tenure_fake, ran, 2)
    tenure.job(tenure_fake, "job")(lambda run: None).run("by hand")
    tenure_fake.clock.advance(DAY)
    hours(tenure_fake, ran, 2).advance(0)
    assert ran == [2]


def test_short_scripts_delete_runs_after_their_retention(tenure_fake: FakeCoordinator) -> None:
    for id in "abc":
        tenure.job(tenure_fake, "job", **QUICK, retention=100)(lambda run: None).run(id)
        tenure_fake.clock.advance(60)
    assert [run.id for run in tenure_fake.jobs.runs(state="done")] == ["b", "c"]


def test_idle_driver_costs_no_timers_while_the_clock_moves(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(stepping(tenure_fake, str)):
        link = tenure_fake._raft.dispatcher.link
        before = link._beats
        tenure_fake.clock.advance(3600)
        assert link._beats - before < 10
        assert len(tenure_fake.jobs.state("job").workers) == 1
