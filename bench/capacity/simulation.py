"""Runs the real job engine for many workers in virtual time, against a simulated store that behaves like PostgreSQL.

The store answers within 20 ms whatever its load is. So this counts what the workers ask for, and does not show whether
a real server could keep up.
"""

from __future__ import annotations

import asyncio
import bisect
import itertools
import statistics
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import tenure
from bench.capacity.model import Load
from tenure.jobs import AsyncRun
from tenure.stores import Document, Seen
from tenure.stores.rules.requests import ListIndex, Take
from tests.simulation.jobs.backends import Network, SimulatedStore
from tests.simulation.jobs.processes import Process, Timeline

# The new store's grace period has to pass before workers can start.
WARM_UP_S: Final = 20.0
# Two rounds of the slowest frequent poll, in which a worker finds its neighbor.
WINDOW_S: Final = 40.0
SETTLE_S: Final = 2.0
PAGE: Final = 500
CALL_S: Final = 0.1


class Result(NamedTuple):
    """The outcome of one simulation.

    Attributes:
        load: the average during the measurement.
        start_delay_s: the median time from submitting a run until its step began.
    """

    workers: int
    runs_per_s: float
    load: Load
    start_delay_s: float


class CountingStore(SimulatedStore):
    """Keeps its keys sorted, so that a scan does not have to look at all of them."""

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self.notifies = self._batches = self._in_order = self._indexes = True
        self.requests = self.rows = self.notifications = 0
        self._keys: list[str] = []

    def _execute(self, process: Process, request: Any) -> Any:
        self.requests += 1
        answer = super()._execute(process, request)
        if isinstance(request, Take):
            self.rows += sum(len(each[0]) for each in answer)
        elif isinstance(request, ListIndex):
            self.rows += len(answer)
        return answer

    def _notify(self, loop: object | None, key: str, payload: str) -> None:
        self.notifications += loop is not None
        super()._notify(loop, key, payload)

    def _scan(self, prefix: str, cursor: Any) -> tuple[dict[str, Seen], object]:
        start = bisect.bisect_right(self._keys, cursor) if cursor else bisect.bisect_left(self._keys, prefix)
        keys = list(itertools.takewhile(lambda key: key.startswith(prefix), self._keys[start : start + PAGE + 1]))
        page = keys[:PAGE]
        self.rows += len(page)
        return {key: self._seen(key) for key in page}, page[-1] if len(keys) > PAGE else None

    def _swap(self, process: Process, key: str, version: object, new: Document | None) -> tuple[bool, Seen]:
        existed = key in self._rows
        swapped, seen = super()._swap(process, key, version, new)
        if key in self._rows and not existed:
            bisect.insort(self._keys, key)
        elif existed and key not in self._rows:
            self._keys.remove(key)
        return swapped, seen

    def totals(self) -> Load:
        return Load(self.requests, self.rows, self.notifications)


class Simulation:
    def __init__(self, progress: Callable[[str], None]) -> None:
        self.timeline = Timeline("capacity")
        self.store = CountingStore(Network(self.timeline))
        self.submitted: dict[str, float] = {}
        self.started: list[tuple[str, float]] = []
        self._progress = progress
        self._processes: list[tuple[Process, Any]] = []

    def spawn(self, program: Callable[[tenure.aio.Coordinator], Any]) -> None:
        process = Process(self.timeline, f"process-{len(self._processes)}")
        backend = self.store.connect(process)
        self._processes.append((process, backend))
        process.spawn(program(tenure.Coordinator(backend).aio))

    def _define(self, coordinator: tenure.aio.Coordinator) -> Any:
        @tenure.aio.job(coordinator, "job")
        async def job(run: AsyncRun) -> None:
            async def call(key: str) -> None:
                self.started.append((run.id, self.timeline.now))
                await asyncio.sleep(CALL_S)

            await run.step("call", call, key_ttl=3600)

        return job

    async def work(self, coordinator: tenure.aio.Coordinator) -> None:
        self._define(coordinator).start()
        await asyncio.Event().wait()

    async def submit(self, coordinator: tenure.aio.Coordinator, runs_per_s: float) -> None:
        job, submissions = self._define(coordinator), []
        for number in range(round(runs_per_s * WINDOW_S)):
            self.submitted[str(number)] = self.timeline.now
            submissions.append(asyncio.ensure_future(job.submit(number)))
            await asyncio.sleep(1 / runs_per_s)
        await asyncio.gather(*submissions)

    def advance(self, seconds: float) -> Load:
        """Let time pass, and return the totals for that time."""
        before, until = self.store.totals(), self.timeline.now + seconds
        while self.timeline.now < until:
            second = int(self.timeline.now)
            self.timeline.step()
            if int(self.timeline.now) // 10 > second // 10:
                self._progress(f"{len(self._processes)} processes: {self.timeline.now:.0f} s simulated")
        return Load(*(now - then for now, then in zip(self.store.totals(), before, strict=True)))

    def close(self) -> None:
        for process, backend in self._processes:
            backend.shutdown.begin(0.0, lambda: None)
            backend.shutdown.end()
            backend.loop.post(backend.shutdown._stop)
            process.dispose()


def simulate(workers: int, runs_per_s: float, progress: Callable[[str], None] = lambda line: None) -> Result:
    """Raises AssertionError unless the step of every submitted run was executed exactly once."""
    simulation = Simulation(progress)
    try:
        for _ in range(workers):
            simulation.spawn(simulation.work)
        simulation.advance(WARM_UP_S)
        simulation.spawn(lambda coordinator: simulation.submit(coordinator, runs_per_s))
        totals = simulation.advance(WINDOW_S)
        simulation.advance(SETTLE_S)
        assert not simulation.timeline.crashes, simulation.timeline.crashes[0]
    finally:
        simulation.close()
    assert sorted(id for id, _ in simulation.started) == sorted(simulation.submitted), "a run was lost or repeated"
    delay_s = statistics.median(at - simulation.submitted[id] for id, at in simulation.started)
    return Result(workers, runs_per_s, Load(*(total / WINDOW_S for total in totals)), delay_s)
