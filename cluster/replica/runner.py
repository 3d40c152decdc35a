"""Runs a replica in a process of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tenure.cluster.config import NodeConfig
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.wakeup import sleep
from tenure.cluster.replica.drain import check_drain_timeout
from tenure.cluster.replica.processes import Processes
from tenure.cluster.replica.replica import Replica

POLL_S: Final = 0.01


async def _announce(replica: Replica, ready: Callable[[], None]) -> None:
    while not replica.processes.state.ready:
        await sleep(replica.env, POLL_S)
    ready()


async def run_node(config: NodeConfig, drain_s: float, stops: asyncio.Queue[None], ready: Callable[[], None]) -> None:
    """Run a standalone node on the current event loop. ``ready`` is called once the replica is ready.

    An item in ``stops`` stops the node. It first hands over its Raft leadership, and in a managed group its vote. It
    waits at most ``drain_s`` seconds for the latter, or until a second item arrives.

    Raises:
        UsageError, CoordinationError: the node could not start, or had to stop.
    """
    config.check()
    check_drain_timeout(config, drain_s)
    env = RealEnv(asyncio.get_running_loop())
    replica = Replica(env, config, Processes(env.wall()), drain_s, lambda: stops.put_nowait(None))
    await replica.start()
    replica.spawn(_announce(replica, ready), "tenure-announce")
    try:
        await stops.get()
        while stops.empty() and not replica.standalone_may_stop():
            await sleep(env, POLL_S)
    finally:
        replica.close()
        await replica.wait_closed()
        env.close()
    if replica.failure is not None:
        raise replica.failure
