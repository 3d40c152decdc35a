"""Checks that the client follows the Raft leader, and drops nodes that hang, stop or send invalid data."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from tenure.cluster.client.link.leader_search import ANNOUNCEMENT_WAIT_S
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.errors import AuthenticationError, Indeterminate, Unavailable
from tests.cluster.client.fake_cluster import Fate
from tests.cluster.client.support import World, outcome_of, simulate

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("push", [True, False])
def test_the_client_follows_the_raft_leader(push: bool) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.lead("n3:1", push=push)
        started = world.now
        assert await lease.release() is True
        assert world.now - started < 0.3
        assert world.cluster.of(Op.RELEASE)[-1].address == "n3:1"
        # Only the connection to the leader remains.
        await world.advance(0.1)
        assert [conn.address for conn in world.cluster.conns] == ["n3:1"]

    simulate(scenario)


@pytest.mark.shows("A4")
def test_the_client_finds_the_next_leader_after_a_kill() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        world.cluster.kill("n1:1")
        world.env.call_later(0.8, world.cluster.lead, "n2:1")
        started = world.now
        other = await world.aio.acquire("other", lease_time=10)
        assert other is not None
        # The connected follower announces the new leader, so the client does not wait for a timer.
        assert 0.8 <= world.now - started < 0.95
        assert lease.confidence == "held"
        assert await lease.release() is True
        assert await other.release() is True
        assert world.cluster.most_dials <= 2

    simulate(scenario)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.shows("H10")
def test_client_quickly_finds_successor_of_unresponsive_leader(seed: int) -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.silent.add("n1:1")
        world.env.call_later(0.5, world.cluster.lead, "n2:1")
        started = world.now
        lease = await world.aio.acquire("job", lease_time=30)
        assert lease is not None
        assert world.now - started < 1.0
        await lease.release()

    simulate(scenario, seed=seed)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.shows("H10")
def test_short_lease_survives_unresponsive_leader(seed: int) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=3, auto_extend=True)
        assert lease is not None
        await world.advance(seed * 0.13)
        world.cluster.silent.add("n1:1")
        world.env.call_later(0.8, world.cluster.lead, "n2:1")
        await world.advance(6)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario, seed=seed)


@pytest.mark.parametrize("seed", range(24))
@pytest.mark.shows("V13")
def test_lease_of_four_seconds_survives_the_longest_election_after_a_freeze(seed: int) -> None:
    async def scenario(world: World) -> None:
        world.cluster.election_timeout_s = 1.0
        lease = await world.aio.acquire("job", lease_time=4, auto_extend=True)
        assert lease is not None
        await world.advance(seed / 24 * 4 / 3)
        world.cluster.silent.add("n1:1")
        # The followers first name the frozen leader, and then none.
        world.env.call_later(1.0 + seed % 4 * 0.3, world.cluster.lead, "")
        world.env.call_later(2.0, world.cluster.lead, "n2:1")
        await world.advance(6)
        assert lease.confidence == "held"
        await lease.release()

    simulate(scenario, seed=seed)


@pytest.mark.shows("H10")
def test_client_stays_connected_to_slow_leader() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=30)
        assert lease is not None
        (mine,) = world.cluster.conns
        world.cluster.silent.add("n1:1")
        await world.advance(2.5)
        world.cluster.silent.clear()
        assert await lease.release() is True
        assert world.cluster.conns == [mine]
        # The client tried the other nodes only occasionally.
        assert len(world.cluster.dialled) < 20

    simulate(scenario)


@pytest.mark.shows("U9")
@pytest.mark.parametrize(("silent_s", "searches"), [(0.7, False), (1.5, True)])
def test_client_looks_for_no_other_leader_before_one_can_have_been_elected(silent_s: float, searches: bool) -> None:
    async def scenario(world: World) -> None:
        world.cluster.election_timeout_s = 1.0
        await world.aio.state("job")
        world.cluster.dialled.clear()
        world.cluster.silent.add("n1:1")
        world.env.call_later(silent_s, world.cluster.silent.clear)
        asking = asyncio.ensure_future(world.aio.state("job"))
        await world.advance(silent_s)
        assert bool(world.cluster.dialled) == searches
        with contextlib.suppress(Unavailable):
            await asking

    simulate(scenario)


def test_client_drops_unresponsive_leader_without_successor() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        world.cluster.silent.add("n1:1")
        asking = asyncio.ensure_future(world.aio.acquire("job", lease_time=30, timeout=10))
        await world.until(lambda: any(conn.address != "n1:1" for conn in world.cluster.conns), within_s=5)
        await world.advance(4)
        world.cluster.lead("n2:1")
        lease = await asking
        assert lease is not None
        await lease.release()

    simulate(scenario)


def test_the_client_watches_its_connection_while_it_holds_a_lease() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=60)
        assert lease is not None
        world.cluster.silent.add("n1:1")
        world.cluster.lead("n2:1")
        await world.until(lambda: any(conn.address == "n2:1" for conn in world.cluster.conns), within_s=5)
        await lease.release()
        before = len(world.cluster.of(Op.PING))
        await world.advance(5)
        # Without a lease or a request, the client sends nothing.
        assert len(world.cluster.of(Op.PING)) <= before + 1

    simulate(scenario)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.shows("A4")
def test_new_call_cuts_backoff_short(seed: int) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=600)
        assert lease is not None
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        await world.advance(0.1)
        # The release continues in the background, where the client retries only every few seconds.
        assert isinstance(await outcome_of(lease.release()), Unavailable | Indeterminate)
        await world.advance(30)
        world.cluster.up.update(world.cluster.addresses)
        world.cluster.lead("n1:1")
        started = world.now
        other = await world.aio.acquire("other", timeout=1)
        assert other is not None
        assert world.now - started < 0.5
        await other.release()

    simulate(scenario, seed=seed, timeout=1)


def test_errors_name_unreachable_nodes_with_their_reasons() -> None:
    async def scenario(world: World) -> None:
        world.cluster.up.clear()
        with pytest.raises(Unavailable, match=r"n1:1: n1:1: connection refused") as caught:
            await world.aio.acquire("job", timeout=1)
        assert all(address in str(caught.value) for address in world.cluster.addresses)

    simulate(scenario)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    ("answer", "within_s"),
    [([int(Status.CLOSING)], 0.3), ([int(Status.NOT_LEADER), "", 0], ANNOUNCEMENT_WAIT_S + 0.3)],
    ids=["leader shuts down", "next leader unknown"],
)
def test_backoff_is_reset_for_each_leader_change(answer: list[Any], within_s: float, seed: int) -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        for successor in ("n2:1", "n2:1", "n2:1", "n3:1"):
            await world.advance(60)
            world.cluster.once(Op.ACQUIRE, Fate(answer=answer))
            world.cluster.once(Op.CANCEL, Fate(answer=answer))
            world.cluster.lead(successor, push=False)
            started = world.now
            lease = await world.aio.acquire("job", lease_time=10)
            assert lease is not None
            assert world.now - started < within_s
            await lease.release()

    simulate(scenario, seed=seed)


GARBAGE = {
    "length": b"\xff\xff\xff\xff",
    "no msgpack": b"\0\0\0\x01\xc1",
    "no answer": b"\0\0\0\x03\x92\x63\x90",
    "nobody asked": b"\0\0\0\x04\x92\x63\x91\0",
    "no reply": b"\0\0\0\x02\x91\0",
}


@pytest.mark.parametrize("raw", GARBAGE.values(), ids=GARBAGE.keys())
@pytest.mark.shows("G5")
def test_garbage_ends_only_the_connection(raw: bytes) -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=10)
        assert lease is not None
        conn = world.cluster.conns[0]
        conn.raw(raw)
        await world.until(lambda: not conn.open)
        assert await lease.release() is True

    simulate(scenario)


def test_client_that_has_never_had_a_leader_uses_another_cluster_at_once(caplog: pytest.LogCaptureFixture) -> None:
    """After a recovery, a new replica gives the old id from its settings until it has found the group."""

    async def scenario(world: World) -> None:
        world.cluster.lead("")
        acquiring = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, timeout=3))
        await world.until(lambda: bool(world.cluster.conns))
        await world.advance(0.1)
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        world.cluster.up.update(world.cluster.addresses)
        world.cluster.cluster_id = b"d" * 16
        world.cluster.lead("n2:1")
        assert await acquiring is not None

    simulate(scenario)
    assert "link.cluster_changed" not in caplog.text


@pytest.mark.shows("E4")
def test_another_cluster_under_the_same_addresses_ends_all_leases() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.acquire("job", lease_time=60)
        assert lease is not None
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        world.cluster.up.update(world.cluster.addresses)
        original, world.cluster.cluster_id = world.cluster.cluster_id, b"d" * 16
        world.cluster.lead("n2:1")
        with pytest.raises(Unavailable, match="another cluster"):
            await world.aio.state("job", timeout=2)
        assert not lease.lost.is_set()
        await world.advance(6)
        assert lease.lost.is_set()
        assert (await world.aio.state("job")).waiters == 0
        # The original group may return, for example because its nodes had been started without their volumes.
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        world.cluster.up.update(world.cluster.addresses)
        world.cluster.cluster_id = original
        world.cluster.lead("n2:1")
        await world.aio.state("job", timeout=20)

    simulate(scenario)


@pytest.mark.shows("E4")
def test_a_session_is_opened_by_the_new_cluster_if_the_old_one_is_gone() -> None:
    async def scenario(world: World) -> None:
        await world.aio.state("job")
        for address in world.cluster.addresses:
            world.cluster.kill(address)
        task = asyncio.ensure_future(world.aio.acquire("job", lease_time=2, auto_extend=True, timeout=20))
        await world.advance(0.1)
        world.cluster.up.update(world.cluster.addresses)
        world.cluster.cluster_id = b"d" * 16
        world.cluster.lead("n2:1")
        await world.until(task.done, within_s=15)
        lease = task.result()
        assert lease is not None
        await world.advance(7)
        assert lease.confidence == "held", "the lease is renewed"
        assert await lease.release() is True

    simulate(scenario)


@pytest.mark.shows("G6")
def test_a_refusal_by_all_nodes_keeps_its_error_type() -> None:
    async def scenario(world: World) -> None:
        for address in world.cluster.addresses:
            world.cluster.errors[address] = AuthenticationError("different secrets", "check it")
        found = await outcome_of(world.aio.acquire("job", timeout=1))
        assert isinstance(found, AuthenticationError)
        assert found.applied == "no"

    simulate(scenario)


def test_the_next_ping_reveals_a_lost_reply() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=60)
        assert blocker is not None
        waiting = asyncio.ensure_future(world.aio.acquire("job", lease_time=60, wait_time=30))
        await world.advance(2)
        (mine,) = [conn for conn in world.cluster.conns if conn.hello.node_id == "me"]
        # Silently drop replies for a while.
        deliver, mine._deliver = mine._deliver, lambda data: None  # type: ignore[method-assign]
        await blocker.release()
        await world.advance(1.0)
        mine._deliver = deliver  # type: ignore[method-assign]
        started = world.now
        lease = await waiting
        assert lease is not None
        assert world.now - started < 1.2
        assert (
            len({request.op[2][1] for request in world.cluster.of(Op.WAIT) if request.conn.hello.node_id == "me"}) == 1
        )
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


@pytest.mark.full
@pytest.mark.shows("G5")
def test_many_waiting_requests_do_not_overload_the_node() -> None:
    async def scenario(world: World) -> None:
        other = world.another()
        blocker = await other.aio.acquire("job", lease_time=600)
        assert blocker is not None
        await world.aio.state("job")
        unread = 0
        most = 0
        conn = next(conn for conn in world.cluster.conns if conn.hello.node_id == "me")
        write, received = conn.client.write, conn.received

        def counted(data: bytes) -> None:
            nonlocal unread, most
            unread += len(data)
            most = max(most, unread)
            write(data)

        def read(data: bytes) -> None:
            nonlocal unread
            unread -= len(data)
            received(data)

        conn.client.write, conn.received = counted, read  # type: ignore[method-assign]
        waits = [
            asyncio.ensure_future(world.aio.acquire("job", wait_time=2, metadata={"x": "y" * 4000}))
            for _ in range(1500)
        ]
        assert set(await asyncio.gather(*waits)) == {None}
        assert 4 << 20 < most < 5 << 20
        await blocker.release()
        await other.aio.close(limit=0)

    simulate(scenario)
