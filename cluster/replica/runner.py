"""Runs a replica in a process of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.witness import Witness
from tenure.cluster.config import NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.replica import Replica
from tenure.runtime.processes import can_monitor

POLL_S: Final = 0.01


class StandaloneReplica(Replica):
    """A replica without a coordinator, which therefore reports the dead processes on this machine itself."""

    def __init__(
        self,
        env: Env,
        config: NodeConfig,
        processes: Processes,
        drain_s: float,
        on_failure: Callable[[], object],
        on_ready: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(env, config, processes, drain_s, on_failure, self._register)
        self._on_ready = on_ready
        # This client does not connect until it has something to report.
        self._client = Dispatcher(env, self._connector, Hello("replica", config.address, env.entropy(16)))
        self._witness = Witness(env, self._client)
        self._client.listeners = (self._witness,)
        self._monitors_processes = can_monitor()

    def _register(self, node: Node) -> None:
        self._witness.register(node.net.boot_key)

    async def start(self) -> None:
        await super().start()
        self.spawn(self._announce(), "tenure-announce")

    async def _announce(self) -> None:
        while not self.processes.state.ready:
            await sleep(self.env, POLL_S)
        if self._monitors_processes:
            self._witness.linked(self.processes.state.cluster_id)
        self._on_ready()

    def close(self) -> None:
        self._client.stop()
        super().close()


async def run_node(config: NodeConfig, drain_s: float, stops: asyncio.Queue[None], ready: Callable[[], None]) -> None:
    """Run a standalone node on the current event loop. ``ready`` is called once the replica is ready.

    An item in ``stops`` stops the node. In a managed group it first drains for at most ``drain_s`` seconds, or until a
    second item arrives.

    Raises:
        UsageError, CoordinationError: the node could not start, or had to stop.
    """
    config.check()
    env = RealEnv(asyncio.get_running_loop())
    replica = StandaloneReplica(env, config, Processes(env.wall()), drain_s, lambda: stops.put_nowait(None), ready)
    await replica.start()
    try:
        await stops.get()
        while replica.directory.is_managed and stops.empty() and not replica.is_drained():
            await sleep(env, POLL_S)
    finally:
        replica.close()
        await replica.wait_closed()
        env.close()
    if replica.failure is not None:
        raise replica.failure
