"""Runs a replica's node on the current event loop, for ``join`` and as a standalone node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.witness import Witness
from tenure.cluster.config import NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Env, Hello
from tenure.cluster.platform.wakeup import completed, sleep
from tenure.cluster.replica.drain import NodeDrain
from tenure.cluster.replica.node import Node
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.replica import Replica
from tenure.cluster.replica.tracker import ReplicaConnector, start_replica
from tenure.cluster.storage import Storage
from tenure.core.errors import CoordinationError
from tenure.core.runtime.processes import can_monitor

POLL_S: Final = 0.01


async def _open_storage(env: Env, config: NodeConfig) -> Storage:
    """Read the data directory on another thread, because the event loop also renews this process's leases."""
    opened: Future[Storage] = Future()
    try:
        await completed(partial(env.on_work_thread, lambda: opened.set_result(config.open_storage(env))))
    except asyncio.CancelledError:
        # The thread cannot be interrupted, and may outlive the loop. The directory must not stay locked.
        opened.add_done_callback(lambda _: opened.result().close())
        raise
    return opened.result()


class NodeRunner:
    """One start of a replica's node, with its drain. ``on_failure`` is called if the node has to stop."""

    def __init__(
        self, env: Env, config: NodeConfig, processes: Processes, drain_s: float, on_failure: Callable[[], object]
    ) -> None:
        self.replica = Replica(env, config, processes)
        self.replica.on_failure = on_failure
        self.replica.on_node.append(Node.watch_disk)
        drain = NodeDrain(self.replica, drain_s)
        self.begin_drain, self.is_drained, self._close = drain.begin, drain.finished, drain.close

    @property
    def node(self) -> Node | None:
        return self.replica.node

    @property
    def failure(self) -> CoordinationError | None:
        return self.replica.failure

    async def start(self) -> None:
        """Raises the errors of ``NodeConfig.open_storage`` and ``Replica.start``."""
        await start_replica(self.replica, await _open_storage(self.replica.env, self.replica.config))

    def close(self) -> None:
        self._close()

    async def wait_closed(self) -> None:
        await self.replica.wait_closed()


class StandaloneRunner(NodeRunner):
    """A node in a process of its own, which has no coordinator to report dead processes on this machine.

    Attributes:
        on_ready: called once the replica is ready.
    """

    on_ready: Callable[[], object] = staticmethod(lambda: None)

    async def start(self) -> None:
        replica, monitors_processes = self.replica, can_monitor()
        config, connector = replica.config, ReplicaConnector(replica)
        connector.endpoints = list(dict.fromkeys([config.address, *config.peers]))
        # This client does not connect until it has something to report.
        self._client = Dispatcher(replica.env, connector, Hello("replica", config.address, replica.env.entropy(16)))
        witness = Witness(replica.env, self._client)
        self._client.listeners = (witness,)
        replica.on_node.append(lambda node: witness.register(node.net.boot_key))

        async def announce() -> None:
            while not replica.processes.state.ready:
                await sleep(replica.env, POLL_S)
            if monitors_processes:
                witness.linked(replica.processes.state.cluster_id)
            self.on_ready()

        await super().start()
        replica.spawn(announce(), "tenure-announce")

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
    runner = StandaloneRunner(env, config, Processes(env.wall()), drain_s, lambda: stops.put_nowait(None))
    runner.on_ready = ready
    await runner.start()
    try:
        await stops.get()
        while runner.replica.is_managed and stops.empty() and not runner.is_drained():
            await sleep(env, POLL_S)
    finally:
        runner.close()
        await runner.wait_closed()
        env.close()
    if runner.failure is not None:
        raise runner.failure
