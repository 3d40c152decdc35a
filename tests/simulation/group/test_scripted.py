"""Sequences of events that random faults rarely produce."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from tenure.cluster.replica.readiness import REPORT_WAITING_S
from tenure.cluster.storage import INDEX, TERM
from tests.simulation.group.machine import Machine
from tests.simulation.group.recovery import recover
from tests.simulation.group.run import simulated
from tests.simulation.group.world import World


def last_entry(machine: Machine) -> tuple[bytes, int, int]:
    assert machine.replica is not None
    return machine.replica.storage.journal[-1]


def append_uncommitted_entries(world: World, leader: Machine) -> None:
    """Cut the leader off from the other voters, and let it append copies of its last entry."""
    for other in world.names():
        world.network.cut(leader.host.name, other)
        world.network.cut(other, leader.host.name)
    (node,) = world.nodes([leader])
    command, _, _ = last_entry(leader)
    for _ in range(100):
        node.raft.propose(command)


@pytest.mark.shows("I9")
def test_recovery_prefers_a_later_term_to_a_longer_log() -> None:
    async def scenario(world: World) -> None:
        world.config = replace(world.config, voters=5)
        world.target = {5}
        await world.form(spares=0)
        deposed = world.leading_machine()
        append_uncommitted_entries(world, deposed)
        await world.expect("the leader steps down", lambda: world.nodes([deposed]) != [world.leader()], 10.0)
        await world.admin.aio.records.put("confirmed", b"")
        await world.sleep(0.2)
        current = next(each for each in world.voters() if each not in (deposed, world.leading_machine()))
        assert last_entry(deposed)[TERM] < last_entry(current)[TERM]
        assert last_entry(deposed)[INDEX] > last_entry(current)[INDEX]

        for machine in [each for each in world.machines if each not in (deposed, current)]:
            world.destroy(machine)
        await recover(world)

        assert world.leading_machine() is current
        assert await world.admin.aio.records.get("confirmed", timeout=30) is not None

    with simulated(random.Random(0)) as world:
        world.loop.run_until_complete(scenario(world))


def test_closing_voter_stays_while_a_spare_joins_beside_a_voter_that_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    """The closing voter learns of the new member before it is connected to it, and then seems to have no quorum."""
    monkeypatch.setattr("tests.simulation.group.machine.DRAIN_POLL_S", 0.002)

    async def scenario(world: World) -> None:
        world.config = replace(world.config, voters=3, replace_after_s=30.0)
        world.target = {3}
        await world.form(spares=0)
        gone, closing = (each for each in world.voters() if each is not world.leading_machine())
        world.destroy(gone)
        closed = world.spawn(closing.close())
        await world.sleep(3.0)
        spare = world.add()
        world.network.cut(spare.host.name, closing.host.name)
        await closed
        assert closing.address not in world.checks.committed.names
        await world.admin.aio.records.put("afterwards", b"", timeout=30)

    with simulated(random.Random(0)) as world:
        world.loop.run_until_complete(scenario(world))


def test_long_wait_is_a_warning_although_its_reason_keeps_changing() -> None:
    def warnings() -> int:
        return sum("replica.waiting" in call.args[0] for call in logger.warning.call_args_list)

    async def scenario(world: World) -> None:
        stopped = [world.add(start=False) for _ in range(2)]
        waiting = world.add()
        world.answer = lambda asker: [waiting.host.name, stopped[int(world.loop.time() / 5) % 2].host.name]
        await world.sleep(REPORT_WAITING_S - 1.0)
        assert warnings() == 0
        await world.sleep(15.0)
        assert warnings() == 1

    with simulated(random.Random(0)) as world, patch("tenure.cluster.replica.readiness.logger") as logger:
        world.loop.run_until_complete(scenario(world))
