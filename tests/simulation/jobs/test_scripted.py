"""Regression tests for bugs found by the simulation, each reduced to the few events that trigger it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs.model.records import StoredRun
from tenure.jobs.storage import JobStorage
from tenure.jobs.worker.dispatcher import POLL_S
from tests.simulation.jobs.backends import SimulatedStore
from tests.simulation.jobs.clients import answer_truthfully
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.scripts import SCRIPTS, Stage, finish
from tests.simulation.jobs.world import World


@pytest.fixture
def world() -> Iterator[World]:
    """Provide a simulation without any faults or processes."""
    with contextlib.closing(World("store", "common", 0, ["charges"], [])) as world:
        yield world


@pytest.mark.parametrize("script", SCRIPTS)
def test_rare_sequence_neither_loses_nor_repeats_a_child(script: Callable[[int], None]) -> None:
    script(0)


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

    finish(process, main())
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
    finish(process, main())
    assert len(calls) == 1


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
    lost, calls = _lose_new_run(world, monkeypatch, lambda run: run.origin.requested, 0.0), []

    async def function(run: Any) -> None:
        calls.append(run.id)

    async def main() -> None:
        async with tenure.aio.job(coordinator, "job", every=30 * 86_400)(function):
            await asyncio.sleep(1)
            await coordinator.jobs.run_now("job")
            await asyncio.sleep(200)

    finish(process, main())
    assert lost
    assert len(calls) == 1


def test_crash_of_the_store_during_a_parent_puts_no_child_in_doubt() -> None:
    stage = Stage(0, children=3, lingers_s=2)
    with contextlib.closing(stage.world):
        stage.start_worker()
        stage.submit()
        stage.wait(1)
        stage.store.crash(0.0)
        stage.check()
        assert sorted(stage.calls) == [0, 1, 2]


def test_held_run_costs_no_requests_and_continues_right_after_the_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    stage, takes, take = Stage(0), [], JobStorage.take
    stage.store.notifies = True

    async def counted(storage: JobStorage, wants: Any) -> Any:
        takes.append(wants)
        return await take(storage, wants)

    with contextlib.closing(stage.world):
        stage.submit()
        stage.wait(1)
        stage.store.lose_writes(0.0, 0.0)
        stage.start_worker()
        stage.wait(30)
        monkeypatch.setattr(JobStorage, "take", counted)
        stage.wait(60)
        assert (stage.began, stage.calls, stage.state("a:0")) == ([0], [], "ready")
        # These are the polls of an idle worker.
        assert len(takes) <= 60 / POLL_S * 1.2
        finish(stage.operator, answer_truthfully(stage.world, stage.coordinator))
        stage.wait(1)
        assert stage.began == [0, 0]
        stage.wait(10)
        assert stage.calls == [0]


@pytest.mark.parametrize("backend", ["store", "local"])
def test_late_response_does_not_shorten_delay(backend: str) -> None:
    with contextlib.closing(World(backend, "common", 0, ["reminders"], [])) as world:
        process, coordinator = world.connect("submitter")
        job = world.application.define(coordinator, 1)["reminders"]
        finish(process, job.submit("first"))

        def freeze_once(process: Process) -> None:
            process.freeze(4.0)
            world.network.on_write = lambda process: None

        async def read_the_clock() -> None:
            world.network.on_write = freeze_once
            if backend == "store":
                await coordinator.records.put("any", b"")
            else:
                await coordinator._backend.run_async(coordinator._backend.losses(5.0))

        finish(process, read_the_clock())
        due = process.wall() + 60
        finish(process, job.submit("second", delay=60))
        run = finish(process, JobStorage(coordinator).find("reminders", "second"))
        assert run is not None
        assert run.wake_at == pytest.approx(due, abs=0.1)
