"""Runs a Raft client on a simulated machine against a fake cluster."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from tenure._connect_raft import raft_of
from tenure._coordinator import AsyncCoordinator, Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.core.api.lease import AsyncLease
from tenure.electors.reports.writer import ReportWriter
from tests.cluster.client.fake_cluster import FakeCluster
from tests.simulation.virtual.host import SimEnv
from tests.simulation.virtual.world import SimWorld

T = TypeVar("T")


class World(SimWorld):
    """One client and its fake cluster."""

    def __init__(self, seed: int, timeout: float) -> None:
        super().__init__(random.Random(seed))
        self.machine = self.host("me")
        self.env = self.machine.env()
        self.cluster = FakeCluster(self.env)
        self.coordinator = Coordinator(
            RaftBackend(self.cluster.connector(), env=self.env, node_id="me", timeout=timeout)
        )

    @property
    def aio(self) -> AsyncCoordinator:
        return self.coordinator.aio

    @property
    def now(self) -> float:
        return self.env.clock()

    def another(self, node_id: str = "other", timeout: float = 5.0) -> Coordinator:
        """Create a second client of the same cluster."""
        return Coordinator(RaftBackend(self.cluster.connector(), env=self.env, node_id=node_id, timeout=timeout))

    def stop_nodes(self) -> None:
        """Kill all nodes."""
        for address in self.cluster.addresses:
            self.cluster.kill(address)

    def restart_nodes(self, frozen_s: float = 0.0) -> None:
        """Restart all nodes. ``frozen_s`` is how long cluster time was stopped."""
        self.cluster._started += frozen_s
        self.cluster.up.update(self.cluster.addresses)
        self.cluster.lead(self.cluster.addresses[0])

    async def advance(self, seconds: float) -> None:
        """Advance virtual time."""
        await asyncio.sleep(seconds)

    async def until(self, predicate: Callable[[], object], within_s: float = 30.0) -> float:
        """Advance time in small steps until ``predicate()`` is true, and return the elapsed seconds."""
        started = self.now
        while not predicate():
            assert self.now - started < within_s, f"the condition was not met in time; pending: {self.counts()}"
            await asyncio.sleep(0.005)
        return self.now - started

    def counts(self) -> dict[str, int]:
        return counts(self.coordinator)


def pending_counts(coordinator: Coordinator) -> dict[str, int]:
    """Count the client's pending requests, leases and timers. For an idle client, all but ``timers`` are zero."""
    client = raft_of(coordinator)
    dispatcher, sessions, link = client.dispatcher, client.sessions.all(), client.dispatcher.link
    return {
        "calls": dispatcher.live,
        "in_flight": dispatcher._in_flight,
        "dated": len(dispatcher._deadlines),
        "timers": (link._search_timer is not None) + (link._tick_timer is not None) + len(link._dials),
        "leases": len(client.held.leases),
        # A coordinator has one ``ReportWriter``, however many elections it has taken part in.
        "attempts": sum(not isinstance(call, ReportWriter) for call in list(dispatcher.open_calls)),
        "lease_timers": sum(lease.timer is not None for lease in client.held.leases.values()),
        "session_timers": sum((session._timer is not None) + (session._loss_timer is not None) for session in sessions),
        "inbox": len(dispatcher._inbox),
    }


def counts(coordinator: Coordinator) -> dict[str, int]:
    """Return the nonzero counts of ``pending_counts``, excluding the connection's own timers."""
    return {what: count for what, count in pending_counts(coordinator).items() if what != "timers" and count}


def scheduled_timers(loop: asyncio.AbstractEventLoop) -> list[str]:
    """Return the callback names of the client's scheduled timers."""
    handles = [handle for _, _, handle in loop._later if not handle.cancelled()]  # type: ignore[attr-defined]
    set_by_envs = [handle._args[1] for handle in handles if getattr(handle._callback, "__func__", None) is SimEnv._fire]
    functions = [getattr(function, "__func__", None) for function in set_by_envs]
    return [
        f.__qualname__
        for f in functions
        if f is not None and f.__module__.startswith(("tenure.cluster.client", "tenure.core"))
    ]


def simulate(
    scenario: Callable[[World], Awaitable[T]], *, seed: int = 1, timeout: float = 5.0, leaks: bool = True
) -> T:
    """Run a scenario in virtual time. If ``leaks`` is true, also check that the client leaks no tasks or timers."""
    world = World(seed, timeout)
    loop = world.loop

    async def run() -> T:
        result = await scenario(world)
        if leaks:
            await world.until(lambda: not world.counts(), within_s=60.0)
            await world.aio.close(limit=0)
            assert pending_counts(world.coordinator)["timers"] == 0
            assert not scheduled_timers(loop)
        return result

    try:
        return loop.run_until_complete(run())
    finally:
        leftover = asyncio.all_tasks(loop)
        for task in leftover:
            task.cancel()
        if leftover:
            loop.run_until_complete(asyncio.gather(*leftover, return_exceptions=True))
        loop.close()
        assert not leftover or not leaks, leftover


async def outcome_of(work: Coroutine[Any, Any, T]) -> T | BaseException:
    """Return a coroutine's result, or the exception that it raised."""
    try:
        return await work
    except BaseException as error:
        return error


async def held(world: World, name: str = "job", lease_time: float = 60.0, **more: object) -> AsyncLease:
    lease = await world.aio.acquire(name, lease_time=lease_time, **more)  # type: ignore[arg-type]
    assert lease is not None
    return lease


async def auto_extended(world: World, name: str, lease_time: float = 3.0, **more: object) -> AsyncLease:
    # The options have different types, which one annotation cannot express.
    lease = await world.aio.acquire(name, lease_time=lease_time, auto_extend=True, **more)  # type: ignore[arg-type]
    assert lease is not None
    return lease
