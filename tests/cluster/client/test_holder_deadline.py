"""Checks that a holder's deadline is never later than the cluster's, despite late, lost or repeated messages."""

from __future__ import annotations

import asyncio
import logging

import pytest

from tenure.cluster.client.acquire import CONFIRMATIONS_MAX
from tenure.cluster.client.link.connection import SENT_LOG_MAX, SentLog
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.lease_state import MARGIN_S
from tenure.core.limits import CLOCK_DRIFT
from tenure.core.values import Extended, NotHeld, Unknown
from tenure.runtime.errors import Indeterminate, LeaseLostError, Unavailable
from tests.cluster.client.fake_cluster import LOST_REPLY, LOST_REQUEST, SEVERED_AFTER, Fate
from tests.cluster.client.support import World, simulate

pytestmark = pytest.mark.quick


def local_end(sent_at: float, seconds: float) -> float:
    return sent_at + seconds * (1 - CLOCK_DRIFT) - MARGIN_S


async def connect_first(world: World) -> None:
    """Connect first, so that later requests are sent without delay."""
    await world.aio.state("anything")


@pytest.mark.shows("I8")
def test_deadline_counts_from_request_send_time() -> None:
    async def scenario(world: World) -> None:
        await connect_first(world)
        world.cluster.always(Op.ACQUIRE, Fate(late_s=1.5))
        sent_at = world.now
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        assert world.now >= sent_at + 1.5
        assert lease.remaining() == pytest.approx(local_end(sent_at, 10) - world.now, abs=0.0005)
        # The lease expires for its holder before it expires in the cluster.
        assert world.now + lease.remaining() < world.cluster.seen[-1].at + 10
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_a_renewed_deadline_counts_from_when_the_renewal_was_sent() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10, auto_extend=True)
        assert lease is not None
        granted_until = world.now + lease.remaining()
        world.cluster.once(Op.SESSION_RENEW, Fate(late_s=0.5))
        await world.until(lambda: world.now + lease.remaining() > granted_until + 1)
        (renewal,) = world.cluster.of(Op.SESSION_RENEW)
        sent_at = renewal.at - world.cluster.delay_s
        assert world.now + lease.remaining() == pytest.approx(local_end(sent_at, 10), abs=0.002)
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_an_extended_deadline_counts_from_when_the_extension_was_sent() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.once(Op.EXTEND, Fate(late_s=0.5))
        sent_at = world.now
        assert isinstance(await lease.extend(20), Extended)
        assert world.now + lease.remaining() == pytest.approx(local_end(sent_at, 20), abs=0.002)
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("A11")
def test_a_repeated_reply_does_not_move_the_deadline() -> None:
    async def scenario(world: World) -> None:
        await connect_first(world)
        # The retry must take longer than the safety margin, which would otherwise hide a deadline that is too late.
        world.cluster.delay_s = 0.1
        world.cluster.once(Op.ACQUIRE, SEVERED_AFTER)
        lease = await world.aio.acquire("job", lease_time=10)
        first, *_, again = world.cluster.of(Op.ACQUIRE)
        assert lease is not None
        assert first.op[1] == again.op[1]
        granted_at = first.at
        assert world.now + lease.remaining() <= granted_at + 10
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("A11")
def test_a_wait_longer_than_the_lease_still_gives_a_full_lease() -> None:
    async def scenario(world: World) -> None:
        await connect_first(world)
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=5.3)
        lease = await world.aio.acquire("job", lease_time=1, wait_time=20)
        assert blocker is not None
        assert lease is not None
        assert lease.remaining() > 0.75
        pings = [request for request in world.cluster.of(Op.PING) if request.conn.hello.node_id == "me"]
        assert len(pings) >= 5
        granted_at = world.cluster.table.rows(b"job", world.cluster.stamp())[0]
        assert lease.remaining() <= granted_at[4] / 1000
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("I8")
def test_the_grant_of_a_waiting_acquisition_counts_from_the_last_ping() -> None:
    async def scenario(world: World) -> None:
        await connect_first(world)
        other = world.another()
        await other.aio.acquire("job", lease_time=3)
        lease = await world.aio.acquire("job", lease_time=60, wait_time=20)
        assert lease is not None
        ping = [request for request in world.cluster.of(Op.PING) if request.conn.hello.node_id == "me"][-1]
        assert world.now + lease.remaining() == pytest.approx(local_end(ping.at - world.cluster.delay_s, 60), abs=0.002)
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("A5")
def test_lost_is_set_at_the_deadline() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=1)
        assert lease is not None
        end = world.now + lease.remaining()
        notified: list[float] = []
        lease.lost.on_set(lambda: notified.append(world.now))
        assert await lease.lost.wait_async()
        assert notified == [pytest.approx(end, abs=0.002)]
        assert world.now >= end
        assert (lease.confidence, lease.remaining(), lease.lost.is_set()) == ("lost", 0.0, True)
        with pytest.raises(LeaseLostError, match="'job'"):
            lease.check()
        assert await lease.release() is False

    simulate(scenario)


