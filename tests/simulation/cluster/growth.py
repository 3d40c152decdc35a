"""Plays hours of a mostly idle group, and checks that its logs, disk usage and memory stay bounded."""

from __future__ import annotations

import asyncio
import gc
import random
import sys
from typing import Any
from unittest.mock import patch

from tenure.cluster.server.watches import events
from tenure.cluster.storage.segments import SEGMENTS_AHEAD
from tests.simulation.cluster.group_settings import GroupSettings, applied_settings
from tests.simulation.cluster.node import SimNode, restarted
from tests.simulation.cluster.world import World

HOUR_S = 3600.0
SEGMENT_BYTES = 8 << 10
COMPACT_BYTES = 20_000
# Each node compacts at its own threshold, up to 1.5 times COMPACT_BYTES, and the snapshot of a few leases is small.
LOG_MAX_BYTES = 2 * COMPACT_BYTES
DISK_MAX_BYTES = LOG_MAX_BYTES + (3 + SEGMENTS_AHEAD) * SEGMENT_BYTES
QUIET_S, RESTARTS = 60.0, 0.1
EVENTS_BYTES = 8 << 10
WARM_HOURS = 3
GROWTH_MAX = 1.03


class NullObserver:
    """A replacement for the observer that records nothing."""

    last_index = 0

    def __init__(self) -> None:
        self.clients: list[Any] = []
        self.closed: set[Any] = set()

    def __getattr__(self, name: str) -> Any:
        return lambda *args: None


def log_bytes(node: SimNode) -> int:
    assert node.node is not None
    return node.node._storage.journal.size_bytes


def disk_bytes(node: SimNode) -> int:
    return sum(len(data) for disk in node.host.disks.values() for data in disk.files().values())


async def _hour(world: World, rng: random.Random) -> int:
    """Acquire a lease about once a minute and cut a node's power about every ten. Return the number of cuts."""
    until, restarts = world.loop.time() + HOUR_S, 0
    while world.loop.time() < until:
        await asyncio.sleep(rng.expovariate(1 / QUIET_S))
        lease = await world.workers[1].coordinator.aio.acquire("job", lease_time=30.0, wait_time=30.0, timeout=30.0)
        assert lease is not None
        await lease.release()
        if rng.random() < RESTARTS:
            node = rng.choice(world.nodes)
            node.crash(power=True)
            await asyncio.sleep(1.0)
            await restarted(node)
            restarts += 1
    return restarts


def _forget(world: World) -> None:
    """Clear the simulation's own records, so that they do not count as growth."""
    world.history.events.clear()
    for worker in world.workers:
        worker._granted_until.clear()
    for host in world.hosts():
        for disk in host.disks.values():
            disk.log.clear()


async def _hours(world: World, hours: int) -> None:
    rng = random.Random(world.rng.random())
    await world.begin()
    kept = await world.workers[0].coordinator.aio.acquire(
        "kept", lease_time=60.0, wait_time=30.0, auto_extend=True, timeout=30.0
    )
    assert kept is not None
    restarts, blocks = 0, 0
    for hour in range(hours):
        restarts += await _hour(world, rng)
        world.raise_failure()
        _forget(world)
        for node in world.nodes:
            assert log_bytes(node) < LOG_MAX_BYTES, f"the log of {node.name} after {hour + 1} hours"
            assert disk_bytes(node) < DISK_MAX_BYTES, f"the disk of {node.name} after {hour + 1} hours"
        gc.collect()
        if hour < WARM_HOURS:
            blocks = max(blocks, sys.getallocatedblocks())
        else:
            assert sys.getallocatedblocks() < GROWTH_MAX * blocks, f"memory after {hour + 1} hours"
        assert kept.confidence == "held"
    assert restarts > hours
    assert all(node.raft._log.first > 100 for node in world.nodes), "the logs were compacted"


def play(hours: int) -> None:
    # Lower the event limit, because such an idle group would take days to reach the default.
    small = patch.object(events, "EVENTS_KEPT_MAX_BYTES", EVENTS_BYTES)
    with (
        small,
        applied_settings(
            GroupSettings(compact_bytes=COMPACT_BYTES, tail_bytes=COMPACT_BYTES // 10, segment_bytes=SEGMENT_BYTES)
        ),
    ):
        world = World(random.Random(1), GroupSettings(), 2)
        # This stand-in is not a subclass of the real observer.
        world.observer = NullObserver()  # type: ignore[assignment]
        try:
            world.loop.run_until_complete(_hours(world, hours))
        finally:
            world.close()
