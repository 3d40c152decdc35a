"""Random faults and operations that overlap. Only a majority of the voters is never destroyed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from tenure.cluster.storage.storage import SET_ASIDE
from tenure.runtime.errors import CoordinationError
from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World

REPLICAS_MAX = 9


class Faults:
    """Each fault is a method that takes its victim, and returns when the fault has ended.

    Attributes:
        kept: machines that never lose their disk or their address.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng
        self._busy: list[Machine] = []
        self._freed: list[str] = []
        self.kept: list[Machine] = []

    async def inject(self, fault: Callable[[Machine], Awaitable[None]], among: Sequence[Machine] = ()) -> None:
        """Apply a fault to a machine that has no other, and more often to a voter or the leader."""
        world, leader = self._world, self._world.leader()
        leading = [machine for machine in world.machines if leader and machine.address == leader.address]
        choices = among or [*world.machines, *world.voters(), *leading, *leading]
        if free := [machine for machine in choices if machine not in self._busy and machine in world.machines]:
            machine = self._rng.choice(free)
            self._busy.append(machine)
            world.note(f"fault {fault.__name__}", machine)
            await fault(machine)
            self._busy.remove(machine)

    def _can_lose(self, victim: Machine) -> bool:
        """Return whether the other machines without a fault are a majority of every member list that may be in use."""
        world, committed = self._world, self._world.checks.committed
        others = [machine for machine in world.machines if machine is not victim and machine not in self._busy]
        if victim in self.kept:
            return False
        if not world.checks.groups:
            # Any of the others may become a bootstrap node, so only one machine can be lost.
            self.kept = list(world.machines)
            return True
        lists = [each for node in world.nodes(world.machines) for each in node.raft._members.lists]
        intact = {machine.address for machine in others if machine.can_vote}
        return all(
            len(intact.intersection(each.names)) > len(each.names) // 2
            for each in (committed, *(each for each in lists if each.index > committed.index))
        )

    def _name(self) -> str:
        """Return a new host name, or one that another machine has given up."""
        if self._freed and self._rng.random() < 0.6:
            return self._freed.pop(self._rng.randrange(len(self._freed)))
        return self._world.new_name()

    async def _outage(self) -> None:
        await self._world.sleep(0.0, self._rng.choice([0.5, 2.0, 5.0]))

    async def crash(self, machine: Machine) -> None:
        machine.crash(power=self._rng.random() < 0.5)
        await self._outage()
        machine.start()

    async def pause(self, machine: Machine) -> None:
        machine.host.pause()
        await self._outage()
        machine.host.resume()

    async def stall_disk(self, machine: Machine) -> None:
        machine.host.disk_stalled = True
        await self._outage()
        machine.host.disk_stalled = False

    async def partition(self, machine: Machine) -> None:
        """Cut the machine off from some or all others, in one direction or both."""
        network, name, share = self._world.network, machine.host.name, self._rng.choice([0.5, 1.0, 1.0])
        ways = self._rng.choice([(1,), (-1,), (1, -1), (1, -1)])
        others = [other for other in self._world.names() if other != name and self._rng.random() < share]
        links = [(name, other)[::way] for other in others for way in ways]
        for link in links:
            network.cut(*link)
        await self._outage()
        for link in links:
            network.join(*link)

    async def destroy(self, machine: Machine) -> None:
        if self._can_lose(machine):
            self._world.destroy(machine)
            self._freed.append(machine.host.name)

    async def wipe(self, machine: Machine) -> None:
        if self._can_lose(machine):
            machine.crash()
            machine.wipe()
            await self._outage()
            machine.start()

    async def move(self, machine: Machine) -> None:
        if self._can_lose(machine):
            machine.crash()
            old = machine.host.name
            machine.move(self._name())
            self._freed.append(old)
            await self._outage()
            machine.start()

    async def add(self, _: Machine) -> None:
        if len(self._world.machines) < REPLICAS_MAX:
            self._world.add(self._name())

    async def close(self, machine: Machine) -> None:
        await machine.close(self._rng.uniform(0.0, 1.5))
        if self._rng.random() < 0.5:
            await self.destroy(machine)
        if machine in self._world.machines:
            await self._outage()
            machine.start()

    async def recycle(self, machine: Machine) -> None:
        await machine.recycle(self._rng.uniform(0.0, 1.5))

    async def close_all_voters(self, machine: Machine) -> None:
        others = [self.inject(self.close, [voter]) for voter in self._world.voters()]
        await asyncio.gather(self.close(machine), *others)

    async def return_late(self, machine: Machine) -> None:
        """Return about when the vote is taken away, and perhaps lose power while setting the data aside."""
        machine.crash()
        await self._world.sleep(machine.config.replace_after_s, machine.config.replace_after_s + 2.0)
        if self._rng.random() < 0.7:
            machine.drive.trigger, machine.drive.fuse = SET_ASIDE, self._rng.randrange(20)
        machine.start()
        await self._world.sleep(1.0)
        machine.drive.trigger, machine.drive.crash_at = "", 0
        machine.start()

    async def resize(self, _: Machine) -> None:
        voters = self._rng.choice([3, 5])
        self._world.target.add(voters)
        with suppress(CoordinationError):
            await self._world.admin.aio.members.resize(voters, timeout=3.0)

    async def bad_discovery(self, _: Machine) -> None:
        """Let discovery fail, or give an old or a partial answer."""
        world, old = self._world, self._world.names()
        kind = self._rng.choice(["silent", "stale", "partial"])

        def answer(asker: object) -> list[str]:
            if kind == "silent":
                raise OSError("the DNS server does not respond")
            return old if kind == "stale" else [*self._rng.sample(world.names(), 1), *self._rng.sample(old, 1)]

        world.answer = answer
        await self._outage()
        world.answer = lambda asker: world.names()


async def random_faults(world: World) -> None:
    await world.form(spares=world.rng.randint(0, 3))
    faults = Faults(world)
    kinds = [
        faults.crash, faults.crash, faults.pause, faults.partition, faults.partition, faults.destroy, faults.wipe,
        faults.move, faults.move, faults.add, faults.add, faults.close, faults.close, faults.close_all_voters,
        faults.return_late, faults.resize, faults.bad_discovery, faults.stall_disk, faults.recycle,
    ]  # fmt: skip
    running = []
    for _ in range(world.rng.randint(3, 8)):
        running.append(world.spawn(faults.inject(world.rng.choice(kinds))))
        await world.sleep(0.0, world.rng.choice([0.2, 1.5, 3.0]))
    await world.expect("all commands and drains end", lambda: all(task.done() for task in running), 40.0)
    await world.finish()
