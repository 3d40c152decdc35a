"""Sequences of faults that are too rare to occur at random. Each takes a seed, and raises a violation if it fails."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar
from unittest import mock

import tenure
from tenure.jobs.attempt.claim import Claim
from tenure.jobs.attempt.handles import AsyncRun
from tenure.jobs.decorators import AsyncJob, definition_of
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage
from tests.jobs.support_jobs import sweep_unconditionally
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.clients import answer_truthfully
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.workload import LEASE_S
from tests.simulation.jobs.world import World
from tests.simulation.violation import raise_violations

T = TypeVar("T")

RETENTION_S = 20.0
BEFORE_STEP_S = 4.0


def finish(process: Process, work: Coroutine[Any, Any, T]) -> T:
    task = process.spawn(work)
    while not task.done():
        process.timeline.step()
    result: T = task.result()
    return result


class Stage:
    """A simulated store, and a loop whose items each make one call without a key, ``BEFORE_STEP_S`` after they begin.

    Attributes:
        began, calls: the items for which the function has begun, and those for which it has made its call.
    """

    def __init__(self, seed: int, items: int = 1, once_per: Any = "run") -> None:
        self._once_per = once_per
        self.world, self._items = World("store", "common", seed, ["charges"], []), range(items)
        assert isinstance(self.world.server, SimulatedStore)
        self.store = self.world.server
        self.began: list[int] = []
        self.calls: list[int] = []
        self.operator, self.coordinator = self.world.connect("operator")
        self.job = self._define(self.coordinator)

    def _define(self, coordinator: tenure.aio.Coordinator) -> AsyncJob:
        async def each(run: AsyncRun, after: int | None) -> list[int]:
            return [item for item in self._items if after is None or item > after]

        async def function(run: AsyncRun, item: int) -> None:
            async def call(key: str) -> None:
                self.calls.append(item)

            self.began.append(item)
            await asyncio.sleep(BEFORE_STEP_S)
            await run.step("call", call)

        options: dict[str, Any] = {"item_concurrency": 2, "retention": RETENTION_S, "lease_time": LEASE_S}
        return tenure.aio.job(coordinator, "job", each=each, once_per=self._once_per, **options)(function)

    def start_worker(self) -> tuple[Process, AsyncJob]:
        process, coordinator = self.world.connect("worker")

        async def start() -> AsyncJob:
            job = self._define(coordinator)
            job.start()
            await asyncio.sleep(0.5)
            return job

        return process, finish(process, start())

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
        """Let the work finish. Each item must then have made its call once, or be in doubt after at most one."""
        self.answer()
        self.wait(5 * LEASE_S)
        unsafe = [f"item {item} has happened twice" for item in self._items if self.calls.count(item) > 1]
        missing = [item for item in self._items if item not in self.calls and self.state(f"a:{item}") != "in_doubt"]
        unsafe += [f"item {item} has not happened" for item in missing]
        raise_violations([*unsafe, *self.world.timeline.crashes], [])


@contextlib.contextmanager
def around_first_item(
    before: Callable[[], Coroutine[Any, Any, object]], after: Callable[[], Coroutine[Any, Any, object]]
) -> Iterator[None]:
    """Await ``before`` and ``after`` around the write that creates the first item's run."""
    begin, unused = Claim.begin, [True]

    async def patched(claim: Claim) -> None:
        if claim.run.item is None or not unused:
            return await begin(claim)
        unused.clear()
        await before()
        await begin(claim)
        await after()
        return None

    with mock.patch.object(Claim, "begin", patched):
        yield


def failover_loses_only_a_new_item(seed: int) -> None:
    stage = Stage(seed, items=5)

    async def lose() -> None:
        assert "job/item/job/0/a" in stage.store.lose_writes(0.1, 0.0)

    with contextlib.closing(stage.world), around_first_item(lambda: asyncio.sleep(0.2), lose):
        stage.start_worker()
        stage.submit()
        stage.wait(BEFORE_STEP_S)
        stage.check()


