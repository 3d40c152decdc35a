"""Membership changes as a fault: one node is added, and another, possibly the Raft leader, is removed."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tenure.cluster.platform.ports import ChangeOutcome
from tests.simulation.cluster.kinds import Count, Fault
from tests.simulation.cluster.node import SimNode, restarted
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

ASKED_S = 3.0
POLL_S = 0.02
ATTEMPTS = 4
SETTLED_S = 30.0
REPLACED_MAX = 2
"""The most nodes to replace in one run, so that the clients still know the address of a remaining node."""


class Change:
    """A membership change requested by an operator."""

    def __init__(self, world: World, node: SimNode, *, add: bool) -> None:
        self.world = world
        self.node = node
        self.add = add
        self.request = world.rng.randbytes(16)
        self.hint = ""

    @property
    def address(self) -> str:
        return f"{self.node.name}:7001"

    async def ask(self, attempts: int) -> bool:
        """Send the request to the current Raft leader up to ``attempts`` times, and return whether it succeeded."""
        for _ in range(attempts):
            leader = self.world.leader()
            if leader is None or leader.node is None:
                await asyncio.sleep(0.1)
                continue
            outcome = await self._ask_once(leader)
            if outcome is not None and outcome.kind == "done":
                return True
            self.hint = outcome.hint if outcome is not None else ""
            refused = outcome is not None and outcome.kind == "refused"
            if refused and leader.up and (self.address in leader.raft._members.names) == self.add:
                # An earlier attempt succeeded and was compacted out of the log, but the member list shows it.
                return True
            await asyncio.sleep(0.1)
        return False

    async def _ask_once(self, leader: SimNode) -> ChangeOutcome | None:
        answers: list[ChangeOutcome] = []
        assert leader.node is not None
        leader.host.run(leader.node.raft.change_members, self.add, self.address, self.request, answers.append)
        for _ in range(round(ASKED_S / POLL_S)):
            if answers or not leader.up:
                break
            await asyncio.sleep(POLL_S)
        return answers[0] if answers else None


async def replace_member(world: World, count: Count) -> None:
    """Start and add a new node. Once it is a member, remove one of the original nodes."""
    if world.changing or not world.whole or world.replaced >= REPLACED_MAX:
        return
    world.changing = True
    world.replaced += 1
    newcomer = world.newcomer()
    await newcomer.start()
    count("member added", world.leader())
    world.nodes.append(newcomer)
    adding = Change(world, newcomer, add=True)
    if not await adding.ask(ATTEMPTS):
        world.open_changes.append(adding)
        return
    leader = world.leader()
    leaving = [node for node in world.nodes if node is not newcomer and node is not world.nodes[0]]
    victim = leader if leader in leaving and world.rng.random() < 0.5 else world.rng.choice(leaving)
    assert victim is not None
    count("member removed", victim)
    removing = Change(world, victim, add=False)
    victim.leaving = True
    if await removing.ask(ATTEMPTS):
        _gone(world, victim)
    else:
        world.open_changes.append(removing)
        return
    world.changing = False


def _gone(world: World, victim: SimNode) -> None:
    world.nodes.remove(victim)
    world.removed.append(victim)


async def finish(world: World) -> None:
    """After the last fault, complete all pending changes and check that the removed nodes have stopped."""
    until = world.loop.time() + SETTLED_S
    for change in world.open_changes:
        while not await change.ask(1):
            if change.add and "empty data directory" in change.hint:
                # The addition never took effect, but the compacted log cannot show that the node was not added and then
                # removed. Do what the hint says.
                world.counts["newcomer begun anew"] += 1
                change.node.wipe()
                await restarted(change.node)
            if world.loop.time() > until:
                action = "added" if change.add else "removed"
                raise Violation(f"{change.node.name} was still not {action} {SETTLED_S:g} s after the last fault")
        if not change.add:
            _gone(world, change.node)
    world.open_changes.clear()
    for victim in world.removed:
        while victim.up:
            if world.loop.time() > until:
                raise Violation(f"{victim.name} was removed but is still running {SETTLED_S:g} s after the last fault")
            await asyncio.sleep(0.1)
    world.changing = False


FAULTS: tuple[Fault, ...] = (
    Fault(("member added", "member removed"), 1, replace_member, on_nodes=("member removed",)),
)
