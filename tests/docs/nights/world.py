"""Runs a printed nightly job on real workers in simulated time, with an operator who types the printed commands.

Polls and renewals would make a month take hours, so the processes only run from just before each night until its work
is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import io
import re
import shlex
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from datetime import datetime, timezone
from typing import Any, NamedTuple
from unittest import mock

import tenure
from tenure.cli import main
from tenure.core.problems import Problem
from tenure.jobs import Job
from tenure.jobs.attempt.runners import UserCall
from tests.docs.markdown import rows
from tests.docs.nights.programs import PAGE, Program, Service, load
from tests.simulation.billing.threads import Greenlets, block_on, simulated_threads
from tests.simulation.jobs.backends import Network, SimulatedNode
from tests.simulation.jobs.processes import START, Process, Timeline
from tests.simulation.violation import raise_violations
from tests.support.project_files import read

HOUR = 3600.0
DAY = 24 * HOUR
FIRST_NIGHT = (2 * HOUR - START) % DAY
CHECK_S = 60.0
# The alert rules page when a problem of one of these kinds has lasted two minutes.
PAGING = {row[0].strip("`") for row in rows("docs/monitoring.md") if row[1:2] == ["job"] and row[-1] == "page"}
PAGE_AFTER_S = 120.0


class Worker(NamedTuple):
    process: Process
    coordinator: tenure.Coordinator
    jobs: list[Job]


class World:
    """One program and one seed.

    Attributes:
        problems: the latest result of the health check.
        pages: how often each problem has paged somebody.
    """

    def __init__(self, program: Program, customers: int, seed: int = 0) -> None:
        self.program = program
        self.timeline = Timeline(f"{program.child} {seed}")
        self.random = self.timeline.random
        self.service = Service(customers)
        self.workers: list[Worker] = []
        self.problems: list[Problem] = []
        self.pages = Counter[str]()
        self._server = SimulatedNode(Network(self.timeline))
        self._connected: list[tuple[Process, tenure.Coordinator]] = []
        self._next_night = FIRST_NIGHT

    def run(self, story: Coroutine[Any, Any, None]) -> None:
        director = Process(self.timeline, "director")
        director._rate = 1.0
        with (
            simulated_threads(),
            mock.patch("tenure.cli.job_admin.jobs.open_coordinator", self._open_office),
            mock.patch("tenure.cli.job_admin.job_runs.asyncio", mock.Mock(run=_block_on_result)),
            mock.patch("tenure.cli.main.configure_logging"),
        ):
            try:
                task = director.spawn(story)
                while not task.done():
                    self.timeline.step()
                    raise_violations(self.timeline.crashes, ())
                task.result()
            finally:
                self._dispose()
                director.dispose()
                self._server.machine.dispose()

    # Processes.

    def _connect(self, name: str) -> tuple[Process, tenure.Coordinator]:
        process = Process(self.timeline, f"{name}-{self.random.randrange(1 << 30)}")
        self._connected.append(connected := (process, tenure.Coordinator(self._server.connect(process))))
        return connected

    def _dispose(self) -> None:
        for process, coordinator in self._connected:
            backend = coordinator._backend
            process.kill()
            backend.shutdown.begin(0.0, lambda: None)
            backend.shutdown.end()
            backend.loop.post(backend.shutdown._stop)
            process.dispose()
        self._connected.clear()

    def start_worker(self) -> None:
        process, coordinator = self._connect("worker")
        jobs = load(self.program, self.service, coordinator)
        for job in jobs:
            process.call_soon(lambda job: job._start(Greenlets(job.name, contextvars.Context())), job)
        self.workers.append(Worker(process, coordinator, jobs))

    def kill_worker(self) -> None:
        self.workers.pop(0).process.kill()

    async def stop_worker(self) -> None:
        """Shut the oldest worker down, as SIGTERM does."""
        worker = self.workers.pop(0)
        for job in worker.jobs:
            job._begin_closing()
        await self.until(lambda: all(job._served and job._served.gone.done() for job in worker.jobs))
        worker.process.kill()

    # Nights.

    @contextlib.asynccontextmanager
    async def night(self, workers: int = 3) -> AsyncIterator[None]:
        """Run the processes around the next scheduled time, at which the block begins."""
        await asyncio.sleep(self._next_night - 5 - self.timeline.now)
        self._desk, self._office = self._connect("office")
        for _ in range(workers):
            self.start_worker()
        await asyncio.sleep(5)
        self.date = datetime.fromtimestamp(START + self._next_night, timezone.utc).date()
        self._next_night += DAY
        watching = asyncio.create_task(self._watch())
        yield
        await self.check_health()
        watching.cancel()
        while self.workers:
            await self.stop_worker()
        # Disposing of a process runs its event loop, so it must happen outside this one.
        self.timeline.at(0.0, self._dispose)
        await asyncio.sleep(1)

    async def _in_office(self, work: Coroutine[Any, Any, Any]) -> Any:
        task = self._desk.spawn(work)
        await self.until(task.done)
        return task.result()

    async def check_health(self) -> None:
        self.problems = await self._in_office(self._office.aio.jobs.problems())

    async def _watch(self) -> None:
        firing = Counter[str]()
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check_health()
            firing = Counter({each.id: firing[each.id] + 1 for each in self.problems if each.kind in PAGING})
            self.pages.update(id for id, checks in firing.items() if (checks - 1) * CHECK_S == PAGE_AFTER_S)

    async def runs(self, state: Any) -> list[str]:
        return [run.id for run in await self._in_office(self._office.aio.jobs.runs(self.program.child, state=state))]

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = self.timeline.now + HOUR
        while not condition():
            assert self.timeline.now < deadline, "liveness: nothing has happened for an hour"
            await asyncio.sleep(0.01)

    async def until_idle(self) -> None:
        """Wait until every run has finished or needs a person."""
        deadline = self.timeline.now + 8 * HOUR
        pause_s = 5.0
        while True:
            await asyncio.sleep(pause_s)
            states = {run.state for run in await self._in_office(self._office.aio.jobs.runs())}
            if states <= {"in_doubt", "failed"}:
                return
            assert self.timeline.now < deadline, f"liveness: runs are still {states}"
            pause_s = min(2 * pause_s, 60.0)

    # The operator.

    def _open_office(self, arguments: object) -> contextlib.nullcontext[tenure.Coordinator]:
        return contextlib.nullcontext(self._office)

    async def type(self, command: str) -> str:
        """Run ``tenure COMMAND``, and return its output."""
        output = io.StringIO()

        async def run() -> None:
            with contextlib.redirect_stdout(output):
                main.run(shlex.split(command), prog="tenure", environ={"TENURE_CONNECT": "127.0.0.1:1"})

        async def in_thread() -> None:
            call = UserCall(run, lambda: None)
            Greenlets("operator", contextvars.Context()).start(call)
            await asyncio.sleep(0)
            assert call.task is not None
            await call.task

        await self._in_office(in_thread())
        return output.getvalue()

    async def type_printed(self, action: str, *more: str) -> str:
        """Run the first command with this action that the page prints, for this program and this night."""
        command = re.findall(rf"tenure (jobs {action} [^`\n]*)", read(PAGE))[0]
        names = {"reports": self.program.parent, "report": self.program.child, "letter": self.program.child}
        words = {**names, "2027-01-01": str(self.date)}
        return await self.type(" ".join([*(words.get(word, word) for word in command.split()), *more]))


def _block_on_result(work: Coroutine[Any, Any, Any]) -> Any:
    results = []

    async def keep() -> None:
        results.append(await work)

    block_on(keep())
    return results[0]
