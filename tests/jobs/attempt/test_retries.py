"""Tests that runs recover from outages and bad items on their own, and fail clearly if the job's type changes."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.model.states import WORKER_LOST
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, crash, kill, pages, states

pytestmark = pytest.mark.quick


@pytest.mark.full
def test_steps_with_keys_finish_after_ten_minutes_of_timeouts(tenure_fake: FakeCoordinator) -> None:
    service, recovers_at = Service(knows_keys=True), tenure_fake.clock.now() + 600

    def charge(item: int, key: str) -> str:
        result = service.charge(item, key)
        if tenure_fake.clock.now() < recovers_at:
            raise TimeoutError
        return result

    job = tenure.job(tenure_fake, "job", each=pages([1, 2]), once_per="run")(
        lambda run, item: run.step("charge", lambda key: charge(item, key), key_ttl=DAY)
    )
    with JobDriver(job, raise_errors=False) as driver:
        driver.run("a")
        driver.advance(599)
        assert states(tenure_fake) == {"a:1": "waiting", "a:2": "waiting"}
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


@pytest.mark.parametrize(("bad", "pauses"), [(50, 3), pytest.param(300, 6, marks=pytest.mark.full)])
@pytest.mark.full
def test_bad_items_in_a_row_delay_the_good_ones_by_minutes(tenure_fake: FakeCoordinator, bad: int, pauses: int) -> None:
    done: list[int] = []
    job = tenure.job(tenure_fake, "job", each=pages(range(3 * bad), 100), once_per="run", backoff=(3600, 3600))(
        lambda run, item: 1 / 0 if item < bad else done.append(item)
    )
    for _ in range(pauses):
        assert job.run("a").state == "waiting"
        tenure_fake.clock.advance(60)
    assert (job.run("a").state, done) == ("done", list(range(bad, 3 * bad)))


# A release that changes a job between a plain job, a loop and a schedule.


SHAPES: dict[str, Any] = {
    "plain": lambda coordinator: tenure.job(coordinator, "job", every=DAY),
    "loop": lambda coordinator: tenure.job(coordinator, "job", every=DAY, each=pages([1, 2]), once_per="run"),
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
        assert (states(tenure_fake), len(calls)) == ({}, 2 if old == "loop" else 1)


def test_open_item_is_reported_when_the_job_is_no_longer_a_loop(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(lambda run, item: 1 / 0).run("a")
    with JobDriver(tenure.job(tenure_fake, "job")(kill)) as driver:
        driver.advance(3600)
        assert any("a:1" in each.message for each in tenure_fake.jobs.problems())


def test_retry_converts_unstarted_run_to_new_job_type(tenure_local: tenure.Coordinator) -> None:
    items: list[int] = []
    tenure.job(tenure_local, "job")(kill).submit("a")
    job = tenure.job(tenure_local, "job", each=pages([1, 2]), once_per="run")(lambda run, item: items.append(item))
    assert job.run("a").state == "failed"
    tenure_local.jobs.retry("job", "a")
    assert (job.run("a").state, items) == ("done", [1, 2])


def test_retry_does_not_convert_unfinished_loop_to_plain_job(tenure_local: tenure.Coordinator) -> None:
    crash(tenure.job(tenure_local, "job", each=pages([1, 2]), once_per="run")(lambda run, item: item == 2 and kill()))
    job = tenure.job(tenure_local, "job")(lambda run: None)
    tenure_local.jobs.retry("job", "a")
    assert job.run("a").state == "failed"
