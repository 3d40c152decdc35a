"""Tests retries after lost requests, lost replies, leader changes, rejections and timeouts."""

from __future__ import annotations

import asyncio

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.errors import Indeterminate, ProtocolError, Unavailable
from tests.cluster.client.fake_cluster import LOST_REPLY, LOST_REQUEST, SEVERED_AFTER, SEVERED_BEFORE, Fate
from tests.cluster.client.support import World, outcome_of, simulate


@pytest.mark.parametrize("fate", [SEVERED_AFTER, SEVERED_BEFORE])
@pytest.mark.shows("C5", "I5")
def test_request_is_retried_with_same_id_after_lost_reply(fate: Fate) -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, fate)
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        assert len({request.op[1] for request in world.cluster.of(Op.ACQUIRE)}) == 1
        assert len({request.rid for request in world.cluster.of(Op.ACQUIRE)}) > 1
        assert world.cluster.table.lease_count == 1
        assert world.cluster.table.rows(b"job", world.cluster.stamp())[0][2] == lease.token
        assert await lease.release() is True

    simulate(scenario)


def test_every_frame_of_a_connection_has_its_own_number() -> None:
    async def scenario(world: World) -> None:
        leases = [await world.aio.acquire(f"job/{n}", lease_time=3) for n in range(5)]
        await world.advance(2.5)
        assert all([await lease.release() for lease in leases if lease is not None])
        rids = [(id(request.conn), request.rid) for request in world.cluster.seen]
        assert len(set(rids)) == len(rids) > 10
        assert all(rid > 0 for _, rid in rids)

    simulate(scenario)


@pytest.mark.parametrize(
    "answer",
    [
        [int(Status.STALE_EPOCH), 1],
        [int(Status.WRONG_EPOCH)],
        [int(Status.UNSURE)],
        [int(Status.OVERLOADED), "REQUESTS_QUEUED_MAX"],
    ],
)
def test_retryable_status_is_retried(answer: list[object]) -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.ACQUIRE, Fate(answer=answer))
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        first, second = world.cluster.of(Op.ACQUIRE)
        assert first.op == second.op
        await lease.release()

    simulate(scenario)


def test_a_stale_epoch_costs_one_retry() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.lead("n1:1", push=False)
        started = world.now
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        assert world.now - started < 5 * world.cluster.delay_s
        assert [request.epoch for request in world.cluster.of(Op.ACQUIRE)] == [1, 2]
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("C3")
def test_a_missing_raft_leader_is_not_reported_as_contention() -> None:
    async def scenario(world: World) -> None:
        world.cluster.lead("")
        started = world.now
        with pytest.raises(Unavailable) as caught:
            await world.aio.acquire("job", timeout=2)
        assert caught.value.applied == "no"
        assert world.now - started == pytest.approx(2, abs=0.1)
        # The request reached only followers, so it was never applied.
        assert world.cluster.table.lease_count == 0

    simulate(scenario)


@pytest.mark.shows("C4")
def test_an_indeterminate_acquisition_is_undone() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, LOST_REPLY)
        with pytest.raises(Indeterminate) as caught:
            await world.aio.acquire("job", timeout=1)
        assert caught.value.applied == "unknown"
        # The connection closes without a reply, and the client then abandons any lease that it may have been granted.
        world.cluster.silent.add("n1:1")
        await world.until(lambda: not world.cluster.conns or world.counts(), within_s=1)
        world.cluster.kill("n1:1")
        world.cluster.silent.clear()
        world.cluster.lead("n2:1")
        took = await world.until(lambda: world.cluster.table.lease_count == 0)
        assert took < 3.0
        assert world.cluster.codes()[-1] == Op.ABANDON

    simulate(scenario)


def test_a_request_is_repeated_after_a_lost_connection() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        rule = world.cluster.always(Op.ACQUIRE, LOST_REQUEST)
        world.env.call_later(0.5, world.cluster.rules.remove, rule)
        world.env.call_later(0.5, world.cluster.conns[0].sever)
        lease = await world.aio.acquire("job", timeout=2, lease_time=10)
        assert lease is not None
        await lease.release()

    simulate(scenario)


