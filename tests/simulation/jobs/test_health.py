"""The health check with its default thresholds, and with real workers in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

import pytest

import tenure
from tenure.core.problems import NO_WORKER_S
from tenure.jobs.admin.api import job_problems
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.world import World
from tests.system.healthy import HealthyWork, Stop, define

BACKENDS = pytest.mark.parametrize("backend", ["store", "local"])


def play(world: World, process: Process, work: Coroutine[Any, Any, None]) -> None:
    with contextlib.closing(world):
        task = process.spawn(work)
        while not task.done():
            world.timeline.step()
        task.result()
    assert not world.timeline.crashes


def worker(world: World, name: str, version: int = 1, only: str = "") -> tuple[Process, Stop]:
    """Start a worker, and return its process and a function that shuts it down."""
    process, coordinator = world.connect(name)
    stopped = process.create_future()

    async def serve() -> None:
        jobs = [job for job in define(coordinator, version, process.random).values() if only in ("", job.name)]
        for job in jobs:
            job.start()
        await stopped
        await asyncio.gather(*(job.close() for job in jobs))
        await coordinator.close()
        process.kill()

    async def stop() -> None:
        process.call_soon(stopped.set_result, None)
        gone = asyncio.get_running_loop().create_future()
        process.on_death.append(lambda: gone.set_result(None))
        await gone

    process.spawn(serve())
    return process, stop


@pytest.mark.campaign
@pytest.mark.shows("L19")
@pytest.mark.parametrize("backend", ["store", "local"])
@pytest.mark.timeout(600)
def test_an_hour_of_healthy_work_raises_no_problem(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # A simulated node cannot report on its group.
    monkeypatch.setattr(tenure.aio.Coordinator, "problems", job_problems)
    world = World(backend, "common", 0)
    process, coordinator = world.connect("observer")

    async def start_worker(version: int) -> Stop:
        return worker(world, f"worker-{next(world.numbers)}", version)[1]

    trial = HealthyWork(coordinator, start_worker, 0)
    play(world, process, trial.run(3600))
    assert trial.problems == {}
    assert trial.counts["done"] == trial.counts["submitted"] > 200
    assert min(trial.counts.values()) >= 5, trial.counts


@pytest.mark.shows("L19")
@BACKENDS
@pytest.mark.parametrize("ending", ["stopped", "killed", "killed beside another worker"])
def test_job_is_reported_two_minutes_after_its_last_worker_has_gone(backend: str, ending: str) -> None:
    world = World(backend, "common", 0)
    process, coordinator = world.connect("observer")

    async def problems_after(seconds: float) -> list[str]:
        await asyncio.sleep(seconds)
        return [each.id for each in await job_problems(coordinator)]

    async def observe() -> None:
        last, stop = worker(world, "last", only="mail")
        if "another" in ending:
            worker(world, "other", only="export")
        await define(coordinator, 1, process.random)["mail"].submit("a", 1, delay=86_400)
        assert await problems_after(NO_WORKER_S + 5) == []
        await stop() if ending == "stopped" else last.kill()
        assert [await problems_after(seconds) for seconds in (1, 20, NO_WORKER_S - 25)] == [[], [], []]
        assert await problems_after(20) == ["mail:no_worker"]
        worker(world, "next", only="mail")
        assert await problems_after(5) == []

    play(world, process, observe())
