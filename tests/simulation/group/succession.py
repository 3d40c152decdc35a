"""Profiles in which the voters return at other addresses, and the group recovers without a command."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from unittest.mock import patch

from tenure.cluster.group import succession
from tenure.cluster.recovery import restores
from tests.simulation.group.machine import Machine
from tests.simulation.group.recovery import fall_behind
from tests.simulation.group.world import World

RETURN_S = 30.0
STALL_S = 10.0
"""Long enough for a recovery that should not happen."""


async def form(world: World, voters: int = 3, spares: int = 0) -> None:
    world.config = replace(world.config, voters=voters)
    world.target = {voters}
    await world.form(spares)
    await _serves(world)


async def _serves(world: World) -> None:
    writes = world.counts["writes"]
    await world.expect("writes are confirmed", lambda: world.counts["writes"] > writes + 2, RETURN_S)


def move_all(world: World, *, reuse: bool = False) -> None:
    """Cut the power, and give all machines new addresses. With ``reuse``, they may get their own or each other's."""
    count = len(world.machines)
    names = [world.new_name() for _ in range(world.rng.choice([0, 1, 5]) if reuse else count)]
    names += world.names() if reuse else []
    for machine in world.machines:
        machine.crash(power=True)
    for machine, name in zip(world.machines, world.rng.sample(names, count), strict=True):
        machine.move(name)


def start(machines: Collection[Machine]) -> None:
    for machine in machines:
        machine.start()


def _separate(world: World, some: Sequence[Machine], others: Sequence[Machine]) -> None:
    for one, other in itertools.product(some, others):
        world.network.cut(one.host.name, other.host.name)
        world.network.cut(other.host.name, one.host.name)


def _copy(world: World, original: Machine) -> Machine:
    copy = world.add(start=False)
    for name, data in original.drive.files().items():
        copy.drive.set_file(name, data)
    return copy


def _check_groups(world: World, most: int) -> None:
    if len(world.checks.groups) > most:
        world.checks.unsafe(f"there have been {len(world.checks.groups)} groups instead of {most}")


async def finish(world: World, reboots: int = 1) -> None:
    await _serves(world)
    _check_groups(world, 1 + reboots)
    await world.finish()
    leader = world.leader()
    world.require(leader and not restores.read(leader.server.table).losses, "a loss of writes was recorded")


async def new_addresses(world: World) -> None:
    """The power fails, perhaps in a change of members, and again in the recovery. Discovery may list only a few."""
    rng = world.rng
    await form(world, rng.choice([3, 3, 5]), rng.randint(0, 2))
    if rng.random() < 0.3:
        await fall_behind(world, rng.choice(world.voters()))
    elif rng.random() < 0.8:
        for machine in rng.sample(world.voters(), 2):
            world.spawn(machine.close(8.0))
        for _ in range(rng.randint(1, 4)):
            await world.reaches(_members_change(world), 2.0, poll_s=0.001)
    if rng.random() < 0.3:
        world.answer = lambda asker: rng.sample(world.names(), 2)
    reboots = rng.randint(1, 3)
    for _ in range(reboots):
        move_all(world, reuse=True)
        for machine in rng.sample(world.machines, len(world.machines)):
            machine.start()
            await world.sleep(0.0, rng.choice([0.01, 1.0]))
        await world.sleep(1.5, 5.0)
    await finish(world, reboots)


def _members_change(world: World) -> Callable[[], bool]:
    """Return a condition that holds as soon as any log has a new list of members."""

    def latest() -> int:
        return max((node.raft.member_lists[-1].index for node in world.nodes(world.machines)), default=0)

    before = latest()
    return lambda: latest() > before


async def interrupted(world: World, winner: bool, call: int) -> list[str]:
    """Cut all power in this disk call of the winner or of another voter, and move all machines once more.

    The calls count from 1. Returns that voter's calls until then, or until it belongs to the new group.
    """
    await form(world)
    await fall_behind(world, world.rng.choice(world.voters()))
    move_all(world)
    start(world.machines)
    await world.sleep(1.0)
    victim = _by_rank(world)[-1 if winner else 0]
    drive = victim.drive
    before = drive.calls
    drive.crash_at = before + call
    await world.reaches(lambda: victim.replica is None or victim.saved.predecessors, RETURN_S, poll_s=0.005)
    calls = drive.log[before:]
    drive.crash_at = 0
    move_all(world)
    start(world.machines)
    await finish(world, reboots=2)
    return calls


async def overlap(world: World) -> None:
    """The two voters with the best logs cannot reach each other, but each is a majority with the third."""
    await form(world)
    behind, one, other = world.rng.sample(world.machines, 3)
    await fall_behind(world, behind)
    move_all(world)
    _separate(world, [one], [other])
    start(world.machines)
    await world.sleep(STALL_S)
    _check_groups(world, 1)
    world.network.heal()
    await finish(world)


