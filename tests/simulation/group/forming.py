"""Profiles in which replicas that have never seen a group try to form one."""

from __future__ import annotations

from dataclasses import replace

from tests.simulation.group.faults import REPLICAS_MAX, Faults
from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World
from tests.simulation.virtual.host import Host


def _halves(world: World) -> tuple[list[Machine], list[Machine]]:
    """Add two sets of machines that could each form a group."""
    world.config, world.target = replace(world.config, voters=3), {3}
    machines = [world.add(start=False) for _ in range(6)]
    return machines[:3], machines[3:]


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

    def has_begun() -> bool:
        return any(each.replica is not None and each.replica.founders for each in world.machines)

    discovery = world.spawn(change_answers())
    running = [world.spawn(faults.inject(start_later, [machine])) for machine in (common, *others)]
    await world.reaches(has_begun, rng.uniform(1.5, 7.0), poll_s=0.01)
    for _ in range(rng.randint(0, 3)):
        await world.sleep(0.0, rng.choice([0.05, 0.5, 1.5]))
        kind = rng.choice([faults.crash, faults.pause, faults.partition, faults.destroy, faults.wipe, faults.add])
        running.append(world.spawn(faults.inject(kind)))
    await world.expect("all faults end", lambda: all(task.done() for task in running), 10.0)
    await world.sleep(0.0, 2.0)
    discovery.cancel()
    world.start_clients()
    await world.finish()


async def split_discovery(world: World) -> None:
    """Two sets of replicas are kept apart, in one of the ways that must or must not lead to two groups."""
    first, second = _halves(world)
    kind = world.rng.choice(["brief", "lasting", "cluster_id", "partition", "moving"])
    world.note(f"split {kind}")

    def own_half(asker: Host) -> list[str]:
        return _names(first if asker.name in _names(first) else second)

    world.answer = own_half
    if kind == "partition":
        world.answer = lambda asker: world.names()
        for one in _names(first):
            for other in _names(second):
                world.network.cut(one, other)
                world.network.cut(other, one)
    for machine in first:
        machine.start()
    if kind == "cluster_id":
        await world.expect("a group forms", lambda: world.checks.groups, 10.0)
        for machine in second:
            machine.config = replace(machine.config, cluster_id=world.checks.groups[0])
    if kind == "moving":
        # A replica that has agreed to the first set is listed with the second one just before the group forms.
        await world.sleep(0.1)
        first.append(moving := world.add())
        await world.reaches(lambda: any(each.replica and each.replica.founders for each in first), 10.0, poll_s=0.01)
        second.append(first.pop())
        world.note("moved", moving)
    for machine in second:
        machine.start()
    if kind == "lasting":
        world.checks.groups_allowed = 2
        await world.expect("two groups form", lambda: len(world.checks.groups) == 2, 10.0)
        world.answer = lambda asker: world.names()
        for half in (first, second):
            await world.expect(
                "each group reports the other", lambda half=half: any(each.replica.second_group for each in half), 15.0
            )
        return
    await world.sleep({"brief": 1.7, "partition": 12.0}.get(kind, 5.0))
    world.start_clients()
    await world.finish()
