"""Plays a script in virtual time. Each worker has two simulated loops: the application's, and the I/O thread's."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from types import SimpleNamespace
from typing import Any
from unittest import mock

import tenure
from tenure.electors.candidates import candidate
from tenure.electors.reports.step_downs import request_step_down
from tenure.health.elections import check_elections
from tenure.runtime.errors import CoordinationError
from tenure.runtime.thread_pool import run_in_pool
from tests.simulation.elections.checks import HEALTH_EVERY_S, Health, Judge
from tests.simulation.elections.script import CALL_S, NAME, RESTART_S, TERMINATION_S, Condition, Restart, Script
from tests.simulation.elections.threads import Threads, simulated_threads
from tests.simulation.elections.worker import Entry, Handover, Interruption, Worker
from tests.simulation.jobs.backends import Network, SimulatedNode, SimulatedStore
from tests.simulation.jobs.processes import Process, Timeline
from tests.simulation.violation import raise_violations

logger = logging.getLogger("simulation")


class SimulatedWorker(Worker):
    def __init__(self, world: World, replica: int) -> None:
        self._world = world
        self._io, coordinator = world.connect(f"replica-{replica}:{len(world.processes) // 2}")
        self._application = Process(world.timeline, self._io.name)
        world.processes.append(self._application)
        self._parts = [self._io, self._application]
        self._ignored_since: dict[object, float] = {}
        super().__init__(world.script, replica, coordinator)
        world.workers.append(self)
        self._application.spawn(self._live())

    async def _live(self) -> None:
        await self.run()
        # The last report and the releases are still on their way.
        await asyncio.sleep(2)
        self._exit()

    def _exit(self) -> None:
        if self._io.dead:
            return
        for part in self._parts:
            part.kill()
        self._world.workers.remove(self)
        if self.terminated.is_set():
            self._world.timeline.at(RESTART_S, self._world.start_worker, self.replica)

    def restart(self) -> None:
        logger.info("%.2f %s is terminated", self.now(), self._io.name)
        self._application.call_soon(self.terminated.set)
        self._world.timeline.at(TERMINATION_S, self._kill)

    def _kill(self) -> None:
        """End the grace period, as the platform does."""
        if self._heard_at and not self._io.dead:
            logger.info("%.2f %s is killed during a call", self.now(), self._io.name)
            self._world.judge.kills.append(self.now())
        self._exit()

    def is_unlucky(self) -> bool:
        world = self._world
        if not world.error_at <= self.now() < self.script.repaired_at:
            return False
        logger.info("%.2f %s has a harmless error", self.now(), self._io.name)
        lease: Any = tenure.current_lease()
        world.judge.harmless_errors.append((self.now(), lease.name))
        world.error_at = self.now() + self.script.error_every_s
        return True

    def now(self) -> float:
        return self._world.timeline.now

    def record(self, entry: Entry) -> None:
        if not self._world.has_ended:
            logger.info("%.2f %s slot=%d token=%d %s done=%s is_lost=%s", *entry)
            self._world.judge.entries.append(entry)

    def record_interruption(self, interruption: Interruption) -> None:
        if not self._world.has_ended:
            logger.info("%s", interruption)
            self._world.judge.interruptions.append(interruption)

    def record_handover(self, handover: Handover) -> None:
        self._world.judge.handovers.append(handover)

    def record_unset_stop(self, token: int) -> None:
        self._world.judge.stop_unset_at[self.coordinator.node_id, token] = self.now()

    def record_ignored_stop(self, name: str, token: int, *, is_done: bool) -> None:
        judge, now = self._world.judge, self.now()
        began, _ = judge.repeated_overruns.get((name, token), (now, now))
        judge.repeated_overruns[name, token] = began, now
        if is_done:
            judge.returns_after_stop[name, token] = now

    def block(self, seconds: float) -> None:
        self._application.freeze(seconds)

    def crash(self) -> None:
        self._exit()
        self._world.timeline.at(RESTART_S, self._world.start_worker, self.replica)

    async def _succeed(self, lease: Any) -> None:
        freezes = self._world.freezes
        if freezes and freezes[0].at <= self.now():
            freeze = freezes.pop(0)
            self._world.timeline.at(CALL_S / 2 if freeze.in_work else 2 * CALL_S, self._freeze, freeze.seconds)
        await super()._succeed(lease)

    def _freeze(self, seconds: float) -> None:
        logger.info("%.2f %s is frozen for %g s", self.now(), self._io.name, seconds)
        self._world.judge.freezes.append((self.now(), self.now() + seconds))
        for part in self._parts:
            # They wake up in any order.
            part.freeze(seconds + self._world.timeline.random.uniform(0, 0.005))

    @property
    def _ignores_stop(self) -> bool:
        return self.script.ignores_stop_from <= self.now() < self.script.repaired_at and not self._world.has_ended

    async def _loop(self, key: str, stop: Any) -> None:
        try:
            await super()._loop(key, stop)
        finally:
            if stop in self._ignored_since:
                self._world.judge.overruns.append((self._ignored_since.pop(stop), self.now()))
            if self._ignores_stop and not self.script.ignores_stop_in_loop:
                await self.uninterrupted(self._go_on())

    async def _wait(self, stop: Any, seconds: float) -> bool:
        has_to_stop = await super()._wait(stop, seconds)
        if has_to_stop and self._ignores_stop and self.script.ignores_stop_in_loop:
            self._ignored_since.setdefault(stop, self.now())
            await self.sleep(seconds)
            return False
        return has_to_stop

    async def _go_on(self) -> None:
        logger.info("%.2f %s does not stop", self.now(), self._io.name)
        began = self.now()
        while self.now() < self.script.repaired_at:
            await self._succeed(tenure.current_lease())
            await self.sleep(self.script.pause_s)
        self._world.judge.overruns.append((began, self.now()))


class BlockingWorker(SimulatedWorker):
    """The application's loop plays tenure's background loop, and the application runs in threads."""

    def __init__(self, world: World, replica: int) -> None:
        super().__init__(world, replica)
        self._threads = world.threads[self._application] = Threads(self._application)
        self._parts.append(self._threads)

    async def sleep(self, seconds: float) -> None:
        self._threads.sleep(seconds)

    async def _invoke(self, method: Any) -> None:
        await run_in_pool(self._threads.service_threads, method)


class Machines:
    """Simulated processes, on a simulated store or on the Raft client with an in-memory node."""

    def __init__(self, seed: int, *, on_store: bool) -> None:
        self.timeline = Timeline(f"elections {seed}")
        self.processes: list[Process] = []
        self.backends: list[Any] = []
        network = Network(self.timeline)
        self._server = SimulatedStore(network) if on_store else SimulatedNode(network)

    def connect(self, name: str) -> tuple[Process, tenure.aio.Coordinator]:
        process = Process(self.timeline, name)
        backend: Any = self._server.connect(process)
        if isinstance(self._server, SimulatedNode):
            # No connection breaks silently here, and pings would take most of the time.
            backend.dispatcher.pings_when_idle = False
        self.processes.append(process)
        self.backends.append(backend)
        return process, tenure.Coordinator(backend).aio

    def _spawn_here(self, work: Any) -> None:
        process = asyncio.get_running_loop()
        assert isinstance(process, Process)
        process.spawn(work)

    def complete(self, task: asyncio.Task[Any]) -> Any:
        # A candidate registers again from tenure's background thread, which would race with the simulated time.
        with mock.patch.object(candidate, "background", return_value=SimpleNamespace(run=self._spawn_here)):
            while not task.done():
                self.timeline.step()
        return task.result()

    def close(self) -> None:
        for backend in self.backends:
            backend.shutdown.begin(0.0, lambda: None)
            backend.shutdown.end()
            backend.loop.post(backend.shutdown._stop)
        for process in self.processes:
            process.dispose()
        self._server.machine.dispose()


class World(Machines):
    """One run of a script. Every fourth seed of each profile uses the store, on average."""

    def __init__(self, script: Script, seed: int) -> None:
        super().__init__(seed, on_store=(seed + seed // 8) % 4 == 3)
        self.script = script
        self.judge = Judge(script)
        self.workers: list[SimulatedWorker] = []
        self.error_at = script.error_every_s
        self.freezes = list(script.freezes)
        self.threads: dict[object, Threads] = {}
        self.has_ended = False

    def run(self) -> Judge:
        logger.info("%s", self.script)
        for began, replica in self.script.starts():
            self.timeline.at(began + self.timeline.random.random(), self.start_worker, replica)
        for restart in self.script.restarts:
            self.timeline.at(restart.at, self._restart, restart)
        for began, ended in self.script.backend_outages:
            self.timeline.at(began, self._server.crash, ended - began)
        process, coordinator = self.connect("observer")
        for at in self.script.step_downs:
            process.spawn(self._step_down(coordinator, at))
        with simulated_threads(self.threads) if self.script.is_blocking else contextlib.nullcontext():
            try:
                self.complete(process.spawn(self._watch(coordinator)))
                raise_violations(self.timeline.crashes, [])
            finally:
                self.close()
        return self.judge

    def close(self) -> None:
        self.has_ended = True
        for threads in self.threads.values():
            threads.dispose()
        super().close()

    def start_worker(self, replica: int) -> None:
        if self.script.phase_at(self.timeline.now).conditions[replica] is not Condition.ABSENT:
            worker = BlockingWorker if self.script.is_blocking else SimulatedWorker
            worker(self, replica)

    def _restart(self, restart: Restart) -> None:
        for worker in [each for each in self.workers if each.replica == restart.replica][: restart.workers]:
            worker.restart()

    async def _step_down(self, coordinator: tenure.aio.Coordinator, at: float) -> None:
        await asyncio.sleep(at)
        # There may be no leader or no standby at the moment.
        with contextlib.suppress(CoordinationError):
            leader = await request_step_down(coordinator, NAME, slot=0)
            self.judge.handovers.append(Handover(self.timeline.now, leader.node_id, leader.token))

    async def _watch(self, coordinator: tenure.aio.Coordinator) -> None:
        while not self.judge.is_over(self.timeline.now):
            await asyncio.sleep(HEALTH_EVERY_S)
            try:
                health = Health.of(self.timeline.now, await check_elections(coordinator))
            except CoordinationError as error:
                health = Health(self.timeline.now, [f"unavailable: {error}"])
            logger.info("%.2f health %s", *health)
            self.judge.health.append(health)
