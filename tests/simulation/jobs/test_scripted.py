"""Regression tests for bugs found by the simulation, each reduced to the few events that trigger it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs.records import StoredRun
from tenure.jobs.storage import JobStorage
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.world import World

T = TypeVar("T")


@pytest.fixture
def world() -> Iterator[World]:
    """Provide a simulation without any faults or processes."""
    with contextlib.closing(World("store", "common", 0, ["charges"], [])) as world:
        yield world


def _finish(process: Process, work: Coroutine[Any, Any, T]) -> T:
    task = process.spawn(work)
    while not task.done():
        process.timeline.step()
    result: T = task.result()
    return result


async def _serve(world: World, coordinator: tenure.aio.Coordinator, seconds: float) -> None:
    async with world.application.define(coordinator, 1)["charges"]:
        await asyncio.sleep(seconds)


def test_idle_worker_finds_run_whose_entry_was_lost(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    store, write = world.server, JobStorage._write
    assert isinstance(store, SimulatedStore)
    process, coordinator = world.connect("worker")

    async def lose_the_entry(storage: JobStorage, request: Write) -> Any:
        if request.key.startswith(b"job/run/"):
            monkeypatch.undo()
            assert store.lose_writes(0.2, 0.0)
        return await write(storage, request)

    async def function(run: Any) -> None:
        pass

    async def main() -> None:
        async with tenure.aio.job(coordinator, "job")(function) as job:
            await asyncio.sleep(1)
            await job.submit("a")
            await asyncio.sleep(60)

    monkeypatch.setattr(JobStorage, "_write", lose_the_entry)
    _finish(process, main())
    assert _finish(process, coordinator.jobs.run("job", "a")).state == "done"


def test_new_worker_finds_run_whose_entry_was_lost(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    store, write = world.server, JobStorage._write
    assert isinstance(store, SimulatedStore)
    world.application.retention_s = 86_400

    async def lose_the_entry(storage: JobStorage, request: Write) -> Any:
        if request.key.startswith(b"job/run/"):
            store.lose_writes(0.5, 0.0)
        return await write(storage, request)

    first, coordinator = world.connect("first")
    _finish(first, _serve(world, coordinator, 1.0))
    _finish(first, asyncio.sleep(1.0))
    with monkeypatch.context() as patch:
        patch.setattr(JobStorage, "_write", lose_the_entry)
        assert _finish(first, world.application.define(coordinator, 1)["charges"].submit("order"))
    first.kill()
    second, coordinator = world.connect("second")
    _finish(second, _serve(world, coordinator, 20.0))
    assert _finish(second, coordinator.jobs.run("charges", "order")).state == "done"


@pytest.mark.parametrize("name", ["tick-all", "refresh", "billing"])
def test_scheduled_run_lost_before_cursor_write_is_recovered(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world, write = World("store", "lost writes", 0, [name], [], faults_s=30), JobStorage._write
    lost: list[str] = []
    store = world.server
    assert isinstance(store, SimulatedStore)

    async def lose_the_run(storage: JobStorage, request: Write) -> Any:
        if not lost and request.key.startswith(b"job/cursor/") and b"newest" in (request.value or b""):
            lost.extend(store.lose_writes(0.5, 0.0))
        return await write(storage, request)

    monkeypatch.setattr(JobStorage, "_write", lose_the_run)
    monkeypatch.setattr(world, "_crash_store", lambda: None)
    found = world.run()
    assert any(key.startswith("job/run/") for key in lost)
    assert (found.unsafe, found.stuck, found.hidden) == ([], [], [])


def test_lost_scheduled_run_is_repeated_by_a_worker_that_kept_its_lease(world: World) -> None:
    store, calls = world.server, []
    assert isinstance(store, SimulatedStore)
    process, coordinator = world.connect("worker")

    async def function(run: Any) -> None:
        calls.append(run.id)
        if len(calls) == 1:
            process.call_later(1.0, store.lose_writes, 2.0, 0.0)
            raise ConnectionError

    async def main() -> None:
        await asyncio.sleep((590 - process.wall()) % 600)
        async with tenure.aio.job(coordinator, "job", every=600, backoff=(10, 10))(function):
            await asyncio.sleep(100)

    _finish(process, main())
    assert calls == [calls[0]] * 2


def test_time_that_passes_during_a_schedule_check_is_not_skipped(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    process, coordinator = world.connect("worker")
    write, calls = JobStorage._write, []

    async def record_the_skip_slowly(storage: JobStorage, request: Write) -> Any:
        if request.key.startswith(b"job/cursor/") and b"paused" in (request.value or b""):
            monkeypatch.undo()
            await asyncio.sleep(2)
        return await write(storage, request)

    async def function(run: Any) -> None:
        calls.append(run.id)

    async def main() -> None:
        await asyncio.sleep(-process.wall() % 60 + 30)
        async with tenure.aio.job(coordinator, "job", every=60)(function):
            await asyncio.sleep(1)
            await coordinator.jobs.pause("job")
            await asyncio.sleep(-process.wall() % 60 + 59)
            await coordinator.jobs.resume("job")
            await asyncio.sleep(30)

    monkeypatch.setattr(JobStorage, "_write", record_the_skip_slowly)
    _finish(process, main())
    assert len(calls) == 1


def test_failed_item_survives_the_loss_of_its_new_run(monkeypatch: pytest.MonkeyPatch) -> None:
    world, create = World("store", "lost writes", 0, ["parallel"], ["service errors"], faults_s=30), JobStorage.create
    lost: list[str] = []
    store = world.server
    assert isinstance(store, SimulatedStore)

    async def lose_the_item(storage: JobStorage, run: StoredRun, **options: Any) -> bool:
        if run.parent is None or lost:
            return await create(storage, run, **options)
        # Let the other items finish, so that the loop's record is not written during the period that is lost.
        await asyncio.sleep(4.0)
        began = world.timeline.now
        created = await create(storage, run, **options)
        lost.extend(store.lose_writes(world.timeline.now - began, 0.0))
        return created

    monkeypatch.setattr(JobStorage, "create", lose_the_item)
    monkeypatch.setattr(world, "_crash_store", lambda: None)
    found = world.run()
    assert any(key.startswith("job/run/") for key in lost)
    assert (found.unsafe, found.stuck, found.hidden) == ([], [], [])


def _lose_new_run(
    world: World, monkeypatch: pytest.MonkeyPatch, matches: Callable[[StoredRun], object], after_s: float
) -> list[str]:
    """Roll back the first matching run ``after_s`` seconds after its creation. The result receives the lost keys."""
    store, create = world.server, JobStorage.create
    assert isinstance(store, SimulatedStore)
    lost: list[str] = []

    async def create_and_lose(storage: JobStorage, run: StoredRun, **options: Any) -> bool:
        if lost or not matches(run):
            return await create(storage, run, **options)
        await asyncio.sleep(0.05)
        began = world.timeline.now
        created = await create(storage, run, **options)
        await asyncio.sleep(after_s)
        lost.extend(store.lose_writes(world.timeline.now - began, 0.0))
        return created

    monkeypatch.setattr(JobStorage, "create", create_and_lose)
    return lost


def test_manual_run_is_recreated_if_only_its_request_survives(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    process, coordinator = world.connect("worker")
    lost, calls = _lose_new_run(world, monkeypatch, lambda run: run.requested, 0.0), []

    async def function(run: Any) -> None:
        calls.append(run.id)

    async def main() -> None:
        async with tenure.aio.job(coordinator, "job", every=30 * 86_400)(function):
            await asyncio.sleep(1)
            await coordinator.jobs.run_now("job")
            await asyncio.sleep(200)

    _finish(process, main())
    assert lost
    assert len(calls) == 1


def test_crash_that_keeps_an_items_new_run_does_not_stop_the_loop(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, create = world.server, JobStorage.create
    assert isinstance(store, SimulatedStore)
    process, coordinator = world.connect("worker")
    errors = []

    async def create_and_crash(storage: JobStorage, run: StoredRun, **options: Any) -> bool:
        created = await create(storage, run, **options)
        if run.parent:
            store.crash(0.0)
        return created

    async def items(run: Any, after: int | None) -> list[int]:
        return [] if after else [1]

    async def function(run: Any, item: int) -> None:
        raise ValueError

    async def on_error(run: Any, error: BaseException) -> None:
        errors.append(error)

    monkeypatch.setattr(JobStorage, "create", create_and_crash)
    job = tenure.aio.job(coordinator, "job", each=items, once_per="run", on_error=on_error)(function)
    assert (_finish(process, job.run("a")).state, len(errors)) == ("done", 1)


def test_recreated_item_is_suspect_although_its_loop_survived(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    process, coordinator = world.connect("worker")
    lost = _lose_new_run(world, monkeypatch, lambda run: run.parent, 0.5)
    charges, errors = [], [ConnectionError()]

    async def items(run: Any, after: str | None) -> list[str]:
        return [] if after else ["fails once", "outlasts the grace period"]

    async def charge(key: str) -> None:
        charges.append(key)

    async def function(run: Any, item: str) -> None:
        if item == "outlasts the grace period":
            await asyncio.sleep(40)
            await JobStorage(coordinator).losses()
        elif errors:
            raise errors.pop()
        else:
            await run.step("charge", charge)

    async def main() -> None:
        define = tenure.aio.job(
            coordinator, "job", each=items, once_per="run", item_concurrency=2, concurrency=2, backoff=(0, 0)
        )
        async with define(function) as job:
            await asyncio.sleep(1)
            await job.submit("a")
            await asyncio.sleep(100)

    _finish(process, main())
    assert lost
    assert (len(charges), _finish(process, coordinator.jobs.run("job", "a:fails once")).state) == (1, "in_doubt")


@pytest.mark.parametrize("backend", ["store", "local"])
def test_late_response_does_not_shorten_delay(backend: str) -> None:
    with contextlib.closing(World(backend, "common", 0, ["reminders"], [])) as world:
        process, coordinator = world.connect("submitter")
        job = world.application.define(coordinator, 1)["reminders"]
        _finish(process, job.submit("first"))

        def freeze_once(process: Process) -> None:
            process.freeze(4.0)
            world.network.on_write = lambda process: None

        async def read_the_clock() -> None:
            world.network.on_write = freeze_once
            if backend == "store":
                await coordinator.records.put("any", b"")
            else:
                await coordinator._backend.run_async(coordinator._backend.losses(5.0))

        _finish(process, read_the_clock())
        due = process.wall() + 60
        _finish(process, job.submit("second", delay=60))
        run = _finish(process, JobStorage(coordinator).peek("reminders", "second"))
        assert run is not None
        assert run.wake_at == pytest.approx(due, abs=0.1)
