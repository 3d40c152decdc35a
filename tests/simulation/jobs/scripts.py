"""Sequences of faults that are too rare to occur at random. Each takes a seed, and raises a violation if it fails."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, TypeVar

import tenure
from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.decorators import AsyncJob
from tenure.jobs.storage import JobStorage
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.clients import answer_truthfully
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.workload import LEASE_S
from tests.simulation.jobs.world import World
from tests.simulation.violation import raise_violations

T = TypeVar("T")

RETENTION_S = 20.0
BEFORE_STEP_S = 4.0
BEFORE_SUBMIT_S = 0.3


def finish(process: Process, work: Coroutine[Any, Any, T]) -> T:
    task = process.spawn(work)
    while not task.done():
        process.timeline.step()
    result: T = task.result()
    return result


class Stage:
    """A simulated store, and a parent whose children each make one call without a key after ``BEFORE_STEP_S``.

    Args:
        lingers_s: how long the parent's first attempt goes on after it has submitted them.

    Attributes:
        began, calls: the children whose function has begun, and those that have made their call.
    """

    def __init__(self, seed: int, children: int = 1, lingers_s: float = 0.0) -> None:
        self.world = World("store", "common", seed, ["charges"], [])
        self._children, self._lingers_s = range(children), lingers_s
        assert isinstance(self.world.server, SimulatedStore)
        self.store = self.world.server
        self.began: list[int] = []
        self.calls: list[int] = []
        self.operator, self.coordinator = self.world.connect("operator")
        self.job = self._define(self.coordinator)

    def _define(self, coordinator: tenure.aio.Coordinator) -> AsyncJob:
        async def child(run: AsyncRun, number: int) -> None:
            async def call(key: str) -> None:
                self.calls.append(number)

            self.began.append(number)
            await asyncio.sleep(BEFORE_STEP_S)
            await run.step("call", call)

        async def parent(run: AsyncRun) -> None:
            await asyncio.sleep(BEFORE_SUBMIT_S)
            await job.submit_many((f"{run.id}:{number}", number) for number in self._children)
            await asyncio.sleep(self._lingers_s if run.attempt == 1 else 0.0)

        @tenure.aio.job(coordinator, "job", retention=RETENTION_S, lease_time=LEASE_S)
        async def job(run: AsyncRun, number: int | None = None) -> None:
            await (parent(run) if number is None else child(run, number))

        return job

    def start_worker(self) -> Process:
        process, coordinator = self.world.connect("worker")

        async def start() -> None:
            self._define(coordinator).start()
            await asyncio.sleep(0.5)

        finish(process, start())
        return process

    def submit(self) -> None:
        finish(self.operator, self.job.submit("a"))

    def wait(self, seconds: float) -> None:
        finish(self.operator, asyncio.sleep(seconds))

    def state(self, id: str) -> str:
        with contextlib.suppress(tenure.UsageError):
            return finish(self.operator, self.coordinator.jobs.run("job", id)).state
        return "missing"

    def answer(self) -> None:
        """If the store has lost writes, leave the incident open for a while, and then answer it."""
        if self.store.rollbacks:
            self.wait(5 * LEASE_S)
            finish(self.operator, answer_truthfully(self.world, self.coordinator))

    def check(self) -> None:
        """Let the work finish. Each child must then have made its call once, or be in doubt after at most one."""
        self.answer()
        self.wait(5 * LEASE_S)
        unsafe = [f"child {child} has happened twice" for child in self._children if self.calls.count(child) > 1]
        missing = [
            child for child in self._children if child not in self.calls and self.state(f"a:{child}") != "in_doubt"
        ]
        unsafe += [f"child {child} has not happened" for child in missing]
        raise_violations([*unsafe, *self.world.timeline.crashes], [])


def _lose_only_the_child(seed: int, after_s: float) -> None:
    stage = Stage(seed, lingers_s=after_s + 3 * LEASE_S)
    with contextlib.closing(stage.world):
        stage.start_worker()
        stage.submit()
        while stage.state("a:0") == "missing":
            stage.wait(0.01)
        stage.wait(after_s)
        assert "job/run/job/a:0" in stage.store.lose_writes(after_s + BEFORE_SUBMIT_S / 2, 0.0)
        stage.check()


def failover_loses_only_a_new_child(seed: int) -> None:
    _lose_only_the_child(seed, 0.0)


def failover_loses_only_a_child_that_has_run(seed: int) -> None:
    _lose_only_the_child(seed, BEFORE_STEP_S + 1)


def parent_dies_after_the_retention_of_its_child(seed: int) -> None:
    stage = Stage(seed, lingers_s=3 * RETENTION_S)
    with contextlib.closing(stage.world):
        process = stage.start_worker()
        stage.submit()
        stage.wait(2 * RETENTION_S)
        process.kill()
        stage.start_worker()
        stage.check()


def _fail_over_after_the_first_call(stage: Stage) -> None:
    stage.start_worker()
    stage.submit()
    stage.wait(BEFORE_STEP_S + 1)
    stage.store.lose_writes(2.0, 0.0)
    stage.check()


def failover_loses_a_call(seed: int) -> None:
    stage = Stage(seed, children=5)
    with contextlib.closing(stage.world):
        _fail_over_after_the_first_call(stage)


def failover_brings_back_the_claims_of_a_live_worker(seed: int) -> None:
    stage = Stage(seed)
    with contextlib.closing(stage.world):
        _fail_over_after_the_first_call(stage)
        raise_violations(
            [], [f"{id} is not finished" for id in ("a", "a:0") if stage.state(id) in ("ready", "running")]
        )


def transaction_outlives_its_workers_lease(seed: int) -> None:
    """The operator's process holds the run's lease, as the worker's fenced transaction would."""
    stage = Stage(seed, lingers_s=BEFORE_STEP_S)
    with contextlib.closing(stage.world):
        process = stage.start_worker()
        stage.submit()
        stage.wait(2)
        lease = finish(stage.operator, JobStorage(stage.coordinator).acquire("job/job/a", LEASE_S))
        assert lease is not None
        before = finish(stage.operator, JobStorage(stage.coordinator).peek("job/run/job/a"))
        process.kill()
        stage.start_worker()
        stage.wait(3 * LEASE_S)
        if finish(stage.operator, JobStorage(stage.coordinator).peek("job/run/job/a")) != before:
            raise_violations(["the run was taken over while its lease was held"], [])
        finish(stage.operator, JobStorage(stage.coordinator).release(lease))
        stage.wait(LEASE_S)
        assert stage.state("a") == "done"
        stage.check()


SCRIPTS = (
    failover_loses_only_a_new_child,
    failover_loses_only_a_child_that_has_run,
    failover_loses_a_call,
    failover_brings_back_the_claims_of_a_live_worker,
    parent_dies_after_the_retention_of_its_child,
    transaction_outlives_its_workers_lease,
)