def _fail_over_after_the_first_call(stage: Stage) -> None:
    stage.start_worker()
    stage.submit()
    stage.wait(BEFORE_STEP_S + 1)
    stage.store.lose_writes(2.0, 0.0)
    stage.check()


def failover_loses_a_call(seed: int) -> None:
    stage = Stage(seed, items=5)
    with contextlib.closing(stage.world):
        _fail_over_after_the_first_call(stage)


def failover_brings_back_the_claims_of_a_live_worker(seed: int) -> None:
    stage = Stage(seed)
    with contextlib.closing(stage.world):
        _fail_over_after_the_first_call(stage)
        raise_violations(
            [], [f"{id} is not finished" for id in ("a", "a:0") if stage.state(id) in ("ready", "running")]
        )


def failover_loses_a_whole_loop_over_items(seed: int) -> None:
    stage = Stage(seed, once_per="item")
    with contextlib.closing(stage.world):
        stage.start_worker()
        stage.wait(1)
        stage.submit()
        stage.wait(BEFORE_STEP_S + 1)
        assert "job/run/job/a" in stage.store.lose_writes(BEFORE_STEP_S + 1.5, 0.0)
        stage.answer()
        stage.submit()
        stage.check()


def frozen_worker_recreates_a_deleted_item(seed: int) -> None:
    stage = Stage(seed)

    async def freeze() -> None:
        frozen.freeze(3 * RETENTION_S)
        await asyncio.sleep(0)

    with contextlib.closing(stage.world), around_first_item(freeze, lambda: asyncio.sleep(0)):
        frozen, _ = stage.start_worker()
        stage.submit()
        stage.wait(2)
        stage.start_worker()
        stage.wait(3 * RETENTION_S - 5)
        assert (stage.calls, stage.state("a:0")) == ([0], "missing")
        stage.check()


def worker_dies_in_an_item_whose_loop_was_deleted(seed: int) -> None:
    stage = Stage(seed)
    with contextlib.closing(stage.world):
        process, job = stage.start_worker()
        stage.submit()
        while not stage.began:
            stage.wait(0.1)
        stage.wait(0.1)
        finish(process, job.close())
        assert (stage.state("a"), stage.state("a:0")) == ("done", "ready")
        stage.wait(2 * RETENTION_S)
        process, _ = stage.start_worker()
        stage.wait(2)
        process.kill()
        assert (stage.began, stage.state("a")) == ([0, 0], "missing")
        stage.start_worker()
        stage.check()


def cleanup_meets_a_loop_whose_item_was_not_requeued_yet(seed: int) -> None:
    stage, save = Stage(seed), JobStorage.save

    async def fail_for_items(storage: JobStorage, run: StoredRun, *args: Any, **options: Any) -> None:
        if run.item is not None and run.revision:
            raise tenure.Unavailable("the request timed out")
        await save(storage, run, *args, **options)

    with contextlib.closing(stage.world):
        with mock.patch.object(JobStorage, "save", fail_for_items):
            process, _ = stage.start_worker()
            stage.submit()
            stage.wait(2 * BEFORE_STEP_S)
            process.kill()
        assert (stage.state("a"), stage.calls) == ("done", [])
        stage.wait(2 * RETENTION_S)
        definition = definition_of(stage.job)
        finish(stage.operator, sweep_unconditionally(definition, definition.io))
        stage.start_worker()
        stage.check()


def transaction_outlives_its_workers_lease(seed: int) -> None:
    """The operator's process holds the run's lease, as the worker's fenced transaction would."""
    stage = Stage(seed)
    with contextlib.closing(stage.world):
        process, _ = stage.start_worker()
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
    failover_loses_only_a_new_item,
    failover_loses_a_call,
    failover_brings_back_the_claims_of_a_live_worker,
    failover_loses_a_whole_loop_over_items,
    frozen_worker_recreates_a_deleted_item,
    worker_dies_in_an_item_whose_loop_was_deleted,
    cleanup_meets_a_loop_whose_item_was_not_requeued_yet,
    transaction_outlives_its_workers_lease,
)
