"""Checks that a session reschedules its timers after an extension or a clock jump."""

from __future__ import annotations

import pytest

from tests.cluster.client.support import World, auto_extended, simulate


@pytest.mark.shows("I8")
def test_a_long_extension_does_not_delay_the_loss_of_other_leases() -> None:
    async def scenario(world: World) -> None:
        long = await auto_extended(world, "long", 3)
        await long.extend(3600)
        world.stop_nodes()
        await world.advance(5)
        # Cluster time stops while there is no Raft leader, so the session survives.
        world.restart_nodes(frozen_s=5)
        await world.advance(2)
        lease = await auto_extended(world, "job", 3)
        notified: list[float] = []
        lease.lost.on_set(lambda: notified.append(world.now))
        world.stop_nodes()
        end = world.now + world.cluster.table.rows(b"job", world.cluster.stamp())[0][4] / 1000
        await world.advance(5)
        assert notified, "the holder was not notified"
        assert notified[0] < end
        world.restart_nodes()
        await world.advance(1)
        await lease.release()
        await long.release()

    simulate(scenario)


@pytest.mark.shows("A11")
def test_leases_are_renewed_after_suspend() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 60)
        await world.advance(1)
        world.machine.jump(45)
        await world.advance(2)
        assert lease.remaining() > 50
        await world.advance(60)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario)
