"""A platform that keeps a number of pods of one release running, as Kubernetes, Nomad or Compose do."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, replace
from typing import Literal

from tenure.runtime.address import Address
from tests.simulation.group.machine import Machine
from tests.simulation.group.promise import Promise
from tests.simulation.group.world import World

TICK_S = 0.1
GRACE_S = 90.0
Storage = Literal["ephemeral", "pod disks", "volumes", "volumes and names"]
"""What outlasts a pod. A pod's own disk only outlasts a crash."""


@dataclass(frozen=True, eq=False)
class Release:
    kind: Literal["good", "without tenure", "single", "crashes before joining", "crashes after joining"] = "good"


@dataclass(eq=False)
class Pod:
    """A place for one replica. Discovery lists it from its creation until its process has exited for good."""

    slot: int
    release: Release
    machine: Machine
    starting: asyncio.Task[None] | None = None
    ready: bool = False
    terminating: bool = False


class Controller:
    """Creates and deletes pods, and tells ``promise`` what it does. It sees only the readiness of a replica.

    Attributes:
        surge: whether a rollout starts a new pod before it stops an old one.
        acted_at: when a process last started or stopped.
    """

    def __init__(self, world: World, storage: Storage, release: Release, replicas: int) -> None:
        self._world = world
        self._rng = world.rng
        self.storage = storage
        self.has_volumes = storage.startswith("volumes")
        self.release = release
        self.replicas = replicas
        self.surge = not self.has_volumes
        self.promise = Promise(world, self.has_volumes)
        self.pods: list[Pod] = []
        self.acted_at = 0.0
        self._volumes: dict[int, Machine] = {}
        self._freed: list[str] = []
        self._reuse = self._rng.choice([0.0, 0.7])
        self._start_s = self._rng.choice([(0.05, 0.2), (0.05, 3.0), (1.5, 3.0)])
        self._is_silent = self._rng.random() < 0.4
        self._zones = self._rng.choice(["x", "xy", "xyz", "xyz"])

    @property
    def staying(self) -> list[Pod]:
        return [pod for pod in self.pods if not pod.terminating]

    def is_done(self) -> bool:
        """Return whether exactly the wanted pods exist, and all are ready."""
        done = [pod for pod in self.staying if pod.ready and pod.release is self.release]
        return len(done) == len(self.pods) == self.replicas

    async def run(self) -> None:
        while True:
            for pod in self.staying:
                self._probe(pod)
            self.promise.check()
            self._reconcile()
            await asyncio.sleep(TICK_S)

    def _probe(self, pod: Pod) -> None:
        if pod.release.kind in ("good", "single"):
            ready = pod.machine.is_rollout_ready
            self._world.require(ready or not pod.ready, f"{pod.machine} lost its readiness")
            pod.ready = ready
            if ready:
                self.promise.ready.add(pod.machine)

    def _reconcile(self) -> None:
        if self.has_volumes:
            surplus = [pod for pod in self.staying if pod.slot >= self.replicas]
        else:
            current = [pod for pod in self.staying if pod.release is self.release]
            surplus = sorted(current, key=lambda pod: not pod.ready)[self.replicas :]
        for pod in surplus:
            self.delete(pod)
        for pod in [pod for pod in self.staying if pod.release is not self.release]:
            others = sum(other.ready for other in self.staying if other is not pod)
            if pod.release.kind.startswith("crashes") or others >= self.replicas - (not self.surge):
                self.delete(pod)
        while (slot := self._missing()) is not None:
            self._create(slot)

    def _missing(self) -> int | None:
        """Return the slot of a pod to create. Only a pod without a volume can start while its predecessor stops."""
        used = {pod.slot for pod in self.pods}
        slot = next(slot for slot in itertools.count() if slot not in used)
        if self.has_volumes:
            return slot if slot < self.replicas else None
        current = sum(pod.release is self.release for pod in self.staying)
        has_room = len(self.staying) <= self.replicas if self.surge else len(self.pods) < self.replicas
        return slot if has_room and current < self.replicas else None

    def _name(self) -> str:
        if self._freed and self._rng.random() < self._reuse:
            return self._freed.pop(self._rng.randrange(len(self._freed)))
        return self._world.new_name()

    def _create(self, slot: int) -> None:
        if machine := self._volumes.get(slot):
            self._world.machines.append(machine)
            if self.storage == "volumes":
                machine.move(self._name())
        else:
            machine = self._world.add(self._name(), start=False, zone=self._rng.choice(self._zones))
        if self.has_volumes:
            self._volumes[slot] = machine
        pod = Pod(slot, self.release, machine)
        self.pods.insert(self._rng.randint(0, len(self.pods)), pod)
        self._start_later(pod, *(self._start_s if self._world.checks.groups else (0.05, 0.2)))

    def _start_later(self, pod: Pod, earliest_s: float, latest_s: float) -> None:
        self._world.network.absent.discard(pod.machine.host.name)
        self.acted_at = self._world.loop.time()
        pod.starting = self._world.spawn(self._start(pod, self._rng.uniform(earliest_s, latest_s)))

    async def _start(self, pod: Pod, after_s: float) -> None:
        machine = pod.machine
        kind = pod.release.kind
        await self._world.sleep(after_s)
        self.acted_at = self._world.loop.time()
        pod.ready = kind == "without tenure"
        if kind in ("without tenure", "crashes before joining"):
            return
        machine.config = replace(self._world.config, zone=machine.config.zone)
        if kind == "single":
            machine.config = replace(machine.config, discover=None, single=True, listen=Address.parse(machine.address))
        machine.start()
        if kind == "crashes after joining":
            await self._world.sleep(0.1, 2.0)
            self.crash(pod)

    def _kill(self, pod: Pod, *, power: bool = False) -> None:
        assert pod.starting is not None
        pod.starting.cancel()
        pod.ready = False
        self.promise.crashing(pod.machine)
        pod.machine.crash(power=power)

    def crash(self, pod: Pod) -> None:
        """Kill the process, and restart it in the same pod."""
        self._kill(pod, power=self._rng.random() < 0.3)
        if not pod.terminating:
            self._start_later(pod, 0.05, 4.0)

    def lose(self, pod: Pod) -> None:
        """Remove a pod without any warning."""
        self.promise.deleting(pod.machine)
        self._disconnect(pod)
        self._kill(pod, power=True)
        self._remove(pod)

    def reboot(self) -> None:
        """Cut the power of all pods. They return with their disks, at any addresses unless they have lasting names."""
        for pod in self.pods:
            self._kill(pod, power=True)
        if self.storage != "volumes and names":
            self._freed += [pod.machine.host.name for pod in self.staying]
            for pod in self.staying:
                self._disconnect(pod)
                pod.machine.move(self._name())
        for pod in self.staying:
            self._start_later(pod, *self._start_s)

    def delete(self, pod: Pod, work_s: float | None = None, grace_s: float = GRACE_S) -> None:
        """Send SIGTERM, after which the application works for ``work_s``, and SIGKILL after ``grace_s``."""
        if pod in self.staying:
            assert pod.starting is not None
            pod.starting.cancel()
            pod.terminating = True
            self.promise.deleting(pod.machine)
            work_s = self._rng.choice([0.0, 0.0, 2.5]) * self._rng.random() if work_s is None else work_s
            self._world.spawn(self._terminate(pod, work_s, grace_s))

    async def _terminate(self, pod: Pod, work_s: float, grace_s: float) -> None:
        _, running = await asyncio.wait([self._world.spawn(pod.machine.close(work_s))], timeout=grace_s)
        if running:
            self._world.note("killed after the grace period", pod.machine)
            self._kill(pod)
        self._remove(pod)

    def _disconnect(self, pod: Pod) -> None:
        """On some networks, an unused address neither refuses nor resets a connection."""
        if self._is_silent:
            self._world.note("silent", pod.machine)
            self._world.network.absent.add(pod.machine.host.name)

    def _remove(self, pod: Pod) -> None:
        self.pods.remove(pod)
        self._world.destroy(pod.machine)
        self._disconnect(pod)
        self.promise.removed(pod.machine)
        self.acted_at = self._world.loop.time()
        if self.storage != "volumes and names":
            self._freed.append(pod.machine.host.name)
