"""Tests automatic renewal: one session per lease time, one request per renewal, and prompt loss notification."""

from __future__ import annotations

import asyncio

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.protocol.codes import Op, Status
from tenure.core.api.lease import AsyncLease
from tenure.core.limits import CLOCK_DRIFT
from tenure.runtime.errors import Unavailable
from tests.cluster.client.fake_cluster import LOST_REPLY, SEVERED_AFTER, Fate
from tests.cluster.client.support import World, auto_extended, simulate


@pytest.mark.shows("A9")
def test_one_renewal_serves_all_leases_of_a_session() -> None:
    async def scenario(world: World) -> None:
        leases = [await auto_extended(world, f"job/{n}") for n in range(200)]
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 1
        await world.advance(30)
        renewals = len(world.cluster.of(Op.SESSION_RENEW))
        assert 25 <= renewals <= 31
        assert Op.EXTEND not in world.cluster.codes()
        assert all(lease.confidence == "held" for lease in leases)
        assert all(await asyncio.gather(*(lease.release() for lease in leases)))

    simulate(scenario)


def test_renewal_begins_at_a_third_of_the_lease() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 9)
        granted_at = world.now
        await world.until(lambda: world.cluster.of(Op.SESSION_RENEW))
        assert 3.0 <= world.now - granted_at <= 3.35
        await lease.release()

    simulate(scenario)


def test_one_session_per_lease_time() -> None:
    async def scenario(world: World) -> None:
        leases = [await auto_extended(world, f"job/{n}", 2.0 + n % 2) for n in range(6)]
        assert [request.op[1] for request in world.cluster.of(Op.SESSION_OPEN)] == [2000, 3000]
        for lease in leases:
            await lease.release()

    simulate(scenario)


@pytest.mark.shows("C4")
def test_the_last_release_leaves_no_timer_and_no_renewal() -> None:
    async def scenario(world: World) -> None:
        leases = [await auto_extended(world, f"job/{n}") for n in range(3)]
        await world.advance(5)
        for lease in leases:
            assert await lease.release() is True
        assert not world.counts()
        before = len(world.cluster.seen)
        await world.advance(60)
        assert len(world.cluster.seen) <= before + 1
        # The old session has expired by now, so a new lease opens a new one.
        lease = await auto_extended(world, "job/1")
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 2
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("A11")
def test_an_idle_session_is_used_again_and_its_leases_are_safe() -> None:
    async def scenario(world: World) -> None:
        first = await auto_extended(world, "job/1")
        await first.release()
        await world.advance(2.5)
        lease = await auto_extended(world, "job/2")
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 1
        assert lease.remaining() > 2.9
        # The lease is renewed in time, although its session was nearly expired.
        await world.advance(10)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("A11")
def test_session_with_grant_in_flight_is_not_replaced() -> None:
    async def scenario(world: World) -> None:
        await (await auto_extended(world, "job/1")).release()
        await world.advance(2.9)
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.2))
        slow = asyncio.ensure_future(auto_extended(world, "job/2"))
        # By this client's clock, the session has now expired.
        await world.advance(0.1)
        leases = [await auto_extended(world, "job/3"), await slow]
        await world.advance(10)
        assert [lease.confidence for lease in leases] == ["held", "held"]
        for lease in leases:
            assert await lease.release() is True

    simulate(scenario)


def test_expired_idle_sessions_are_forgotten() -> None:
    async def scenario(world: World) -> None:
        sessions = raft_of(world.coordinator).sessions
        kept = await auto_extended(world, "kept", 2)
        for n in range(20):
            await (await auto_extended(world, "job", 2.1 + n / 10)).release()
        assert len(sessions.all()) == 21
        await world.advance(5)
        await (await auto_extended(world, "job", 5)).release()
        assert [session.lease_ms for session in sessions.all()] == [2000, 5000]
        assert await kept.release() is True

    simulate(scenario)


