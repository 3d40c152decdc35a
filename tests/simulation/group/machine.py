"""A simulated machine that runs one replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING
from unittest.mock import patch

from tenure.cluster.config import NodeConfig
from tenure.cluster.platform.ports import Env
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.replica import Replica
from tenure.cluster.storage import meta
from tenure.cluster.storage.meta import PersistentState
from tests.simulation.virtual.disk import Crash, SimDisk, _Mount

if TYPE_CHECKING:
    from tests.simulation.group.world import World

DRAIN_POLL_S = 0.05
TAKEOVER_S = 20.0


@dataclass
class Drive(SimDisk):
    """A disk that cuts its machine's power ``fuse`` calls after the next call whose description has ``trigger``."""

    trigger: str = ""
    fuse: int = 0
    cut_power: Callable[[], object] = lambda: None

    def call(self, life: _Mount, kind: str, name: str) -> bool:
        if self.trigger and self.trigger in f"{kind} {name}":
            self.trigger, self.crash_at = "", self.calls + 1 + self.fuse
        return super().call(life, kind, name)

    def crash(self) -> None:
        self.cut_power()
        raise Crash(self.log[-1])


class Machine:
    """A disk and a configuration. Its address can change while it is down.

    Attributes:
        replica: the running replica, or None.
    """

    def __init__(self, world: World, name: str, config: NodeConfig) -> None:
        self.world = world
        self.config = config
        self.host = world.host(name)
        self.replica: Replica | None = None
        self._booted = False
        self._takeover: tuple[asyncio.Task[None], Processes] | None = None
        self.wipe()

    def __repr__(self) -> str:
        return self.address

    @property
    def address(self) -> str:
        return f"{self.host.name}:{self.config.listen.port}"

    @property
    def saved(self) -> PersistentState:
        """The contents of the meta file."""
        if self.replica is not None:
            return self.replica.meta.state
        data = self.drive.files().get(meta.NAME)
        return PersistentState() if data is None else meta.decode(data)

    @property
    def can_vote(self) -> bool:
        """Whether the machine has data with which it may vote at its current address."""
        saved = self.saved
        return saved.joined and saved.data_state == "active" and saved.address == self.address

    @property
    def is_ready(self) -> bool:
        return self.replica is not None and self.replica.processes.state.ready

    @property
    def is_rollout_ready(self) -> bool:
        if self._takeover is not None:
            return self._takeover[1].state.rollout_ready
        return self.replica is not None and self.replica.processes.state.rollout_ready

    @property
    def sees_second_group(self) -> bool:
        return self.replica is not None and bool(self.replica.second_group)

    @property
    def is_running(self) -> bool:
        return self._booted or self._takeover is not None

    @property
    def is_closing(self) -> bool:
        return self.replica is not None and self.replica.is_closing

    def start(self, processes: Processes | None = None) -> None:
        """Start the replica, unless it is running."""
        if not self._booted:
            self.world.note("start", self)
            self._booted = True
            env = self.host.env()
            env.spawn(self._run(env, processes or Processes(env.wall())), "start")

    async def _run(self, env: Env, processes: Processes) -> None:
        checks = self.world.checks

        def stopped() -> None:
            if self.replica is replica:
                checks.unsafe(f"{self} stopped itself: {replica.failure!r}")

        class WatchedReplica(Replica):
            async def _start_node(self) -> None:
                await super()._start_node()
                assert self.node is not None
                checks.watch_node(self, self.node)

        replica: Replica = WatchedReplica(env, self.config, processes, self.world.drain_s, stopped)
        checks.watch(self, replica)
        try:
            await replica.start()
        except Crash:
            return
        except Exception as error:
            checks.unsafe(f"{self} could not start: {error!r}")
        else:
            self.replica = replica

    def crash(self, *, power: bool = False) -> None:
        if self._takeover is not None:
            self._takeover[0].cancel()
            self._takeover = None
        if self._booted:
            self.world.note("power cut" if power else "crash", self)
        self.replica, self._booted = None, False
        self.host.crash(power=power)

    async def close(self, work_s: float = 0.0) -> None:
        """Stop in an orderly way, after the application has worked for ``work_s`` more seconds."""
        if self._takeover is not None:
            await asyncio.wait([self._takeover[0]])
        await self._close_process(work_s)

    async def _close_process(self, work_s: float) -> None:
        replica = self.replica
        if replica is None or self.is_closing:
            return
        self.world.note("close", self)

        async def closing() -> None:
            replica.begin_drain()
            await sleep(replica.env, work_s)
            while not replica.is_drained():
                await sleep(replica.env, DRAIN_POLL_S)
            replica.close()
            await sleep(replica.env, DRAIN_POLL_S / 10)

        task = replica.env.spawn(closing(), "close")
        await asyncio.wait([task])
        if self.replica is replica:
            task.result()
            self.world.note("closed", self)
            self.replica, self._booted = None, False
            self.host.crash()

    async def recycle(self, work_s: float = 0.0) -> None:
        """Let another process of the replica take over the node. A crash ends this, and ``close`` waits for it."""
        if self.replica is None or self.is_closing or self._takeover is not None:
            return
        processes = self.replica.processes

        async def take_over() -> None:
            with patch.object(processes, "has_successor", return_value=True):
                await self._close_process(work_s)
            await self.world.sleep(0.05, 0.2)
            self.start(processes)
            await self.world.expect("the next process starts", lambda: self.replica, TAKEOVER_S)
            self.world.note("recycled", self)
            self._takeover = None

        task = self.world.spawn(take_over())
        self._takeover = task, processes
        await asyncio.wait([task])

    def wipe(self) -> None:
        """Give the stopped machine an empty disk."""
        self.drive = self.host.disks["data"] = Drive(cut_power=lambda: self.crash(power=True))

    def move(self, name: str) -> None:
        """Give the stopped machine another address."""
        self.world.note("move", self, "to", name)
        self.host = self.world.host(name)
        self.host.disks["data"] = self.drive
