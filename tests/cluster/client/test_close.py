"""Checks that closing a coordinator notifies holders, waits for them, and never releases a lease that is in use."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from tenure._coordinator import Coordinator
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.protocol.codes import Op
from tenure.runtime.errors import LeaseLostError
from tests.cluster.client.support import World, held, simulate


@pytest.mark.shows("D3")
def test_second_close_shortens_timeout_of_first() -> None:
    async def scenario(world: World) -> None:
        await held(world)
        patient = asyncio.ensure_future(world.aio.close(limit=60))
        await world.advance(1)
        started = world.now
        await world.aio.close(limit=2)
        await patient
        assert 2 <= world.now - started < 2.1

    simulate(scenario)


@pytest.mark.shows("D3")
def test_error_in_at_close_does_not_hang_close() -> None:
    def raising() -> None:
        raise SystemExit("at the end")

    async def scenario(world: World) -> None:
        opened = Coordinator(RaftBackend(world.cluster.connector(), env=world.env, at_close=raising))
        await asyncio.wait_for(opened.aio.close(limit=0), 5)

    simulate(scenario)


def test_stopped_client_schedules_no_timer() -> None:
    async def scenario(world: World) -> None:
        loop = world.aio._backend.loop
        await world.aio.close(limit=0)
        with mock.patch.object(loop, "post") as post:
            loop.schedule_catch_up()
        assert not post.called

    simulate(scenario)


@pytest.mark.shows("C9")
def test_close_notifies_the_holder_and_waits_for_its_release() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=3, auto_extend=True)

        async def work() -> str:
            await lease.lost.wait_async()
            assert world.cluster.table.lease_count == 1
            # Take longer than the lease time. The lease must be renewed until the work has stopped.
            await world.advance(4)
            assert world.cluster.table.lease_count == 1
            return f"{await lease.release()}"

        working = asyncio.ensure_future(work())
        await world.advance(0.1)
        started = world.now
        await world.aio.close(limit=10)
        assert 4 <= world.now - started < 4.5
        assert await working == "True"
        assert world.cluster.table.lease_count == 0
        await world.until(lambda: not world.cluster.conns, within_s=0.1)

    simulate(scenario, leaks=False)


@pytest.mark.parametrize(
    ("auto_extend", "idle_s", "held_s", "stalled_s"),
    [(False, 0, 78, 0), (True, 98, 0, 0), (False, 0, 0, 0.7), (True, 0, 0, 0.7)],
    ids=["lease nearly expired", "session nearly expired", "stalled", "stalled, with a session"],
)
@pytest.mark.shows("C9")
def test_close_waits_for_holder_despite_expiry_checks(
    auto_extend: bool, idle_s: float, held_s: float, stalled_s: float
) -> None:
    async def scenario(world: World) -> None:
        await (await held(world, lease_time=100, auto_extend=auto_extend)).release()
        await world.advance(idle_s)
        lease = await held(world, lease_time=100, auto_extend=auto_extend)
        await world.advance(held_s)

        async def work() -> bool:
            await lease.lost.wait_async()
            await world.advance(1)
            world.machine.jump(stalled_s)
            await world.advance(3)
            return await lease.release()

        working = asyncio.ensure_future(work())
        await world.advance(0.1)
        started = world.now
        await world.aio.close(limit=10)
        assert 4 <= world.now - started < 5
        assert await working is True
        assert world.cluster.table.lease_count == 0

    simulate(scenario, leaks=False)


@pytest.mark.shows("D3")
def test_close_does_not_release_leases_in_use() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=30, auto_extend=True)
        plain = await held(world, "plain", lease_time=30)
        started = world.now
        await world.aio.close(limit=2)
        assert 2 <= world.now - started < 3.1
        assert lease.lost.is_set()
        with pytest.raises(LeaseLostError, match="closed"):
            plain.check()
        # The leases are left to expire. Nothing was released or abandoned.
        assert world.cluster.table.lease_count == 2
        assert not {Op.RELEASE, Op.ABANDON} & set(world.cluster.codes())
        assert await lease.release() is False
        assert await lease.extend() is not None
        assert not world.counts()

    simulate(scenario, leaks=False)