def test_an_expired_idle_session_is_replaced_silently() -> None:
    async def scenario(world: World) -> None:
        first = await auto_extended(world, "job/1")
        await first.release()
        world.cluster.once(Op.ACQUIRE, Fate(answer=[int(Status.SESSION_ENDED)]))
        lease = await auto_extended(world, "job/2")
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 2
        ids = [request.op[1] for request in world.cluster.of(Op.ACQUIRE)]
        assert ids[1] == ids[2]
        await lease.release()

    simulate(scenario)


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.shows("A11", "I8")
def test_lease_from_earlier_session_is_abandoned(many: bool) -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("anything")
        # Delay the replies until the lease appears expired. The retry then uses a new session, while the cluster still
        # has the lease in the old one.
        code = Op.ACQUIRE_ALL if many else Op.ACQUIRE
        world.cluster.once(code, Fate(late_s=13))
        for _ in range(1 + many):
            world.cluster.once(Op.CHECK, Fate(late_s=46.7))
        leases: list[AsyncLease] = []
        if many:
            leases += (
                await world.aio.acquire_all(["job/1", "job/2"], lease_time=60, auto_extend=True, timeout=200) or ()
            )
        else:
            leases.append(await auto_extended(world, "job/1", 60, timeout=200))
        assert len(leases) == 1 + many
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 2
        for moment in range(30):
            for lease in leases:
                (row,) = world.cluster.table.rows(lease.name.encode(), world.cluster.stamp())
                assert row[2] == lease.token, moment
                assert lease.remaining() <= row[4] / 1000, moment
                assert lease.confidence == "held"
            await world.advance(10)
        for lease in leases:
            assert await lease.release() is True

    simulate(scenario)


@pytest.mark.shows("A4")
def test_renewals_survive_an_election() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 3)
        for leader in ("n2:1", "n3:1", "n1:1"):
            await world.advance(2)
            world.cluster.up.update(world.cluster.addresses)
            world.cluster.kill(world.cluster.leader)
            await world.advance(1.2)
            world.cluster.lead(leader)
        await world.advance(3)
        assert lease.confidence == "held"
        assert not lease.lost.is_set()
        assert await lease.release() is True

    simulate(scenario)


@pytest.mark.shows("A2")
def test_a_long_outage_ends_the_lease_at_its_local_deadline() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 3)
        await world.advance(1.5)
        renewed = world.cluster.of(Op.SESSION_RENEW)[-1]
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        seen: set[str] = set()
        notified: list[float] = []
        lease.lost.on_set(lambda: notified.append(world.now))
        while not lease.lost.is_set():
            seen.add(lease.confidence)
            await world.advance(0.01)
        assert seen >= {"held", "uncertain"}
        assert notified == [pytest.approx(renewed.at - 0.001 + 3 * (1 - CLOCK_DRIFT) - 0.01, abs=0.003)]
        assert await lease.release() is False

    simulate(scenario)


@pytest.mark.shows("A2")
def test_lost_lease_is_freed_although_session_continues() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("standby", lease_time=3600)
        assert blocker is not None
        leases = [await auto_extended(world, name, 10) for name in ("job", "released")]
        waiting = asyncio.ensure_future(auto_extended(world, "standby", 10, wait_time=3000))
        await world.advance(1)
        world.stop_nodes()
        await world.advance(12)
        # Cluster time stops while there is no Raft leader, so the session survives and the waiting acquisition renews
        # it.
        world.restart_nodes(frozen_s=12)
        assert [lease.lost.reason for lease in leases] == ["unreachable", "unreachable"]
        await world.advance(5)
        # The holder has been notified, but the lease is kept because its work may still be stopping.
        assert (await world.aio.state("job")).status == "held"
        await leases[1].release()
        await world.advance(0.1)
        assert (await world.aio.state("released")).status == "free"
        await world.advance(15)
        assert (await world.aio.state("job")).status == "free"
        assert [request.op[2] for request in world.cluster.of(Op.ABANDON)] == [b"job"]
        await blocker.release()
        assert await (await waiting).release() is True
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("A11")
@pytest.mark.parametrize(
    "fate",
    [SEVERED_AFTER, Fate(answer=[int(Status.BAD_REQUEST)]), Fate(answer=[int(Status.OK), "soon"])],
    ids=["lost", "refused", "malformed"],
)
def test_failed_renewal_is_retried_soon(fate: Fate) -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 3)
        world.cluster.once(Op.SESSION_RENEW, fate)
        await world.until(lambda: len(world.cluster.of(Op.SESSION_RENEW)) >= 2)
        first, second = world.cluster.of(Op.SESSION_RENEW)[:2]
        assert second.at - first.at < 0.3
        await world.advance(0.01)
        # The deadline counts from the renewal that got a reply.
        cluster_end = world.cluster.table.rows(b"job", world.cluster.stamp())[0][4] / 1000
        assert lease.remaining() < cluster_end
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("A5")
def test_holders_are_notified_immediately_when_session_ends() -> None:
    async def scenario(world: World) -> None:
        leases = [await auto_extended(world, f"job/{n}") for n in range(3)]
        world.cluster.once(Op.SESSION_RENEW, Fate(answer=[int(Status.SESSION_ENDED)]))
        await world.until(lambda: world.cluster.of(Op.SESSION_RENEW))
        await world.advance(0.005)
        assert all(lease.lost.is_set() for lease in leases)
        assert len(world.cluster.of(Op.SESSION_RENEW)) == 1
        with pytest.raises(Exception, match="session"):
            leases[0].check()
        assert await leases[0].release() is False

    simulate(scenario)