def test_persistent_overload_error_names_limit() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.ACQUIRE, Fate(answer=[int(Status.OVERLOADED), "REQUESTS_QUEUED_MAX"]))
        with pytest.raises(Unavailable, match="REQUESTS_QUEUED_MAX"):
            await world.aio.acquire("job", timeout=2)
        # The retries use backoff.
        assert 8 < len(world.cluster.of(Op.ACQUIRE)) < 80

    simulate(scenario)


@pytest.mark.parametrize("answer", [[int(Status.INVALID), 3], [int(Status.BAD_REQUEST), "odd"], [99], [0, "x"], [0]])
def test_a_malformed_reply_to_an_acquisition_is_an_error(answer: list[object]) -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.ACQUIRE, Fate(answer=answer))
        with pytest.raises(ProtocolError):
            await world.aio.acquire("job")

    simulate(scenario)


@pytest.mark.shows("E15")
def test_a_restored_cluster_is_unavailable_until_it_grants_leases() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.ACQUIRE, Fate(answer=[int(Status.NOT_YET), 2500]))
        with pytest.raises(Unavailable, match=r"try again in 2\.5 s"):
            await world.aio.acquire("job")

    simulate(scenario)


def test_a_wait_continues_with_its_remaining_time_after_a_failover() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        waiting = asyncio.ensure_future(world.aio.acquire("job", lease_time=10, wait_time=10))
        await world.advance(4)
        world.cluster.kill("n1:1")
        await world.advance(1)
        world.cluster.lead("n2:1")
        await world.advance(1)
        first, *_, last = world.cluster.of(Op.WAIT)
        assert 9_990 <= first.op[1] <= 10_000
        assert 4_000 < last.op[1] < 5_100
        assert first.op[2][1] == last.op[2][1]
        assert await blocker.release() is True
        lease = await waiting
        assert lease is not None
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


def test_a_wait_without_a_grant_returns_none_in_time() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        await other.aio.acquire("job", lease_time=60)
        started = world.now
        assert await world.aio.acquire("job", wait_time=2) is None
        assert world.now - started == pytest.approx(2, abs=0.1)
        assert await world.aio.acquire("job") is None
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("C6")
def test_a_repeated_operation_is_applied_once() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.once(Op.ACQUIRE, SEVERED_AFTER)
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.once(Op.RELEASE, SEVERED_AFTER)
        tokens = world.cluster.table.next_token
        # The first RELEASE freed the lease, so the retry finds nothing. That must still count as a successful release.
        assert await lease.release() is True
        assert world.cluster.table.next_token == tokens
        assert await lease.release() is False

    simulate(scenario)


@pytest.mark.shows("C4")
def test_requests_that_time_out_during_an_outage_are_forgotten() -> None:
    async def scenario(world: World) -> None:
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        patient = asyncio.ensure_future(world.aio.acquire("job", timeout=60))
        dispatcher = raft_of(world.coordinator).dispatcher
        for _ in range(100):
            assert isinstance(await outcome_of(world.aio.records.put("k", b"x" * 1000, timeout=0.001)), Unavailable)
            assert isinstance(await outcome_of(world.aio.state("job", timeout=0.001)), Unavailable)
            assert len(dispatcher._ready) + len(dispatcher._ready_anywhere) < 5
        world.cluster.up.update(world.cluster.addresses)
        world.cluster.lead("n1:1")
        lease = await patient
        assert lease is not None
        await lease.release()

    simulate(scenario)


def test_request_sent_while_connection_closes_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        other = await world.aio.acquire("other", lease_time=60)
        assert other is not None
        link = raft_of(world.coordinator).dispatcher.link
        connection = link.connection
        assert connection is not None
        monkeypatch.setattr(connection._stream, "ask", lambda *_: link.leave(connection, "another thread closes it"))
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        assert link.connection is not connection
        assert await lease.release() is True
        assert await other.release() is True

    simulate(scenario)


def test_long_wait_does_not_disable_direct_sends() -> None:
    async def scenario(world: World) -> None:
        holder = await world.aio.acquire("job", lease_time=60)
        assert holder is not None
        waiting = asyncio.ensure_future(world.aio.acquire("job", wait_time=30, lease_time=10))
        await world.until(lambda: world.cluster.of(Op.WAIT))
        connection = raft_of(world.coordinator).dispatcher.link.connection
        assert connection is not None
        assert not connection.waiting
        await holder.release()
        lease = await waiting
        assert lease is not None
        await lease.release()

    simulate(scenario)
