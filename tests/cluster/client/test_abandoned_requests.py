"""Checks that a cancelled call leaks no lease, queue entry, timer or task."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.values import Outcome
from tenure.runtime.errors import Indeterminate, Unavailable, UsageError
from tests.cluster.client.fake_cluster import LOST_REPLY, SEVERED_AFTER, Fate
from tests.cluster.client.support import World, counts, outcome_of, simulate


async def cancelled(task: asyncio.Future[Any]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.shows("C10")
def test_grant_after_cancellation_is_abandoned() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.5))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 1
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.6)
        assert world.cluster.codes()[-1] == Op.ABANDON

    simulate(scenario)


def test_grant_is_abandoned_if_cancelled_during_its_confirmation() -> None:
    async def scenario(world: World) -> None:
        for code in (Op.ACQUIRE, Op.CHECK):
            world.cluster.once(code, Fate(late_s=0.7))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=3))
        await world.until(lambda: world.cluster.of(Op.CHECK))
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=1)

    simulate(scenario)


@pytest.mark.shows("A1")
def test_cancelled_wait_leaves_queue() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, wait_time=30))
        await world.advance(2)
        assert len(world.cluster.waiting) == 1
        await cancelled(task)
        await world.advance(0.01)
        assert not world.cluster.waiting
        await blocker.release()
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 0
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("C10")
def test_grant_in_flight_during_cancellation_is_abandoned() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, wait_time=30))
        await world.advance(2)
        await blocker.release()
        # Cancel while the grant is still in flight.
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.2)
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("C10")
def test_grant_in_same_loop_iteration_as_cancellation_is_abandoned() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.until(lambda: raft_of(world.coordinator).held.leases)
        # The future has its result, but the task has not resumed yet.
        task.cancel()
        found = await outcome_of(_result(task))
        if not isinstance(found, asyncio.CancelledError):
            assert not isinstance(found, BaseException)
            await found.release()
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.2)

    simulate(scenario)


async def _result(task: asyncio.Future[Any]) -> Any:
    return await task


def test_a_cancelled_request_that_was_never_sent_is_dropped() -> None:
    async def scenario(world: World) -> None:
        world.cluster.up.clear()
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.advance(0.5)
        await cancelled(task)
        await world.advance(0.1)
        assert not world.counts()
        world.cluster.up.update(world.cluster.addresses)
        await world.advance(1)
        assert Op.ABANDON not in world.cluster.codes()

    simulate(scenario)


@pytest.mark.shows("C4")
def test_abandon_is_retried_after_failover() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.2))
        world.cluster.once(Op.ABANDON, SEVERED_AFTER)
        world.cluster.once(Op.ABANDON, Fate(answer=[int(Status.UNSURE)]))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.advance(0.1)
        await cancelled(task)
        await world.until(lambda: not world.counts(), within_s=10)
        assert len({request.op[1] for request in world.cluster.of(Op.ABANDON)}) == 1
        assert len(world.cluster.of(Op.ABANDON)) == 3
        assert world.cluster.table.lease_count == 0

    simulate(scenario)


def test_abandon_stops_after_lease_would_have_expired() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, LOST_REPLY)
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=20))
        await world.advance(0.1)
        await cancelled(task)
        world.cluster.up.clear()
        for conn in list(world.cluster.conns):
            conn.sever()
        took = await world.until(lambda: not world.counts(), within_s=60)
        assert 20 < took < 30
        # With only background requests, the client rarely tries to reconnect.
        assert len([1 for _, at in world.cluster.dialled if at > world.now - 15]) < 40

    simulate(scenario)


@pytest.mark.shows("C4")
def test_cancelled_acquire_all_abandons_every_lease() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE_ALL, Fate(late_s=0.2))
        task = asyncio.ensure_future(world.aio.acquire_all(["a", "b", "c"], lease_time=60))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 3
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.5)

    simulate(scenario)


def test_a_cancellation_while_the_session_opens_leaves_no_lease() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.SESSION_OPEN, Fate(late_s=0.3))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, auto_extend=True))
        await world.advance(0.1)
        await cancelled(task)
        await world.advance(1)
        assert Op.ACQUIRE not in world.cluster.codes()
        assert not world.counts()

    simulate(scenario)


@pytest.mark.shows("C4")
def test_many_cancellations_leak_nothing() -> None:
    async def scenario(world: World) -> None:
        rng = world.env.random
        await world.aio.state("job")
        world.cluster.always(Op.ACQUIRE, Fate(late_s=0.005))
        for round_ in range(100):
            tasks = [
                asyncio.ensure_future(
                    world.aio.acquire(
                        f"job/{rng.randrange(5)}",
                        lease_time=60,
                        wait_time=rng.choice([0, 0, 30]),
                        auto_extend=rng.random() < 0.3,
                    )
                )
                for _ in range(10)
            ]
            await world.advance(rng.uniform(0, 0.02))
            if round_ % 20 == 7:
                world.cluster.conns[0].sever()
            for task in tasks:
                task.cancel()
            for lease in await asyncio.gather(*tasks, return_exceptions=True):
                assert not isinstance(lease, Exception)
                if lease is not None and not isinstance(lease, BaseException):
                    await lease.release(Outcome.NOT_STARTED)
        await world.until(lambda: not world.counts())
        assert world.cluster.table.lease_count == 0
        assert not world.cluster.waiting
        assert len(asyncio.all_tasks()) <= 1

    simulate(scenario)


def test_close_fails_waiting_acquisitions() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        task = asyncio.ensure_future(world.aio.acquire("job", wait_time=30))
        await world.advance(1)
        await world.aio.close(limit=1)
        with pytest.raises((Unavailable, Indeterminate), match="clos"):
            await task
        assert not world.cluster.waiting
        with pytest.raises(UsageError, match="closed"):
            await world.aio.acquire("job")
        with pytest.raises(UsageError, match="closed"):
            await world.aio.state("job")
        await world.aio.close()
        await blocker.release()
        await other.aio.close(limit=0)
        assert not counts(other)

    simulate(scenario)


@pytest.mark.shows("C10")
def test_very_late_grant_is_abandoned() -> None:
    """The client no longer waits for the reply, but the active session would keep the lease alive forever."""

    async def scenario(world: World) -> None:
        keep = await world.aio.acquire("keep", lease_time=1, auto_extend=True)
        assert keep is not None
        world.cluster.once(Op.ACQUIRE, Fate(late_s=60))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=1, auto_extend=True))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 2
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 1, within_s=10)
        assert await keep.release()

    simulate(scenario)


@pytest.mark.parametrize("gone", [False, True])
@pytest.mark.shows("C4")
def test_acquire_all_rejected_on_retry_keeps_no_lease(gone: bool) -> None:
    async def scenario(world: World) -> None:
        keep = await world.aio.acquire("keep", lease_time=3, auto_extend=True)
        assert keep is not None
        other = world.another()
        world.cluster.once(Op.ACQUIRE_ALL, Fate(late_s=0.5))
        asked = asyncio.ensure_future(world.aio.acquire_all(["a", "b"], lease_time=3, auto_extend=True))
        await world.until(lambda: world.cluster.table.lease_count == 3)
        assert world.cluster.apply([int(Op.REVOKE), b"b", None, True]) == [0, 1]
        assert await other.aio.acquire("b", lease_time=3600) is not None
        world.cluster.conns[0].sever()
        if gone:
            await world.until(lambda: len(world.cluster.of(Op.ACQUIRE_ALL)) == 2)
            asked.cancel()
            await asyncio.gather(asked, return_exceptions=True)
        else:
            assert await asked is None
        await world.advance(20)
        assert (await world.aio.state("a")).status == "free", "the lease has no holder"
        await keep.release()
        await other.aio.close(limit=0)

    simulate(scenario)