@pytest.mark.shows("A9")
def test_overload_delays_acquisitions_but_not_renewals() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 3)
        world.cluster.always(Op.ACQUIRE, Fate(answer=[int(Status.OVERLOADED), "REQUESTS_QUEUED_MAX"]))
        crowd = [asyncio.ensure_future(world.aio.acquire(f"x/{n}", timeout=10)) for n in range(50)]
        await world.advance(9)
        assert lease.confidence == "held"
        await asyncio.gather(*crowd, return_exceptions=True)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario)


def test_lease_set_uses_one_session() -> None:
    async def scenario(world: World) -> None:
        leases = await world.aio.acquire_all(["a", "b"], lease_time=3, auto_extend=True)
        assert leases is not None
        await world.advance(10)
        leases.check()
        assert [lease.confidence for lease in leases] == ["held", "held"]
        assert leases[0].token < leases[1].token
        assert await leases.release() is True
        assert not world.counts()

    simulate(scenario)


def test_an_error_says_why_no_session_was_opened() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.SESSION_OPEN, Fate(answer=[int(Status.OVERLOADED), "SESSIONS_SERVED_MAX"]))
        with pytest.raises(Exception, match="SESSIONS_SERVED_MAX"):
            await world.aio.acquire("job", auto_extend=True, timeout=3)

    simulate(scenario)


def test_an_error_says_what_to_do_about_too_many_sessions() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.SESSION_OPEN, Fate(answer=[int(Status.OVERLOADED), "SESSIONS_PER_CONNECTION_MAX"]))
        with pytest.raises(Unavailable) as caught:
            await world.aio.acquire("job", auto_extend=True, timeout=3)
        assert "SESSIONS_PER_CONNECTION_MAX is reached" in caught.value.detail
        assert "fewer distinct lease times" in caught.value.hint
        assert "majority" not in str(caught.value), "all nodes are running, so this is not an outage"

    simulate(scenario)


def test_every_caller_learns_that_the_session_cannot_be_opened() -> None:
    async def scenario(world: World) -> None:
        world.cluster.always(Op.SESSION_OPEN, Fate(answer=[int(Status.LIMIT), 2]))
        with pytest.raises(Exception, match="SESSIONS_MAX"):
            await auto_extended(world, "job")
        world.cluster.rules.clear()
        world.cluster.always(Op.SESSION_OPEN, LOST_REPLY)
        started = world.now
        tasks = [
            asyncio.ensure_future(world.aio.acquire(f"job/{n}", auto_extend=True, timeout=1 + n)) for n in range(2)
        ]
        for n, task in enumerate(tasks):
            with pytest.raises(Exception, match=r"was not applied|no Raft leader"):
                await task
            assert world.now - started == pytest.approx(1 + n, abs=0.1)

    simulate(scenario)


def test_a_session_lives_while_an_acquisition_waits_for_it() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        waiting = asyncio.ensure_future(world.aio.acquire("job", lease_time=1, wait_time=30, auto_extend=True))
        await world.advance(10)
        # If the session expired, the acquisition would lose its place in the queue.
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 1
        assert len(world.cluster.of(Op.WAIT)) == 1
        await blocker.release()
        lease = await waiting
        assert lease is not None
        await world.advance(5)
        assert lease.confidence == "held"
        assert len(world.cluster.of(Op.SESSION_OPEN)) == 1
        await lease.release()
        assert await other.aio.acquire("job", lease_time=60) is not None
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=1, wait_time=30, auto_extend=True))
        await world.advance(3)
        # After the cancellation, the session is idle.
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.shows("A9")
def test_renewals_are_sent_before_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.client.link.dispatcher.IN_FLIGHT_MAX", 5)

    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 3)
        world.cluster.always(Op.ACQUIRE, LOST_REPLY)
        crowd = [asyncio.ensure_future(world.aio.acquire(f"x/{n}", lease_time=1, timeout=8)) for n in range(50)]
        await world.advance(7)
        assert len(world.cluster.of(Op.ACQUIRE)) == 1 + 5
        assert lease.confidence == "held"
        world.cluster.rules.clear()
        world.cluster.conns[0].sever()
        await asyncio.gather(*crowd, return_exceptions=True)
        await lease.release()

    simulate(scenario)


def test_a_late_grant_is_renewed_in_time() -> None:
    async def scenario(world: World) -> None:
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.75))
        lease = await auto_extended(world, "job", 1)
        assert lease.remaining() < 0.3
        await world.advance(3)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario)
