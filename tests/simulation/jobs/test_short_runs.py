"""A backlog of short runs, which a worker claims ahead, with the product's timings."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.core.index import RESERVATION_S
from tenure.jobs import AsyncJob, AsyncRun
from tenure.jobs.execution.slots import AHEAD_MAX
from tenure.jobs.model.records import StoredRun
from tenure.jobs.model.states import DEATHS_MAX
from tenure.jobs.storage import JobStorage
from tests.simulation.jobs.processes import Process
from tests.simulation.jobs.scripts import finish
from tests.simulation.jobs.workload import LEASE_S
from tests.simulation.jobs.world import World

RUNS = 200
SLOW = "140"


class Backlog:
    """Runs that return at once, except that ``SLOW`` never does. A worker has one slot, and a run one attempt."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._operator, self._coordinator = world.connect("operator")
        self.calls: list[str] = []
        self.blocked: list[Process] = []
        job = self._define(self._coordinator)
        for id in range(RUNS):
            finish(self._operator, job.submit(id))

    def _define(self, coordinator: tenure.aio.Coordinator) -> AsyncJob:
        @tenure.aio.job(coordinator, "job", concurrency=1, max_attempts=1, backoff=(0, 0), lease_time=LEASE_S)
        async def job(run: AsyncRun) -> None:
            process: Any = asyncio.get_running_loop()
            self.calls.append(run.id)
            if run.id == SLOW:
                self.blocked.append(process)
                await asyncio.sleep(3600)

        return job

    def start_worker(self) -> None:
        process, coordinator = self._world.connect("worker")
        process.call_soon(self._define(coordinator).start)

    def wait(self, seconds: float) -> None:
        finish(self._operator, asyncio.sleep(seconds))

    def runs(self) -> list[StoredRun]:
        return finish(self._operator, JobStorage(self._coordinator).runs_by_key("job/run/", 2 * RUNS))[0]

    def unfinished(self) -> dict[str, str]:
        return {run.id: run.state for run in self.runs() if not run.finished}


@pytest.fixture(params=["store", "local"])
def backlog(request: pytest.FixtureRequest) -> Iterator[Backlog]:
    """Provide a worker that has just begun the slow run, and holds the claims of others."""
    with contextlib.closing(World(request.param, "common", 0, ["charges"], [])) as world:
        backlog = Backlog(world)
        backlog.start_worker()
        while not backlog.blocked:
            world.timeline.step()
        backlog.wait(0.05)
        assert 1 < sum(run.owner is not None and run.id not in backlog.calls for run in backlog.runs()) <= AHEAD_MAX / 2
        yield backlog


def test_runs_behind_a_slow_one_go_to_an_idle_worker(backlog: Backlog) -> None:
    backlog.start_worker()
    backlog.wait(3 * RESERVATION_S)
    assert (backlog.unfinished(), len(backlog.calls)) == ({SLOW: "running"}, RUNS)


def test_deaths_count_only_against_the_run_that_causes_them(backlog: Backlog) -> None:
    # The first death does not count if the run was itself claimed ahead.
    for _ in range(DEATHS_MAX + 1):
        backlog.blocked[-1].kill()
        backlog.start_worker()
        backlog.wait(2 * LEASE_S)
    assert backlog.unfinished() == {SLOW: "failed"}
    assert [run.id for run in backlog.runs() if run.failures] == [SLOW]
    assert len(backlog.calls) - backlog.calls.count(SLOW) == RUNS - 1
