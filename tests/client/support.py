"""A client on a simulated machine, and a fake cluster."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from tenure.cluster.client.backend import RaftBackend, raft_of
from tenure.core.coordinator import AsyncCoordinator, Coordinator
from tenure.core.lease import AsyncLease
from tests.client.fake_cluster import FakeCluster
from tests.lab.host import SimEnv
from tests.lab.world import SimWorld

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
        """A second client of the same cluster."""
        return Coordinator(RaftBackend(self.cluster.connector(), env=self.env, node_id=node_id, timeout=timeout))

    def nodes_leave(self) -> None:
        """No node answers any more."""
        for address in self.cluster.addresses:
            self.cluster.kill(address)

    def nodes_return(self, stood_s: float = 0.0) -> None:
        """All nodes answer again. ``stood_s``: for how long cluster time stood still."""
        self.cluster._started += stood_s
        self.cluster.up.update(self.cluster.addresses)
        self.cluster.lead(self.cluster.addresses[0])

    async def advance(self, seconds: float) -> None:
        """Let virtual time pass."""
        await asyncio.sleep(seconds)

    async def until(self, predicate: Callable[[], object], within_s: float = 30.0) -> float:
        """Let time pass in small steps until ``predicate()``; returns how long it took."""
        started = self.now
        while not predicate():
            assert self.now - started < within_s, f"it did not come about; under way: {self.counts()}"
            await asyncio.sleep(0.005)
        return self.now - started

    def counts(self) -> dict[str, int]:
        return counts(self.coordinator)


def under_way(coordinator: Coordinator) -> dict[str, int]:
    """What the client has under way. All values but ``timers`` are zero when it holds nothing and waits for nothing."""
    client = raft_of(coordinator)
    dispatcher, sessions, link = client.dispatcher, client.sessions.all(), client.dispatcher.link
    return {
        "calls": dispatcher.live,
        "in_flight": dispatcher._in_flight,
        "dated": len(dispatcher._deadlines),
        "timers": (link._search_timer is not None) + (link._pulse_timer is not None) + len(link._dials),
        "leases": len(client.held.leases),
        "attempts": len(dispatcher.open_calls),
        "candidacies": len(client.registrations),
        "lease_timers": sum(lease.timer is not None for lease in client.held.leases.values()),
        "session_timers": sum((session._timer is not None) + (session._loss_timer is not None) for session in sessions),
        "inbox": len(dispatcher._inbox),
    }


def counts(coordinator: Coordinator) -> dict[str, int]:
    """``under_way`` without the link's pulse and the zeros."""
    return {what: count for what, count in under_way(coordinator).items() if what != "timers" and count}


def armed(loop: asyncio.AbstractEventLoop) -> list[str]:
    """The client's timers, by the functions that they call."""
    handles = [handle for _, _, handle in loop._later if not handle.cancelled()]  # type: ignore[attr-defined]
    set_by_envs = [handle._args[1] for handle in handles if getattr(handle._callback, "__func__", None) is SimEnv._fire]
    functions = [getattr(function, "__func__", None) for function in set_by_envs]
    return [
        f.__qualname__
        for f in functions
        if f is not None and f.__module__.startswith(("tenure.cluster.client", "tenure.core"))
    ]


def story(tell: Callable[[World], Awaitable[T]], *, seed: int = 1, timeout: float = 5.0, leaks: bool = True) -> T:
    """Run one test in virtual time. With ``leaks``, the client must leave nothing behind."""
    world = World(seed, timeout)
    loop = world.loop

    async def run() -> T:
        result = await tell(world)
        if leaks:
            await world.until(lambda: not world.counts(), within_s=60.0)
            await world.aio.close(limit=0)
            assert under_way(world.coordinator)["timers"] == 0
            assert not armed(loop)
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
    """The value of a coroutine, or its error."""
    try:
        return await work
    except BaseException as error:
        return error


async def held(world: World, name: str = "job", lease_time: float = 60.0, **more: object) -> AsyncLease:
    lease = await world.aio.acquire(name, lease_time=lease_time, **more)  # type: ignore[arg-type]
    assert lease is not None
    return lease
