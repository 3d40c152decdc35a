"""Checks that renewal never shortens an extension, revives a released lease, or delays a loss notification."""

from __future__ import annotations

import asyncio
import socket

import pytest

from tenure.cluster.protocol.codes import Op
from tenure.core.values import Extended
from tenure.runtime.errors import LeaseLostError
from tests.cluster.client.fake_cluster import Fate
from tests.cluster.client.support import World, auto_extended, simulate


@pytest.mark.shows("I4")
def test_renewal_does_not_shorten_manual_extension() -> None:
    async def scenario(world: World) -> None:
        lease, beside = await auto_extended(world, "job"), await auto_extended(world, "beside")
        assert isinstance(await lease.extend(60), Extended)
        before = world.now + lease.remaining()
        renewals = len(world.cluster.of(Op.SESSION_RENEW))
        await world.advance(20)
        assert len(world.cluster.of(Op.SESSION_RENEW)) >= renewals + 15
        assert world.now + lease.remaining() >= before
        # Block renewals until the other lease expires, to check that the cluster also kept the longer deadline.
        world.cluster.rules.append(lambda request: Fate(applied=False) if request.code == Op.SESSION_RENEW else None)
        await world.until(beside.lost.is_set)
        assert lease.confidence == "held"
        other = world.another()
        assert await other.aio.acquire("job", wait_time=10) is None
        assert lease.confidence == "held"
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.parametrize("late_s", [0.05, 0.5])
@pytest.mark.shows("I5")
def test_renewal_in_flight_does_not_extend_released_lease(late_s: float) -> None:
    async def scenario(world: World) -> None:
        lease, beside = await auto_extended(world, "job"), await auto_extended(world, "beside")
        world.cluster.once(Op.SESSION_RENEW, Fate(late_s=late_s))
        seen = len(world.cluster.of(Op.SESSION_RENEW))
        await world.until(lambda: len(world.cluster.of(Op.SESSION_RENEW)) > seen)
        # The renewal has been applied, and its reply is still in flight.
        assert await lease.release() is True
        other = world.another()
        assert await other.aio.acquire("job", lease_time=1) is not None
        await world.advance(2 * late_s)
        assert (lease.confidence, beside.confidence) == ("lost", "held")
        assert lease.remaining() == 0
        # The next holder's lease expires on its own schedule, although the earlier session is still being renewed.
        assert await other.aio.acquire("job", wait_time=3) is not None
        await beside.release()
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("A10", "I8")
def test_a_holder_without_dns_learns_of_the_loss_before_the_next_grant() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job")
        ours = list(world.cluster.conns)
        other = world.another()
        waiting = asyncio.ensure_future(other.aio.acquire("job", wait_time=30))
        await world.advance(2)
        # Break the connection, and make reconnecting fail with a DNS error.
        unknown = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        world.cluster.errors.update(dict.fromkeys(world.cluster.addresses, unknown))
        for conn in ours:
            conn.sever()
        notified: list[bool] = []
        lease.lost.on_set(lambda: notified.append(waiting.done()))
        await world.until(waiting.done)
        assert notified == [False]
        with pytest.raises(LeaseLostError):
            lease.check()
        successor = waiting.result()
        assert successor is not None
        assert successor.token > lease.token
        await successor.release()
        world.cluster.errors.clear()
        await other.aio.close(limit=0)

    simulate(scenario)
