"""Checks that the holder of a revoked, automatically renewed lease stops in time despite lost or late messages."""

from __future__ import annotations

import asyncio
import sys

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.errors import Indeterminate
from tests.cluster.client.fake_cluster import LOST_REPLY, Fate, Request
from tests.cluster.client.support import World, auto_extended, simulate


def revoked_by(world: World, name: str, *, force: bool = False) -> None:
    assert world.cluster.apply([int(Op.REVOKE), name.encode(), None, force])[1] == 1


@pytest.mark.parametrize("force", [False, True])
def test_a_revoked_lease_is_lost_and_the_others_live_on(force: bool) -> None:
    async def scenario(world: World) -> None:
        leases = [await auto_extended(world, f"job/{n}", 3) for n in range(3)]
        revoked_by(world, "job/1", force=force)
        # No push message arrives, so only the revoked count in the next renewal reveals the revocation.
        await world.until(leases[1].lost.is_set, within_s=2)
        assert [lease.lost.is_set() for lease in leases] == [False, True, False]
        assert len(world.cluster.of(Op.CHECK)) == 3
        await world.advance(10)
        assert [lease.confidence for lease in leases] == ["held", "lost", "held"]
        assert len(world.cluster.of(Op.CHECK)) == 3
        # The release frees the lock early, but returns False because the lease was already lost.
        assert await leases[1].release() is False
        assert await leases[0].release() is True
        assert await leases[2].release() is True

    simulate(scenario)


def test_a_revocation_is_pushed() -> None:
    async def scenario(world: World) -> None:
        lease = await auto_extended(world, "job", 60)
        world.cluster.conns[0].send([0, [2, b"job", 0, lease.token + 1]])
        await world.advance(0.1)
        assert not lease.lost.is_set()
        world.cluster.conns[0].send([0, [2, b"job", 0, lease.token]])
        await world.advance(0.1)
        assert lease.lost.is_set()
        await lease.release()

    simulate(scenario)


@pytest.mark.parametrize(
    "fate", [Fate(late_s=1.0), LOST_REPLY, Fate(answer=[int(Status.BAD_REQUEST)])], ids=["late", "lost", "refused"]
)
@pytest.mark.parametrize("others_late_s", [0.0, 1.2])
@pytest.mark.shows("I8")
def test_a_renewal_does_not_extend_a_revoked_lease(fate: Fate, others_late_s: float) -> None:
    """The check of the revoked lease meets ``fate``, while the check of the session's other lease succeeds."""

    async def scenario(world: World) -> None:
        lease, other = await auto_extended(world, "job", 3), await auto_extended(world, "other", 3)
        revoked_by(world, "job")
        end = world.now + world.cluster.table.rows(b"job", world.cluster.stamp())[0][4] / 1000
        others = iter([Fate(late_s=others_late_s)])

        def checks(request: Request) -> Fate | None:
            if request.code != Op.CHECK:
                return None
            return fate if request.op[2] == b"job" else next(others, None)

        world.cluster.rules.append(checks)
        while not lease.lost.is_set():
            assert world.now + lease.remaining() <= end
            await world.advance(0.05)
        await world.advance(0.2)
        assert not other.lost.is_set()
        await lease.release()
        await other.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_a_lease_revoked_during_its_confirmation_is_lost() -> None:
    async def scenario(world: World) -> None:
        other = await auto_extended(world, "other", 3)
        world.cluster.once(Op.ACQUIRE_ALL, Fate(late_s=0.7))

        def slow_check(request: Request) -> Fate | None:
            return Fate(late_s=1.2) if request.code == Op.CHECK and request.op[2] == b"b" else None

        world.cluster.rules.append(slow_check)
        asked = asyncio.ensure_future(world.aio.acquire_all(["a", "b"], lease_time=3, auto_extend=True))
        await world.until(lambda: len(world.cluster.of(Op.CHECK)) == 2, within_s=2)
        await world.advance(0.1)
        revoked_by(world, "a")
        end = world.now + world.cluster.table.rows(b"a", world.cluster.stamp())[0][4] / 1000
        leases = await asked
        assert leases is not None
        while world.now < end:
            await world.advance(0.05)
        assert leases[0].lost.is_set()
        assert other.confidence == "held"
        assert leases[1].confidence == "held"
        await leases.release()
        await other.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_a_lease_revoked_before_its_grant_arrives_is_lost() -> None:
    async def scenario(world: World) -> None:
        other = await auto_extended(world, "other", 3)
        await world.advance(0.8)
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.5))
        asked = asyncio.ensure_future(auto_extended(world, "job", 3))
        await world.until(lambda: world.cluster.table.rows(b"job", world.cluster.stamp()), within_s=1)
        revoked_by(world, "job")
        end = world.now + world.cluster.table.rows(b"job", world.cluster.stamp())[0][4] / 1000
        lease = await asked
        # The renewal reply with the new revoked count arrived before the grant.
        assert len(world.cluster.of(Op.SESSION_RENEW)) == 1
        while world.now < end:
            await world.advance(0.05)
        assert lease.lost.is_set()
        assert other.confidence == "held"
        await lease.release()
        await other.release()

    simulate(scenario)


@pytest.mark.shows("I8")
def test_a_lease_that_may_be_revoked_is_not_handed_over_unchecked() -> None:
    async def scenario(world: World) -> None:
        other = await auto_extended(world, "other", 3)
        await world.advance(0.8)
        world.cluster.once(Op.ACQUIRE, Fate(late_s=0.5))
        asked = asyncio.ensure_future(world.aio.acquire("job", lease_time=3, auto_extend=True, timeout=2.0))
        await world.until(lambda: world.cluster.table.rows(b"job", world.cluster.stamp()), within_s=1)
        revoked_by(world, "job")
        world.cluster.always(Op.CHECK, LOST_REPLY)
        with pytest.raises(Indeterminate):
            await asked
        await other.release()

    simulate(scenario)


def test_a_revocation_reaches_a_lease_that_another_thread_adds_meanwhile() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job")
        assert lease is not None
        held, state = raft_of(world.coordinator).held, lease._state
        held.remove(state)

        def after_lookup(frame: object, event: str, function: object) -> None:
            if event == "c_return" and function == held.leases.get:
                sys.setprofile(None)
                held.add(state, None)

        sys.setprofile(after_lookup)
        held.revoked(b"job", lease.token)
        sys.setprofile(None)
        assert lease.lost.reason == "revoked"
        await lease.release()

    simulate(scenario)
