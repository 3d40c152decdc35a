"""A caller that gives up leaves nothing behind: no lease, no place in a queue, no timer, no task."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure.cluster.client.backend import raft_of
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.errors import Indeterminate, Unavailable, UsageError
from tenure.core.values import Outcome
from tests.client.fake_cluster import LOST_REPLY, SEVERED_AFTER, Fate
from tests.client.support import World, counts, outcome_of, story

pytestmark = pytest.mark.fast


async def cancelled(task: asyncio.Future[Any]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.shows("C10")
def test_a_grant_that_arrives_after_a_cancellation_is_abandoned_at_once() -> None:
    async def tell(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.5))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 1
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.6)
        assert world.cluster.codes()[-1] == Op.ABANDON

    story(tell)


@pytest.mark.shows("A1")
def test_a_cancelled_wait_leaves_its_queue() -> None:
    async def tell(world: World) -> None:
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

    story(tell)


@pytest.mark.shows("C10")
def test_a_grant_that_meets_a_cancellation_is_given_back() -> None:
    async def tell(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, wait_time=30))
        await world.advance(2)
        await blocker.release()
        # The grant is under way, and nobody wants it any more.
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.2)
        await other.aio.close(limit=0)

    story(tell)


@pytest.mark.shows("C10")
def test_a_grant_in_the_same_loop_turn_as_the_cancellation_is_given_back() -> None:
    async def tell(world: World) -> None:
        await world.aio.state("job")
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.until(lambda: raft_of(world.coordinator).held.leases)
        # The future has its result, the task has not run yet.
        task.cancel()
        found = await outcome_of(_result(task))
        if not isinstance(found, asyncio.CancelledError):
            assert not isinstance(found, BaseException)
            await found.release()
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.2)

    story(tell)


async def _result(task: asyncio.Future[Any]) -> Any:
    return await task


def test_a_cancelled_request_that_was_never_sent_is_dropped() -> None:
    async def tell(world: World) -> None:
        world.cluster.up.clear()
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.advance(0.5)
        await cancelled(task)
        await world.advance(0.1)
        assert not world.counts()
        world.cluster.up.update(world.cluster.addresses)
        await world.advance(1)
        assert Op.ABANDON not in world.cluster.codes()

    story(tell)


@pytest.mark.shows("C4")
def test_an_abandon_request_is_repeated_after_a_failover() -> None:
    async def tell(world: World) -> None:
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

    story(tell)


def test_an_abandon_request_ends_when_the_lease_could_have_expired() -> None:
    async def tell(world: World) -> None:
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
        # In the background, the client looks for a leader only now and then.
        assert len([1 for _, at in world.cluster.dialled if at > world.now - 15]) < 40

    story(tell)


@pytest.mark.shows("C4")
def test_all_names_of_a_set_are_abandoned() -> None:
    async def tell(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE_ALL, Fate(late_s=0.2))
        task = asyncio.ensure_future(world.aio.acquire_all(["a", "b", "c"], lease_time=60))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 3
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.5)

    story(tell)


def test_a_cancellation_while_the_session_opens_leaves_no_lease() -> None:
    async def tell(world: World) -> None:
        world.cluster.always(Op.SESSION_OPEN, Fate(late_s=0.3))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, auto_extend=True))
        await world.advance(0.1)
        await cancelled(task)
        await world.advance(1)
        assert Op.ACQUIRE not in world.cluster.codes()
        assert not world.counts()

    story(tell)


@pytest.mark.shows("C4")
def test_a_thousand_cancellations_leave_nothing() -> None:
    async def tell(world: World) -> None:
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

    story(tell)


def test_waiting_acquisitions_end_with_their_coordinator() -> None:
    async def tell(world: World) -> None:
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

    story(tell)


@pytest.mark.shows("C10")
def test_a_very_late_grant_is_abandoned_too() -> None:
    """Nobody waits for the reply, and on a living session the lease would live on."""

    async def tell(world: World) -> None:
        keep = await world.aio.acquire("keep", lease_time=1, auto_extend=True)
        assert keep is not None
        world.cluster.once(Op.ACQUIRE, Fate(late_s=60))
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=1, auto_extend=True))
        await world.advance(0.1)
        assert world.cluster.table.lease_count == 2
        await cancelled(task)
        await world.until(lambda: world.cluster.table.lease_count == 1, within_s=10)
        assert await keep.release()

    story(tell)


@pytest.mark.parametrize("gone", [False, True])
@pytest.mark.shows("C4")
def test_a_lease_set_that_is_refused_in_a_retry_keeps_no_name(gone: bool) -> None:
    async def tell(world: World) -> None:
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
        assert (await world.aio.state("a")).status == "free", "nobody holds it"
        await keep.release()
        await other.aio.close(limit=0)

    story(tell)
