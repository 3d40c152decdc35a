"""Closing a coordinator: who is notified, how long it waits, and that it never releases a lease under running work."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.protocol.codes import Op
from tenure.core.coordinator import Coordinator
from tenure.core.errors import LeaseLostError
from tests.client.support import World, held, story

pytestmark = pytest.mark.fast


@pytest.mark.shows("D3")
def test_a_second_close_shortens_the_limit_of_the_first() -> None:
    async def tell(world: World) -> None:
        await held(world)
        patient = asyncio.ensure_future(world.aio.close(limit=60))
        await world.advance(1)
        started = world.now
        await world.aio.close(limit=2)
        await patient
        assert 2 <= world.now - started < 2.1

    story(tell)


@pytest.mark.shows("D3")
def test_an_error_in_at_close_keeps_no_caller_of_close_waiting() -> None:
    def raising() -> None:
        raise SystemExit("at the end")

    async def tell(world: World) -> None:
        opened = Coordinator(RaftBackend(world.cluster.connector(), env=world.env, at_close=raising))
        await asyncio.wait_for(opened.aio.close(limit=0), 5)

    story(tell)


def test_stopped_client_schedules_no_beat() -> None:
    async def tell(world: World) -> None:
        loop = world.aio._backend.loop
        await world.aio.close(limit=0)
        with mock.patch.object(loop, "post") as post:
            loop.ensure_beat()
        assert not post.called

    story(tell)


@pytest.mark.shows("C9")
def test_close_notifies_the_holder_and_waits_for_its_release() -> None:
    async def tell(world: World) -> None:
        lease = await held(world, lease_time=3, auto_extend=True)

        async def work() -> str:
            await lease.lost.wait_async()
            assert world.cluster.table.lease_count == 1
            # Longer than the lease, which is renewed while its work ends.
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

    story(tell, leaks=False)


@pytest.mark.parametrize(
    ("auto_extend", "idle_s", "held_s", "stalled_s"),
    [(False, 0, 78, 0), (True, 98, 0, 0), (False, 0, 0, 0.7), (True, 0, 0, 0.7)],
    ids=["nearly over", "session nearly over", "stalled", "stalled, with a session"],
)
@pytest.mark.shows("C9")
def test_close_waits_for_the_holder_even_if_others_look_at_the_lease(
    auto_extend: bool, idle_s: float, held_s: float, stalled_s: float
) -> None:
    async def tell(world: World) -> None:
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

    story(tell, leaks=False)


@pytest.mark.shows("D3")
def test_close_never_releases_under_running_work() -> None:
    async def tell(world: World) -> None:
        lease = await held(world, lease_time=30, auto_extend=True)
        plain = await held(world, "plain", lease_time=30)
        started = world.now
        await world.aio.close(limit=2)
        assert 2 <= world.now - started < 3.1
        assert lease.lost.is_set()
        with pytest.raises(LeaseLostError, match="closed"):
            plain.check()
        # The leases run out by themselves. Nothing was released or abandoned.
        assert world.cluster.table.lease_count == 2
        assert not {Op.RELEASE, Op.ABANDON} & set(world.cluster.codes())
        assert await lease.release() is False
        assert await lease.extend() is not None
        assert not world.counts()

    story(tell, leaks=False)
