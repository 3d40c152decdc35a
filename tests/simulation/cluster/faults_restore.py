"""A fault that restores all nodes from an old backup while holders unknown to that backup are still running."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING
from unittest.mock import patch

from tenure.cluster.recovery import directories
from tenure.cluster.recovery.backup import Backup, new_group_state
from tenure.cluster.storage import offline
from tenure.runtime.errors import CoordinationError
from tests.simulation.cluster.kinds import Count, Fault
from tests.simulation.cluster.node import SimNode, restarted
from tests.simulation.cluster.work import NAMES
from tests.simulation.cluster.worker import Worker
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

NEWCOMER_S = 7.0
"""How long a new client keeps sending requests to the restored group. This exceeds every worker's lease time."""


async def restore(world: World, count: Count) -> None:
    """Take a backup, let the clients continue, then restore every node from that backup. Happens once per run."""
    if world.counts["restored"] or not _is_whole(world):
        return
    made = _backup(world.rng.choice(world.nodes))
    await asyncio.sleep(world.rng.uniform(0.0, 3.0))
    if world.counts["restored"] or not _is_whole(world):
        return
    world.counts["restored"] += 1
    count("restore of a backup", world.leader())
    _replace(world, made)
    for node in world.rng.sample(world.nodes, len(world.nodes)):
        await asyncio.sleep(world.rng.expovariate(1 / 0.1))
        await restarted(node)
    await _newcomer(world)


def _is_whole(world: World) -> bool:
    """Return whether an operator could restore now: all machines work and no membership change is pending."""
    sound = all(not node.host.disk_faulty for node in world.nodes)
    return world.whole and sound and not any(node.up for node in world.removed)


def _backup(node: SimNode) -> Backup:
    """Return the backup that ``snapshot save`` would take from this node."""
    assert node.node is not None
    status, state = node.node.raft.status(), node.node.server.freeze()()[:]
    members = tuple(member.node_id for member in status.members)
    return Backup(node.host.rng.randbytes(16), 0, node.name, status.applied_index, status.term, members, state)


def _replace(world: World, backup: Backup) -> None:
    """Replace all nodes in one step, so that nodes of the old and the new group never run at the same time."""
    addresses = [str(node.config.listen) for node in world.nodes]
    # Assume that the operator knows the longest lease time in use and has corrected the machines' clocks.
    beginning = new_group_state(backup, addresses, world.observer.table.longest_ms)
    newest = max(node.host.wall_offset_s for node in world.nodes)
    for node in world.nodes:
        node.crash()
        node.host.wall_offset_s = max(0.0, newest)
        node.host.disks.clear()
        node.config = replace(node.config, peers=tuple(addresses))
        with patch.object(offline, "SEGMENT_BYTES", world.settings.segment_bytes):
            directories.write_directory(node.host.env(), "data", beginning)
    world.observer.new_group_state(beginning.state, beginning.index)
    world.history.restored()


async def _newcomer(world: World) -> None:
    """Send requests from a new client, because existing clients distrust the new group until their leases expire."""
    number = len(world.workers) + 1
    worker = Worker(world, world.host(f"w{number}"), [str(node.config.listen) for node in world.nodes])
    world.workers.append(worker)
    world.observer.clients.append(worker)
    until = world.loop.time() + NEWCOMER_S
    while world.loop.time() < until:
        for name in NAMES:
            try:
                leases = await worker.acquire([name], {"lease_time": 0.3, "wait_time": 0.0, "timeout": 0.5})
                for lease in leases:
                    world.observer.acknowledged(lease.name, lease.token)
                    await worker.release(lease, {})
            except CoordinationError as error:
                world.counts[type(error).__name__] += 1
            except Violation as violation:
                world.fail(violation)
        await asyncio.sleep(0.05)


FAULTS: tuple[Fault, ...] = (Fault(("restore of a backup",), 1, restore),)