@pytest.mark.shows("B2")
def test_lease_status_reads_clock_on_every_access() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=60)
        assert lease is not None
        assert not lease.lost.is_set()
        # Simulate a suspended machine, on which no timer fires and no reply arrives.
        world.machine.jump(60)
        assert lease.confidence == "lost"
        assert lease.lost.is_set()

    simulate(scenario)


@pytest.mark.shows("B2")
def test_a_paused_process_learns_of_the_loss_when_it_continues() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=600)
        session_lease = await world.aio.acquire("other", lease_time=600, auto_extend=True)
        assert lease is not None
        assert session_lease is not None
        notified: list[str] = []
        lease.lost.on_set(lambda: notified.append("own"))
        session_lease.lost.on_set(lambda: notified.append("session"))
        world.machine.jump(700)
        took = await world.until(lambda: len(notified) == 2)
        assert took < 1.0

    simulate(scenario)


@pytest.mark.parametrize("auto_extend", [False, True])
@pytest.mark.shows("I8")
def test_a_holder_that_slept_through_part_of_its_lease_is_notified_in_time(auto_extend: bool) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=60, auto_extend=auto_extend)
        assert lease is not None
        end = world.now + 60
        notified: list[float] = []
        lease.lost.on_set(lambda: notified.append(world.now))
        world.stop_nodes()
        await world.advance(1)
        world.machine.jump(45)
        await world.advance(20)
        assert notified, "the lease expired without notifying its holder"
        assert notified[0] < end

    simulate(scenario, leaks=False)


@pytest.mark.shows("I4")
def test_an_extension_moves_the_deadline_and_keeps_the_token() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        token = lease.token
        await world.advance(6)
        sent_at = world.now
        outcome = await lease.extend(20)
        assert isinstance(outcome, Extended)
        assert outcome.remaining == lease.remaining() == pytest.approx(local_end(sent_at, 20) - world.now, abs=0.001)
        assert lease.token == token
        # A shorter extension does not shorten the lease.
        assert isinstance(await lease.extend(1), Extended)
        assert lease.remaining() == pytest.approx(local_end(sent_at, 20) - world.now, abs=0.001)
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_an_extension_with_a_lost_reply_does_not_move_the_deadline() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        before = world.now + lease.remaining()
        world.cluster.once(Op.EXTEND, LOST_REPLY)
        assert await lease.extend(60) == Unknown()
        assert world.now + lease.remaining() == pytest.approx(before)
        await lease.release()

    simulate(scenario, timeout=2.0)


@pytest.mark.shows("C1")
def test_a_late_extension_does_not_revive_a_lost_lease() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=1)
        assert lease is not None
        await world.advance(0.5)
        world.cluster.once(Op.EXTEND, Fate(late_s=1.0))
        assert await lease.extend(60) == NotHeld()
        assert lease.confidence == "lost"
        await world.advance(1.0)
        assert lease.confidence == "lost"

    simulate(scenario)


@pytest.mark.parametrize("answer", [[int(Status.NOT_HELD)], [int(Status.REVOKED), 5000]])
@pytest.mark.shows("A5")
def test_rejected_extension_loses_lease_immediately(answer: list[int]) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.once(Op.EXTEND, Fate(answer=answer))
        assert await lease.extend() == NotHeld()
        assert lease.lost.is_set()
        assert len(world.cluster.of(Op.EXTEND)) == 1
        await lease.release()

    simulate(scenario)