async def reused_address(world: World) -> None:
    """Two voters are replaced at their own addresses. After a reboot, their old disks return before the new ones."""
    await form(world)
    behind, *old = world.rng.sample(world.machines, 3)
    for machine in old:
        name = machine.host.name
        world.destroy(machine)
        machine.move(world.new_name())
        world.add(name)
        await world.settle()
    await fall_behind(world, behind)
    world.machines += old
    move_all(world)
    start([behind, *old])
    await world.sleep(STALL_S)
    _check_groups(world, 1)
    start(world.machines)
    await finish(world)


async def rival(world: World) -> None:
    """The best directory stops when it has one vote, or when it has won. A copy of it then asks for the votes."""
    await form(world)
    move_all(world)
    start(world.machines)
    await world.sleep(0.5)
    *others, best = _by_rank(world)
    copy = _copy(world, best)
    watched = world.rng.choice([others, [best]])
    await world.reaches(lambda: any(each.saved.successor for each in watched), RETURN_S, poll_s=0.001)
    for machine in world.machines:
        machine.crash()
    start([*others, copy])
    await world.sleep(STALL_S)
    _separate(world, [best], [*others, copy])
    best.start()
    await world.sleep(STALL_S)
    _check_groups(world, 2)
    world.network.heal()
    await finish(world)


def _by_rank(world: World) -> list[Machine]:
    ranks = {each: succession._rank(each.replica.report()) for each in world.machines if each.replica}
    return sorted(ranks, key=ranks.__getitem__)


async def clone(world: World) -> None:
    """All directories of a running group are copied, and started elsewhere. They find the original."""
    await form(world)
    copies = [_copy(world, each) for each in list(world.machines)]
    names = {each.host.name for each in copies}
    world.answer = lambda asker: [name for name in world.names() if (name in names) == (asker.name in names)]
    start(copies)
    await world.sleep(STALL_S)
    _check_groups(world, 1)
    await finish(world, reboots=0)


async def isolated_clone(world: World) -> None:
    """The copies cannot reach the original, and recover. When they meet, the original keeps its data."""
    await form(world, spares=1)
    originals = list(world.machines)
    voters = world.voters()
    (cluster_id,) = world.checks.groups
    copies = [_copy(world, each) for each in voters]
    _separate(world, originals, copies)
    for copy, client in itertools.product(copies, world.clients):
        world.network.cut(client.host.name, copy.host.name)
    start(copies)
    await world.expect("the copies recover", lambda: all(each.saved.predecessors for each in copies), RETURN_S)
    if world.rng.random() < 0.5:
        # A vote may have moved to another zone meanwhile.
        voters = [each for each in originals if each.can_vote]
        originals = voters[:1]
        for machine in voters[1:]:
            machine.crash()
    for client in world.clients:
        client.host.life += 1
    world.network.heal()
    await world.sleep(STALL_S)
    if any(each.saved.cluster_id != cluster_id for each in originals):
        world.checks.unsafe("the original group yielded to its copy")
    await world.sleep(0.0)
    reported = [node.server.status().second_group for node in world.nodes(originals)]
    world.require(any(reported), "the copy is not reported")


async def moved_minority(world: World) -> None:
    """A majority returns at its own addresses, but cannot elect a leader at first."""
    await form(world)
    moved, one, other = world.rng.sample(world.machines, 3)
    for machine in world.machines:
        machine.crash(power=True)
    moved.move(world.new_name())
    _separate(world, [one], [other])
    start(world.machines)
    await world.sleep(STALL_S)
    world.require(moved.saved.data_state == "active", "a voter left although a majority had not moved")
    world.network.heal()
    await finish(world, reboots=0)


async def many_moves(world: World) -> None:
    """The group moves more often than it remembers. Replicas with ``cluster_id`` follow, also one that was away."""
    await form(world, spares=1)
    with patch.object(succession, "PREDECESSORS_MAX", 3):
        for moves in range(5):
            if moves == 2:
                (away,) = world.spares()
                world.destroy(away)
            move_all(world)
            if moves == 1:
                world.config = replace(world.config, cluster_id=world.checks.groups[-1])
                for machine in world.machines:
                    machine.config = replace(machine.config, cluster_id=world.config.cluster_id)
            start(world.machines)
            await world.settle(RETURN_S)
        world.machines.append(away)
        world.add()
        await finish(world, reboots=5)


async def long_lease(world: World) -> None:
    """A lease of one hour is held across the recovery. It blocks its own name, and no other."""
    await form(world)
    holder, other = (client.aio for client in world.clients)
    lease = await holder.acquire("long", lease_time=3600, timeout=RETURN_S)
    assert lease is not None
    world.clients[0].host.life += 1
    move_all(world)
    start(world.machines)
    await finish(world)
    if await other.acquire("long", wait_time=0, timeout=RETURN_S) is not None:
        world.checks.unsafe("a lease was granted while another client held it (I1)")
    await world.sleep(0.0)


PROFILES = {
    "new-addresses": new_addresses,
    "overlap": overlap,
    "reused-address": reused_address,
    "rival": rival,
    "clone": clone,
    "isolated-clone": isolated_clone,
    "moved-minority": moved_minority,
    "many-moves": many_moves,
    "long-lease": long_lease,
}
