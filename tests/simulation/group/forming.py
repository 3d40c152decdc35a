"""Profiles in which replicas that have never seen a group try to form one."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from tenure.cluster.group import forming
from tests.simulation.group.faults import REPLICAS_MAX, Faults
from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World


def _is_forming(world: World) -> bool:
    return any(each.replica is not None and each.replica.directory.bootstrap_nodes for each in world.machines)


def _has_formed(world: World) -> bool:
    return any(each.saved.joined for each in world.machines if each.replica is not None)


def _names(machines: list[Machine]) -> list[str]:
    return [machine.host.name for machine in machines]


async def disorderly_start(world: World) -> None:
    """Replicas start at random times, appear and die, while discovery changes and gives each its own answer.

    One machine is in every answer, because disjoint answers may form two groups.
    """
    rng, faults = world.rng, Faults(world)
    count = max(world.config.voters, rng.choice([3, 3, 4, 5, 6, 7, 7, REPLICAS_MAX]))
    common, *others = [world.add(start=False) for _ in range(count)]
    faults.kept = [common]
    answers: dict[str, list[str]] = {}
    world.answer = lambda asker: answers.get(asker.name) or world.names()

    async def change_answers() -> None:
        while True:
            names = [name for name in world.names() if name != common.host.name]
            rng.shuffle(names)
            kind, middle = rng.choice(["correct", "halves", "halves", "random"]), len(names) // 2
            answers.clear()
            for part in (names[:middle], names[middle:]) if kind != "correct" else ():
                for name in part:
                    listed = part if kind == "halves" else rng.sample(names, rng.randint(0, len(names)))
                    answers[name] = answers[common.host.name] = [common.host.name, *listed]
            world.note("discovery", answers)
            await world.sleep(0.5, 5.0)

    async def start_later(machine: Machine) -> None:
        await world.sleep(0.0, rng.choice([0.1, 1.5]))
        machine.start()

    discovery = world.spawn(change_answers())
    running = [world.spawn(faults.inject(start_later, [machine])) for machine in (common, *others)]
    await world.reaches(lambda: _is_forming(world), rng.uniform(1.5, 7.0), poll_s=0.01)
    for _ in range(rng.randint(0, 3)):
        await world.sleep(0.0, rng.choice([0.05, 0.5, 1.5]))
        kind = rng.choice([faults.crash, faults.pause, faults.partition, faults.destroy, faults.wipe, faults.add])
        running.append(world.spawn(faults.inject(kind)))
    await world.expect("all faults end", lambda: all(task.done() for task in running), 10.0)
    await world.sleep(0.0, 2.0)
    discovery.cancel()
    world.start_clients()
    await world.finish()


async def interrupted_start(world: World) -> None:
    """Bootstrap nodes fail after one of them has begun its attempt, or has saved the group as formed."""
    rng, faults = world.rng, Faults(world)
    for _ in range(world.config.voters):
        world.add()
        await world.sleep(0.0, 0.3)
    await world.reaches(partial(rng.choice([_is_forming, _has_formed, _has_formed]), world), 10.0, poll_s=0.01)
    kinds = [faults.crash, faults.crash, faults.partition, faults.destroy, faults.destroy, faults.wipe, faults.move]
    running = [world.spawn(faults.inject(kind)) for kind in rng.sample(kinds, rng.randint(1, 3))]
    await world.expect("all faults end", lambda: all(task.done() for task in running), 10.0)
    await _end_after(world, 0.0)


def _separate(world: World) -> tuple[list[Machine], list[Machine]]:
    """Add two sets of three machines, and let discovery list only the set of the machine that asks."""
    world.config, world.target = replace(world.config, voters=3), {3}
    first, second = ([world.add(start=False) for _ in range(3)] for _ in range(2))
    world.answer = lambda asker: _names(first if asker.name in _names(first) else second)
    return first, second


def _start(machines: list[Machine]) -> None:
    for machine in machines:
        machine.start()


async def _end_after(world: World, seconds: float) -> None:
    await world.sleep(seconds)
    world.start_clients()
    await world.finish()


async def briefly_disjoint(world: World) -> None:
    _separate(world)
    _start(world.machines)
    await _end_after(world, 1.7)


async def disjoint(world: World) -> None:
    """This is the one case in which two groups form. Both must then report it."""
    halves = _separate(world)
    _start(world.machines)
    world.checks.groups_allowed = 2
    await world.expect("two groups form", lambda: len(world.checks.groups) == 2, 10.0)
    await world.sleep(1.0)
    world.answer = lambda asker: world.names()
    await world.expect(
        "each group reports the other",
        lambda: all(any(each.replica and each.replica.second_group for each in half) for half in halves),
        15.0,
    )


async def disjoint_with_cluster_id(world: World) -> None:
    first, second = _separate(world)
    _start(first)
    await world.expect("a group forms", lambda: world.checks.groups, 10.0)
    for machine in second:
        machine.config = replace(machine.config, cluster_id=world.checks.groups[0])
    _start(second)
    await _end_after(world, 4.5)


async def partitioned(world: World) -> None:
    first, second = _separate(world)
    world.answer = lambda asker: world.names()
    for one, other in itertools.product(_names(first), _names(second)):
        world.network.cut(one, other)
        world.network.cut(other, one)
    _start(world.machines)
    await _end_after(world, 12.0)


async def overlapping(world: World) -> None:
    """Both sets list one more replica, which is too young to be a bootstrap node and which lists only itself."""
    _separate(world)
    _start(world.machines)
    await world.sleep(0.1)
    shared, answer = world.add().host.name, world.answer
    world.answer = lambda asker: [shared] if asker.name == shared else [*answer(asker), shared]
    await _end_after(world, 4.5)


async def changing_sides(world: World) -> None:
    """A replica that has agreed to the first set is listed with the second one just as the group forms."""
    first, second = _separate(world)
    _start(first)
    await world.sleep(0.1)
    first.append(world.add())
    await world.reaches(lambda: _has_formed(world), 10.0, poll_s=0.01)
    second.append(first.pop())
    _start(second)
    await _end_after(world, 4.5)


async def hidden_neighbors(world: World) -> None:
    """Only one replica of the first set is told of the second set as well. It must keep its own from forming."""
    first, second = _separate(world)
    first += [world.add(start=False) for _ in range(3)]
    informed, answer = world.rng.choice(first), world.answer
    world.answer = lambda asker: world.names() if asker is informed.host else answer(asker)
    _start([*first, *second])
    await _end_after(world, 4.5)


async def too_few(world: World) -> None:
    """Discovery lists enough addresses, but two of them belong to the same replica."""
    for _ in range(world.config.voters - 1):
        world.add()
    await world.sleep(0.1)
    listeners, address = world.network.listeners, world.machines[0].address
    listeners[f"alias-{address}"] = listeners[address]
    world.answer = lambda asker: [*world.names(), f"alias-{world.names()[0]}"]
    await _end_after(world, 4.5)


async def misleading_discovery(world: World) -> None:
    """Discovery or the network tempts the replicas to form a second group, or one that is too small."""
    cases = (
        briefly_disjoint, disjoint, disjoint_with_cluster_id, partitioned, overlapping, changing_sides, too_few,
        hidden_neighbors,
    )  # fmt: skip
    case = world.rng.choice(cases)
    world.note(case.__name__)
    await case(world)


def as_if_many(sequence: Callable[[World], Awaitable[None]]) -> Callable[[World], Awaitable[None]]:
    """Apply the rules for many replicas to a few. Differing answers may fall on both sides of the limit."""

    async def play(world: World) -> None:
        with patch.object(forming, "ASK_ALL_UP_TO", world.rng.choice([0, 0, 3, 4])):
            await sequence(world)

    return play


async def large_service_introduces_tenure(world: World) -> None:
    """Each replica must become ready although the remaining addresses still run a release without tenure."""
    machines = [world.add(start=False) for _ in range(forming.ASK_ALL_UP_TO + 4)]
    for count in (1, 2, 12, len(machines) - 1):
        _start(machines[:count])
        await world.expect(
            "the rollout continues", lambda: all(each.is_rollout_ready for each in machines if each.is_running), 10.0
        )
    _start(machines)
    await world.settle()


async def _forms_despite_stalls(world: World, count: int) -> None:
    async def stall(machine: Machine) -> None:
        while True:
            await world.sleep(0.3, 3.0)
            machine.host.pause()
            await world.sleep(1.0, 5.0)
            machine.host.resume()

    world.config = replace(world.config, voters=3, replace_after_s=30.0)
    world.target = {3}
    for _ in range(count):
        world.spawn(stall(world.add()))
    await world.expect("a group forms", world.leader, 600.0)


async def several_replicas_keep_stalling(world: World) -> None:
    await _forms_despite_stalls(world, 8)


async def many_replicas_keep_stalling(world: World) -> None:
    await _forms_despite_stalls(world, forming.ASK_ALL_UP_TO + 2)


async def one_of_many_addresses_is_silent(world: World) -> None:
    world.network.absent.add(world.add(start=False).host.name)
    others = [world.add() for _ in range(forming.ASK_ALL_UP_TO + 3)]
    await world.sleep(8.0)
    world.require(not any(each.is_rollout_ready for each in others), "a replica was ready for the rollout too early")
    world.destroy(world.machines[0])
    await world.settle(40.0)
