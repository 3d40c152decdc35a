"""Profiles with one event at a time, in which the exact behavior of the policy can be checked."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from tenure.cluster.group.policy import PAUSE_MAX_S, SETTLE_S
from tenure.cluster.raft.member_changes import CONNECT_S
from tests.simulation.group.machine import Machine
from tests.simulation.group.world import World

REDUNDANCY_S = 5.0
"""How much longer than ``replace_after`` it may take to replace a dead voter."""
HANDOVER_S = 5.0


def _age(machine: Machine) -> float:
    assert machine.replica is not None
    return -machine.replica.processes.state.started_at


def _follower(world: World) -> Machine:
    return world.rng.choice([each for each in world.voters() if each is not world.leading_machine()])


async def _close(world: World, machines: Sequence[Machine], within_s: float, spread_s: float = 0.0) -> None:
    async def close(machine: Machine) -> None:
        await world.sleep(0.0, spread_s)
        await machine.close(world.rng.choice([0.0, 0.0, 1.5]))

    closing = [world.spawn(close(machine)) for machine in machines]
    await world.expect(f"{machines} finish closing", lambda: all(task.done() for task in closing), within_s)


async def replacement(world: World) -> None:
    """A voter restarts and keeps its vote. Then a voter dies, and the best spare that can be reached replaces it."""
    rng, history, replace_after_s = world.rng, world.checks.history, world.config.replace_after_s
    await world.form(spares=rng.randint(0, 3))
    await world.sleep(SETTLE_S + 1.0)
    world.require(len(history) == 1, "a vote was moved without a reason")
    if replace_after_s > 1:
        restarting = _follower(world)
        restarting.crash()
        await world.sleep(0.5)
        restarting.start()
        await world.settle(5.0)
        world.require(len(history) == 1, "a voter was replaced before replace_after")
    dead = rng.choice(world.voters())
    world.destroy(dead)
    zones = [voter.config.zone for voter in world.voters()]
    ranked = sorted(world.spares(), key=lambda spare: (zones.count(spare.config.zone), -_age(spare)))
    if not ranked:
        await world.sleep(replace_after_s + SETTLE_S + 1.0)
        world.require(len(history[-1]) == max(3, len(history[0]) - 1), "the wrong number of voters remained")
        world.require(all(each.is_ready for each in world.machines), "a running replica became unready")
        ranked = [world.add()]
    within_s, listeners, hidden = replace_after_s + REDUNDANCY_S, world.network.listeners, {}
    if len(ranked) > 1 and rng.random() < 0.2:
        # The best spare can connect to others, but accepts no connections.
        address = ranked.pop(0).address
        hidden[address] = listeners.pop(address)
        within_s += CONNECT_S
    await world.expect("the dead voter is replaced", lambda: len(history) > 1 and world.is_whole(), within_s)
    listeners.update(hidden)
    world.require(ranked[0] in world.voters(), f"the best spare, {ranked[0]}, was not chosen")
    world.require(max(map(len, history)) == world.config.voters, "a spare was added before the dead voter was removed")
    await world.finish()


async def false_alarm(world: World) -> None:
    """While a spare catches up, the voter that it is to replace returns, and others die."""
    await world.form(spares=1)
    (spare,), leader = world.spares(), world.leading_machine()
    returning, *others = [voter for voter in world.voters() if voter is not leader]
    spare.host.disk_stalled = True
    returning.crash()
    await world.expect("the spare starts to catch up", lambda: spare.saved.term, REDUNDANCY_S)
    returning.start()
    await world.expect("the voter returns", lambda: returning.address in world.voting(), REDUNDANCY_S)
    for machine in others[: world.config.voters // 2]:
        world.destroy(machine)
    await world.sleep(1.0, 2.0)
    spare.host.disk_stalled = False
    await world.finish()


async def rollout(world: World) -> None:
    """Every machine is replaced, each as soon as the previous new one is ready."""
    rng = world.rng
    if rng.random() < 0.3:
        world.config = replace(world.config, ephemeral=True, data_dir=None)
    await world.form(spares=rng.choice([0, 0, 1]))
    new_first = rng.random() < 0.5

    async def add(name: str = "") -> None:
        new = world.add(name)
        await world.expect(
            f"{new} becomes ready", lambda: new.is_rollout_ready, HANDOVER_S + world.config.replace_after_s
        )
        voting = sum(voter.can_vote for voter in world.voters())
        world.require(voting == world.config.voters, f"{new} was ready while a voter was missing")

    for old in rng.sample(world.machines, len(world.machines)):
        if new_first:
            await add()
        had_spare = bool(world.spares())
        await _close(world, [old], HANDOVER_S)
        world.require(not (had_spare and old in world.voters()), f"{old} stopped without handing its vote to a spare")
        world.destroy(old)
        if not new_first:
            await add(old.host.name if rng.random() < 0.3 else "")
    await world.finish()


async def scale_in(world: World) -> None:
    """All voters close together, with some of the spares. The spares that take over may start later."""
    rng, voters = world.rng, world.config.voters
    late = rng.choice([0, 1, voters // 2 + 1, voters - 1])
    await world.form(spares=voters - late + rng.randint(0, 1))
    leaving = [*world.voters(), *world.spares()[: len(world.spares()) - voters + late]]
    spares = [machine for machine in leaving if machine not in world.voters()]
    # These spares finish their work slowly, so they are still running when the voters look for successors.
    slow = [world.spawn(spare.close(4.0)) for spare in spares]
    closing = world.spawn(_close(world, world.voters(), 25.0, spread_s=rng.choice([0.0, 0.3])))
    await world.sleep(3.0, 6.0)
    running = sum(voter.replica is not None for voter in world.voters())
    world.require(running > len(world.voters()) // 2, "closing voters left the other replicas without a quorum")
    for _ in range(late):
        world.add()
    await asyncio.wait([closing, *slow])
    chosen = {name for names in world.checks.history for name in names}
    world.require(not any(spare.address in chosen for spare in spares), "a closing spare was given a vote")
    for machine in leaving:
        world.destroy(machine)
    await world.finish()


async def drain(world: World) -> None:
    """A voter closes while another one, which has lost its disk, cannot reach the leader to catch up."""
    world.config = replace(world.config, replace_after_s=30.0)
    await world.form(spares=0)
    await world.sleep(SETTLE_S)
    leader = world.leading_machine()
    closing, *wiped = world.rng.sample(
        [each for each in world.voters() if each is not leader], k=world.config.voters // 2 + 1
    )
    for machine in wiped:
        machine.crash()
        machine.wipe()
        world.network.cut(leader.host.name, machine.host.name)
        machine.start()
    await world.sleep(3.0)
    task = world.spawn(closing.close())
    await world.sleep(2.0)
    world.require(not task.done(), f"{closing} stopped although the quorum needed it")
    world.network.heal()
    await world.expect(f"{closing} finishes closing", task.done, HANDOVER_S + 5.0)
    closing.start()
    await world.settle()


async def resize(world: World) -> None:
    """An operator changes the number of voters, and the leader may crash in the middle."""
    rng, members = world.rng, world.admin.aio.members
    await world.form(spares=6 - world.config.voters)
    world.target = {voters := 8 - world.config.voters}
    await members.resize(voters, timeout=5.0)
    await world.sleep(0.0, 0.3)
    if rng.random() < 0.5 and world.leader() is not None:
        machine = world.leading_machine()
        machine.crash(power=True)
        await world.sleep(0.0, 1.0)
        machine.start()
    await world.settle(15.0)
    await world.finish()


async def reboot(world: World) -> None:
    """All replicas stop together. The spares start first, and discovery lists only the replicas that are running."""
    rng, history = world.rng, world.checks.history
    await world.form(spares=rng.choice([1, world.config.voters]))
    await world.sleep(0.0, SETTLE_S + 0.5)
    if rng.random() < 0.5:
        leader = world.leading_machine()
        closing = world.spawn(_close(world, world.machines, HANDOVER_S + PAUSE_MAX_S, spread_s=0.5))
        # Voters that outlast their leader can elect another. That one first waits, in case the old one is only paused.
        await world.expect(
            "all replicas stop, or a new leader waits for the stopped one",
            lambda: closing.done() or (leader.replica is None and world.leader()),
            HANDOVER_S + 5.0,
        )
        await closing
        world.require(len(history) == 1, "a vote was moved although all replicas were closing")
    for machine in world.machines:
        machine.crash(power=True)
    world.answer = lambda asker: [each.host.name for each in world.machines if each.replica is not None]
    for machine in world.spares():
        machine.start()
    await world.sleep(4.5)
    late, *others = world.voters()
    for machine in others:
        machine.start()
    await world.expect("a leader is elected", world.leader, 5.0)
    await world.sleep(0.9)
    late.start()
    await world.settle(10.0)
    world.require(len(history) == 1, "a voter was replaced right after an election")
    await world.finish()
