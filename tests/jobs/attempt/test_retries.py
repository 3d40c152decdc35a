"""Tests that runs recover from outages on their own, and fail clearly if the job's type changes."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.states import WORKER_LOST
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, crash, kill, states

pytestmark = pytest.mark.quick


@pytest.mark.full
def test_steps_with_keys_finish_after_ten_minutes_of_timeouts(tenure_fake: FakeCoordinator) -> None:
    service, recovers_at = Service(knows_keys=True), tenure_fake.clock.now() + 600

    def charge(customer: int, key: str) -> str:
        result = service.charge(customer, key)
        if tenure_fake.clock.now() < recovers_at:
            raise TimeoutError
        return result

    job = tenure.job(tenure_fake, "job")(
        lambda run, customer: run.step("charge", lambda key: charge(customer, key), key_ttl=DAY)
    )
    with JobDriver(job, raise_errors=False) as driver:
        job.submit_many([("a", 1), ("b", 2)])
        driver.advance(599)
        assert states(tenure_fake) == {"a": "waiting", "b": "waiting"}
        driver.advance(1200)
        assert (states(tenure_fake), tenure_fake.jobs.problems(), service.effects) == ({}, [], {1: 1, 2: 1})


def test_step_that_has_used_up_its_attempts_can_be_retried_while_its_key_is_valid(
    tenure_fake: FakeCoordinator,
) -> None:
    keys: list[str] = []

    def charge(key: str) -> None:
        keys.append(key)
        if len(keys) <= 2:
            raise TimeoutError

    job = tenure.job(tenure_fake, "job", **QUICK, max_attempts=2)(lambda run: run.step("charge", charge, key_ttl=DAY))
    assert [job.run("a").state for _ in range(2)] == ["waiting", "failed"]
    tenure_fake.jobs.retry("job", "a")
    assert (job.run("a").state, len(set(keys))) == ("done", 1)


def test_each_finished_step_resets_the_attempts(coordinator: tenure.Coordinator) -> None:
    @tenure.job(coordinator, "job", **QUICK, max_attempts=2)
    def job(run: Run) -> None:
        for number in range(run.attempt):
            run.step(str(number), str)
        if run.attempt < 5:
            raise OSError

    assert [job.run("a").state for _ in range(5)] == ["waiting"] * 4 + ["done"]


@pytest.mark.shows("L14")
def test_run_that_keeps_killing_its_worker_backs_off_for_minutes_and_then_fails(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", max_attempts=1)(kill)
    crash(job)
    for longest_s in (128, 256, 512):
        crash(job)
        assert job.run("a").state == "waiting"
        tenure_fake.clock.advance(longest_s / 2 - 1)
        assert job.run("a").state == "waiting"
        tenure_fake.clock.advance(longest_s / 2 + 1)
    crash(job)
    state = job.run("a")
    assert (state.state, str(state.error).endswith(WORKER_LOST)) == ("failed", True)


# A release that changes a job between a plain job and a schedule.


SHAPES: dict[str, Any] = {
    "plain": lambda coordinator: tenure.job(coordinator, "job", every=DAY),
    "schedule": lambda coordinator: tenure.scheduled(coordinator, "job", every=DAY),
}


@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(SHAPES, 2)))
def test_unfinished_run_fails_clearly_when_job_type_changes(tenure_fake: FakeCoordinator, old: str, new: str) -> None:
    calls: list[object] = []
    with JobDriver(SHAPES[old](tenure_fake)(kill)) as driver:
        tenure_fake.jobs.run_now("job")
        with pytest.raises(Killed):
            driver.advance(0)
    tenure_fake.clock.advance(0)
    with JobDriver(SHAPES[new](tenure_fake)(lambda *args: calls.append(args)), raise_errors=False) as driver:
        driver.advance(0)
        (problem,) = tenure_fake.jobs.problems()
    assert (problem.kind, calls) == ("failed", [])
    assert "deploy the old code" in problem.message
    if old != "schedule":
        tenure_fake.jobs.retry("job", next(id for id, state in states(tenure_fake).items() if state == "failed"))
        JobDriver(SHAPES[old](tenure_fake)(lambda *args: calls.append(args))).advance(0)
        assert (states(tenure_fake), len(calls)) == ({}, 1)
