"""Profiles in which a group loses its majority, and an operator recovers it."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from tenure.cluster.client.link.connector import TcpConnector
from tenure.cluster.recovery.recover import Recovery
from tenure.runtime.errors import CoordinationError, UsageError
from tests.simulation.group.clients import LEASE_TIMES_S
from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World

COMMAND_TIMEOUT_S = 3.0


async def recover(world: World, machine: Machine | None = None, ignored: Collection[str] = ()) -> None:
    """Run the command against one of the replicas, with its secret."""
    world.note("recover")
    machine = machine or world.rng.choice(world.machines)
    recovery = Recovery(world.admin.host.env(), TcpConnector([], machine.config.secrets), COMMAND_TIMEOUT_S)
    survivors = await recovery.find_survivors([machine.address], ignored)
    await recovery.run(survivors, int(max(LEASE_TIMES_S) * 1000), lambda text: None)


async def _interrupted_recovery(world: World) -> None:
    """Stop the command at a random moment, or cut a survivor's power while the command changes its disk."""
    rng, machine = world.rng, world.rng.choice(world.voters() or world.machines)
    command = asyncio.ensure_future(recover(world))
    if rng.random() < 0.5:
        machine.drive.trigger, machine.drive.fuse = "meta", rng.randrange(60)
    else:
        await world.reaches(lambda: any(each.saved.data_state == "left" for each in world.machines), 5.0, poll_s=0.005)
        await world.sleep(0.0, rng.choice([0.01, 0.2]))
        command.cancel()
    with suppress(CoordinationError, asyncio.CancelledError):
        await command
    machine.drive.trigger, machine.drive.crash_at = "", 0
    machine.start()
    await world.sleep(0.1, 2.0)


async def fall_behind(world: World, voter: Machine) -> None:
    """Stop a voter, and wait until a write has been confirmed without it."""
    voter.crash()
    writes = world.counts["writes"]
    await world.expect("the others go on", lambda: world.counts["writes"] > writes + 1, 10.0)


async def _lose_voters(world: World) -> list[Machine]:
    """Take a majority of the voters away, and return them. One of the survivors may be behind the others."""
    rng, voters = world.rng, world.rng.sample(world.voters(), world.config.voters)
    missing = voters[: len(voters) // 2 + 1]
    if len(voters) - len(missing) > 1:
        await fall_behind(world, voters[-1])
    world.checks.majority_destroyed(world.nodes([each for each in voters if each not in missing]))
    for machine in missing:
        world.destroy(machine)
    voters[-1].start()
    for machine in missing[: rng.randint(0, len(missing))]:
        world.add(machine.host.name if rng.random() < 0.3 else "")
    return missing


async def _permute_addresses(world: World) -> None:
    """Restart all machines, so that none has its old address. One of the voters is behind the others."""
    await fall_behind(world, world.rng.choice(world.voters()))
    names = world.names()
    shift = world.rng.randrange(1, len(names))
    for machine in world.machines:
        machine.crash(power=True)
    for machine, name in zip(world.machines, names[shift:] + names[:shift], strict=True):
        machine.move(name)
        machine.start()


async def partitioned_survivors(world: World) -> None:
    """The survivors do not hear of the new group, and a minority of the old voters returns to them."""
    world.config, world.target = replace(world.config, voters=5), {5}
    await world.form(spares=0)
    missing = await _lose_voters(world)
    await world.sleep(1.0)
    for link in itertools.permutations(world.names(), 2):
        world.network.cut(*link)
    await recover(world)
    new = world.leading_machine()
    for machine in [each for each in missing if each.host.name not in world.names()][: world.config.voters // 2]:
        world.network.cut(machine.host.name, new.host.name)
        world.machines.append(machine)
        machine.start()
    await world.sleep(4.0)
    serving = [node for node in world.nodes(world.machines) if node.server.batcher.serving]
    if serving != world.nodes([new]):
        world.checks.unsafe("the old group elected a leader with the help of a survivor")
    await world.finish()


async def lost_majority(world: World) -> None:
    """The majority is destroyed or has new addresses. The command may be interrupted, and old voters may return."""
    rng, groups = world.rng, world.checks.groups
    await world.form(spares=rng.randint(0, 3))
    await world.sleep(0.3, 1.5)
    if rng.random() < 0.2:
        with suppress(UsageError):
            await recover(world)
        world.require(len(groups) == 1, "a group with a quorum was recovered")
    missing = []
    if rng.random() < 0.6:
        missing = await _lose_voters(world)
    else:
        await _permute_addresses(world)
    await world.sleep(0.2, rng.choice([1.0, 5.0]))
    if rng.random() < 0.5:
        await _interrupted_recovery(world)
    if len(groups) == 1 or world.leader() is None:
        try:
            await recover(world)
        except UsageError:
            world.require(len(groups) > 1, "the command refused to recover a group without a quorum")
    grants = world.counts["grants"]
    await world.expect("the clients use the new group", lambda: world.counts["grants"] > grants, 30.0)
    for machine in missing:
        if rng.random() < 0.7 and machine.host.name not in world.names():
            world.machines.append(machine)
    await world.finish()
