"""The process that runs the program.

Polls and renewals would make a year take hours, so this is the worker of ``JobDriver``, which sleeps until work is due
and has a long lease. The simulation ``jobs`` covers the dispatcher, and workers that compete.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from typing import TYPE_CHECKING, Any

import tenure
from tenure.jobs.attempt import claim
from tenure.jobs.attempt.monitor import wait_for
from tenure.jobs.attempt.runners import Runner
from tenure.jobs.decorators import definition_of
from tenure.jobs.storage import queues
from tenure.jobs.worker.inline import InlineWorker
from tests.simulation.billing.programs import load
from tests.simulation.billing.shop import DAY
from tests.simulation.billing.threads import Greenlets

if TYPE_CHECKING:
    from tests.simulation.billing.world import World

RETRY_S = 5.0


def notified_worker(lease: tenure.aio.Lease, direct: bool, **options: Any) -> claim.Worker:
    """Return a worker that caches the commands, like that of a started job."""
    return claim.Worker(lease, controls_age_s=15.0, **options)


class Worker:
    """One process. ``is_idle`` says that it has done everything that was due when it was last woken."""

    def __init__(self, world: World) -> None:
        self.process, self._coordinator = world.connect("worker")
        program = world.program
        jobs = load(program, world.shop, self._coordinator)
        # With two runs in progress, two nights can work on one invoice at the same time.
        self._jobs = [definition_of(jobs[name]) for name in (program.parent, program.child, program.child)]
        self._storage = self._jobs[0].io
        self._is_stopping = False
        self._woken = asyncio.Event()
        self._inline: list[InlineWorker] = []
        self._judge = world.judge
        self._must_join = self._must_sweep = True
        self.is_idle = False
        world.spawn(self._serve(), self.process)

    def wake(self) -> None:
        self.is_idle = False
        self._must_sweep = True
        self._storage.shared.changes += 1
        self.process.call_soon(self._woken.set)

    def reconnect(self) -> None:
        self._must_join = True
        self.wake()

    def shut_down(self) -> None:
        self._is_stopping = True
        for job in self._jobs:
            job.local.stopping.set()
        self.wake()

    async def _serve(self) -> None:
        runner = Greenlets("job", contextvars.Context())
        while not self._is_stopping:
            try:
                sleep_s = await self._work(runner) - self.process.wall()
            except tenure.CoordinationError:
                self._must_join = True
                await asyncio.sleep(RETRY_S)
                continue
            sleep_s = min(sleep_s, 7 * DAY)
            self.is_idle = not self._woken.is_set()
            await wait_for(self._woken, max(sleep_s, 0.01))
            self.is_idle = False
        self.process.kill()

    async def _work(self, runner: Runner) -> float:
        if self._must_join:
            self._must_join = False
            for worker in self._inline:
                worker.stop()
            await expire_workers(self._coordinator.aio)
            storage = self._storage
            storage.doubt_writes()
            for entry in await storage.index_page(queues.WORKERS, ("", 0, ""), 100):
                await storage.discard(entry.key, entry.record.version)
            self._inline = [InlineWorker(job) for job in self._jobs]
        # To save time in calm weeks, the cleanup waits for the next command or health check.
        for worker in self._inline:
            worker._sweep_at = 0.0 if self._must_sweep or self._judge.causes else math.inf
        self._must_sweep = False
        parent, *children = self._inline
        attempts = parent.attempts
        due = await _work_together(self._inline, runner)
        if parent.attempts > attempts:
            due[1:] = await _work_together(children, runner)
        return min(due)


async def _work_together(workers: list[InlineWorker], runner: Runner) -> list[float]:
    """Return when each worker has work again. If one of them raises, the others still finish first."""
    due = []
    for outcome in await asyncio.gather(*(each._work(runner) for each in workers), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        due.append(outcome)
    return due


async def expire_workers(coordinator: tenure.aio.Coordinator) -> None:
    """End the leases of dead workers, which in production would have expired within seconds."""
    async for lease in coordinator.leases():
        await coordinator.revoke(lease.name, force=True)
