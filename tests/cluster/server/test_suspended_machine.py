"""When a suspended machine resumes, its clock has advanced but its event loop timers have not."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from tenure._coordinator import Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.local import LocalConnector, LocalNode
from tenure.cluster.platform.env import RealEnv
from tests.cluster.client.fake_cluster import pause
from tests.simulation.virtual.loop import VirtualLoop


class SuspendedEnv(RealEnv):
    """An ``Env`` in virtual time whose ``suspend`` method advances the clock without firing timers."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._slept_s = 0.0
        self.clock = lambda: 1000.0 + loop.time() + self._slept_s

    def suspend(self, seconds: float) -> None:
        self._slept_s += seconds


def on_a_machine(scenario: Callable[[SuspendedEnv], Coroutine[object, object, None]]) -> None:
    loop = VirtualLoop()
    try:
        loop.run_until_complete(scenario(SuspendedEnv(loop)))
    finally:
        loop.close()


@pytest.mark.shows("A1")
def test_waiter_is_served_soon_after_resume() -> None:
    async def scenario(env: SuspendedEnv) -> None:
        node = LocalNode(env)
        dead, waits = (
            Coordinator(RaftBackend(LocalConnector(node), env=env, node_id=who)) for who in ("dead", "waits")
        )
        assert await dead.aio.acquire("job", lease_time=7200) is not None
        asked = asyncio.ensure_future(waits.aio.acquire("job", wait_time=20_000))
        await pause(env, 50)
        env.suspend(7200)
        await pause(env, 60)
        assert asked.done(), "the lease has expired, but the waiter was not rechecked"
        assert await asked is not None
        for coordinator in (dead, waits):
            await coordinator.aio.close(limit=0)
        node.close()

    on_a_machine(scenario)
