"""Shows that healthy work raises no problem, despite deployments, uneven run times and full slots.

Two worker processes execute five jobs with the default ``late_after``. They are replaced every four minutes, in turn
one by one with a new job version, and all at once with a minute's gap. The functions only sleep, so this needs little
CPU. The exit status is 0 if ``coordinator.problems()`` was always empty and all runs finished.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import logging
import random
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import datetime

import tenure
from bench.report import print_line
from tenure.jobs import AsyncJob, AsyncRun
from tenure.testing import NodeGroup

DAY_S = 86_400
WORKERS = 2
DEPLOY_EVERY_S = 240.0
GAP_S = 60.0
BURST_EVERY_S = 300.0
BURST = 20
CHECK_EVERY_S = 10.0
STEP_S = 15.0
# The duration of a run is drawn from these.
RUN_S = (0.05, 0.05, 0.05, 0.5, 0.5, 0.5, 2, 2, 5, 45, 45, 90)
TICK_S = (0.05, 0.05, 0.05, 1, 1, 40)
CUSTOMERS = 20
REFUSED = 0.05

Stop = Callable[[], Awaitable[None]]
StartWorker = Callable[[int], Awaitable[Stop]]


def define(coordinator: tenure.aio.Coordinator, version: int, draw: random.Random) -> dict[str, AsyncJob]:
    async def call(seconds: float) -> None:
        if draw.random() < REFUSED:
            raise tenure.NotDone("the service is busy")
        await asyncio.sleep(seconds)

    async def work(run: AsyncRun, seconds: float) -> None:
        for number in range(steps := int(seconds // STEP_S) + 1):
            await run.step(f"part {number}", lambda key: call(seconds / steps), key_ttl=DAY_S)

    bill = tenure.aio.job(coordinator, "bill", version=version, concurrency=2)(work)

    async def billing(run: AsyncRun) -> None:
        await bill.submit_many((f"{run.id}:{customer}", draw.choice(RUN_S) / 4) for customer in range(CUSTOMERS))

    async def tick(due: datetime) -> None:
        await asyncio.sleep(draw.choice(TICK_S))

    jobs: list[AsyncJob] = [
        tenure.aio.job(coordinator, "mail", version=version, concurrency=2)(work),
        tenure.aio.job(coordinator, "export", version=version, resources=["invoices"])(work),
        tenure.aio.job(coordinator, "billing", every=600, resources=["invoices"], version=version)(billing),
        bill,
        tenure.aio.scheduled(coordinator, "sync", every=30)(tick),
        tenure.aio.scheduled(coordinator, "poll", every=20, catch_up="none")(tick),
    ]
    return {job.name: job for job in jobs}


class HealthyWork:
    """Submits runs, replaces the workers and checks the health, on any event loop.

    Attributes:
        problems: the first message of each problem that was reported, by its id.
        counts: how often each thing happened.
    """

    def __init__(self, coordinator: tenure.aio.Coordinator, start_worker: StartWorker, seed: int) -> None:
        self._coordinator, self._start_worker, self._draw = coordinator, start_worker, random.Random(seed)
        self._version = 1
        self._workers: list[Stop] = []
        self._open: list[tuple[str, str]] = []
        self.problems: dict[str, str] = {}
        self.counts = Counter[str]()

    async def run(self, seconds: float) -> None:
        """Work for this long, and then until all runs have finished or a problem has been reported."""
        self._workers = [await self._start_worker(self._version) for _ in range(WORKERS)]
        until = asyncio.get_running_loop().time() + seconds
        load = asyncio.gather(self._submit(until), self._deploy(until, min(DEPLOY_EVERY_S, seconds / 4)))
        while not load.done() or (self._open and not self.problems):
            await asyncio.sleep(CHECK_EVERY_S)
            await self._check()
        await load
        await asyncio.gather(*(stop() for stop in self._workers))

    async def _submit(self, until: float) -> None:
        draw, clock = self._draw, asyncio.get_running_loop().time
        while clock() < until:
            jobs = define(self._coordinator, self._version, draw)
            await jobs["mail"].submit(f"reminder {self.counts['submitted']}", 1, delay=DAY_S)
            for name in ("export", *["mail"] * BURST):
                self.counts["submitted"] += 1
                self._open.append((name, id := str(self.counts["submitted"])))
                await jobs[name].submit(id, draw.choice(RUN_S), delay=draw.choice((None, None, 30)))
            await asyncio.sleep(min(BURST_EVERY_S, until - clock()))

    async def _deploy(self, until: float, every_s: float) -> None:
        for is_rolling in itertools.cycle((True, False)):
            await asyncio.sleep(every_s)
            if asyncio.get_running_loop().time() > until:
                return
            old, self._workers = self._workers, []
            if is_rolling:
                self._version += 1
                for stop in old:
                    self._workers.append(await self._start_worker(self._version))
                    await stop()
            else:
                await asyncio.gather(*(stop() for stop in old))
                await asyncio.sleep(min(GAP_S, every_s))
                self._workers = [await self._start_worker(self._version) for _ in old]
            self.counts["rolling deployments" if is_rolling else "deployments with a gap"] += 1

    async def _check(self) -> None:
        self.counts["checks"] += 1
        for problem in await self._coordinator.problems():
            self.problems.setdefault(problem.id, problem.message)
        runs = await self._coordinator.jobs.runs("mail")
        states = Counter(run.state for run in runs)
        self.counts["checks with full slots"] += bool(states["running"] >= 2 * WORKERS and states["ready"])
        with contextlib.suppress(tenure.UsageError):
            while self._open and (await self._coordinator.jobs.run(*self._open[0])).state == "done":
                self.counts["done"] += 1
                del self._open[0]


async def serve(url: str, version: int) -> None:
    logging.basicConfig(level=logging.CRITICAL)
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with await tenure.aio.connect(url) as coordinator:
        jobs = define(coordinator, version, random.Random()).values()
        for job in jobs:
            job.start()
        await stopped.wait()
        await asyncio.gather(*(job.close() for job in jobs))


async def measure(url: str, minutes: float, seed: int) -> HealthyWork:
    processes: list[asyncio.subprocess.Process] = []

    async def start_worker(version: int) -> Stop:
        arguments = ("-m", "tests.system.healthy", "--connect", url, "--worker", str(version))
        processes.append(process := await asyncio.create_subprocess_exec(sys.executable, *arguments))

        async def stop() -> None:
            process.terminate()
            await process.wait()

        return stop

    try:
        async with await tenure.aio.connect(url) as coordinator:
            await (trial := HealthyWork(coordinator, start_worker, seed)).run(60 * minutes)
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
    return trial


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.healthy", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="how long to submit runs (default: 60)")
    parser.add_argument("--connect", help="the URL of an empty backend (default: start three Raft nodes)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker is not None:
        asyncio.run(serve(options.connect, options.worker))
        return 0
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        url = options.connect or stack.enter_context(NodeGroup(directory)).endpoints
        trial = asyncio.run(measure(url, options.minutes, options.seed))
    for name, value in (*sorted(trial.counts.items()), ("problems", len(trial.problems)), *trial.problems.items()):
        print_line(f"{name}: {value}")
    return 1 if trial.problems else 0


if __name__ == "__main__":
    sys.exit(main())