@pytest.mark.parametrize("answer", [[int(Status.BAD_REQUEST)], [int(Status.OK), "soon"]], ids=["refused", "malformed"])
@pytest.mark.shows("I8")
def test_unexpected_reply_does_not_extend_a_lease(answer: list[object]) -> None:
    async def scenario(world: World) -> None:
        leases = await world.aio.acquire_all(["a", "b"], lease_time=10)
        assert leases is not None
        world.cluster.once(Op.EXTEND, Fate(answer=answer))
        assert await leases.extend(60) == Unknown()
        assert sorted(round(lease.remaining(), -1) for lease in leases) == [10, 60]
        assert await leases.release() is True

    simulate(scenario)


@pytest.mark.shows("I8")
def test_grant_that_always_arrives_after_its_end_is_not_handed_over() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.ACQUIRE, Fate(late_s=1.5))
        with pytest.raises(Indeterminate):
            await world.aio.acquire("job", lease_time=1, timeout=60)
        assert len(world.cluster.of(Op.ACQUIRE)) == CONFIRMATIONS_MAX + 1

    simulate(scenario)


@pytest.mark.shows("I8")
def test_request_is_retried_if_its_reply_counts_from_a_frame_that_was_never_sent() -> None:
    async def scenario(world: World) -> None:
        await connect_first(world)
        world.cluster.once(Op.ACQUIRE, LOST_REQUEST)
        acquiring = asyncio.ensure_future(world.aio.acquire("job", lease_time=60))
        await world.until(lambda: world.cluster.of(Op.ACQUIRE))
        (request,) = world.cluster.of(Op.ACQUIRE)
        grant = world.cluster.apply(request.op)
        end = world.now + 60
        await world.advance(2)
        request.conn.send([request.rid, grant, request.conn.last_rid + 100])
        lease = await acquiring
        assert lease is not None
        assert len(world.cluster.of(Op.ACQUIRE)) == 2
        assert world.now + lease.remaining() < end
        await lease.release()

    simulate(scenario)


def test_refused_check_does_not_verify_a_lease() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.once(Op.CHECK, Fate(answer=[int(Status.BAD_REQUEST)]))
        with pytest.raises(Unavailable, match="verify"):
            await lease.verify()
        await lease.verify()
        assert await lease.release() is True

    simulate(scenario)


@pytest.mark.shows("A7")
def test_a_lease_that_is_not_extended_warns_once_near_its_end(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        with caplog.at_level(logging.WARNING, "tenure"):
            await world.advance(7.8)
            assert not caplog.records
            await world.advance(0.3)
            assert [record.getMessage().split()[0] for record in caplog.records] == ["lease.expiring"]
            await lease.extend()
            await world.advance(7.5)
            assert len(caplog.records) == 1
            await world.advance(0.6)
            assert len(caplog.records) == 2
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_the_log_of_sent_frames_is_bounded_and_never_too_late() -> None:
    log = SentLog()
    truth: dict[int, float] = {}
    now = 0.0
    for rid in range(1, 60_000):
        now += 0.0007 if rid % 3 else 0.002
        truth[rid] = now
        log.note(rid, now, exactly=rid % 997 == 0)
        assert len(log) <= SENT_LOG_MAX
    for rid in range(1, 60_000, 7):
        found = log.at(rid)
        assert found is not None
        assert found <= truth[rid]
    # The times of the newest frames are exact to the millisecond.
    assert all((log.at(rid) or 0) > truth[rid] - 0.003 for rid in range(58_500, 60_000))


@pytest.mark.parametrize("after_s", [0.0005, 0.004, 0.008, 0.012, 0.018])
@pytest.mark.shows("C1")
def test_an_extension_at_the_deadline_does_not_revive_the_lease(after_s: float) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=1)
        assert lease is not None
        await world.advance(0.5)
        late_s = lease.remaining() - 2 * world.cluster.delay_s + after_s
        world.cluster.once(Op.EXTEND, Fate(late_s=late_s))
        assert await lease.extend(60) == NotHeld()
        assert lease.lost.is_set()
        await world.advance(1.0)
        assert lease.lost.is_set()
        assert lease.remaining() == 0.0

    simulate(scenario)
