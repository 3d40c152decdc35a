"""Tests ``acquire_elected`` in virtual time: turn order, lost replies, and cleanup after cancellation."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.errors import Indeterminate, Unavailable, UsageError
from tenure.strategic import CandidateInfo, Candidates, ElectionResult, FifoStrategy, RankedStrategy
from tests.cluster.client.fake_cluster import LOST_REPLY, Fate
from tests.cluster.client.support import World, simulate

pytestmark = pytest.mark.quick

FIFO = FifoStrategy()


async def register_candidates(world: World, *node_ids: str, ttl: float = 600.0) -> None:
    for node_id in node_ids:
        await world.aio.register_candidate("job", CandidateInfo(node_id), ttl)
        await world.advance(0.01)


@pytest.mark.shows("I5")
def test_claim_is_retried_with_same_id_after_lost_reply() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        world.cluster.once(Op.ELECT, LOST_REPLY)
        asked = asyncio.ensure_future(world.aio.acquire_elected("job", FIFO))
        await world.advance(0.1)
        world.cluster.lead("n2:1")
        lease = await asked
        assert lease is not None
        assert len({request.op[1] for request in world.cluster.of(Op.ELECT)}) == 1
        assert world.cluster.table.lease_count == 1
        await lease.release()

    simulate(scenario)


@pytest.mark.shows("F4")
def test_a_candidate_that_is_not_elected_waits_for_its_turn() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "dead", "other", "me")
        began = world.now
        assert await world.aio.acquire_elected("job", FIFO, wait_time=1.5, claim_timeout=1) is None
        assert 1.5 <= world.now - began < 1.7
        lease = await world.aio.acquire_elected("job", FIFO, wait_time=1.5, claim_timeout=1)
        assert lease is not None, "the election must continue across calls"
        assert 2.0 <= world.now - began < 2.1
        await lease.release()
        await register_candidates(world, "other")
        assert await world.aio.acquire_elected("job", FIFO, claim_timeout=1) is None, "a new election has started"

    simulate(scenario)


@pytest.mark.shows("F4")
def test_client_polls_again_if_candidates_changed() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        world.cluster.once(Op.ELECT, Fate(answer=[int(Status.VERSION_DIFFERS), 1]))
        lease = await world.aio.acquire_elected("job", FIFO)
        assert lease is not None, "a version conflict must not use up the only attempt"
        await lease.release()
        world.cluster.always(Op.ELECT, Fate(answer=[int(Status.VERSION_DIFFERS), 1]))
        before = len(world.cluster.seen)
        assert await world.aio.acquire_elected("job", FIFO, wait_time=1) is None
        assert len(world.cluster.seen) - before < 150, "constant changes must not cause a busy loop"

    simulate(scenario)


def test_a_candidate_waits_for_the_holder() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        first = await world.aio.acquire("job", lease_time=60)
        assert first is not None
        assert await world.aio.acquire_elected("job", FIFO, wait_time=0.5) is None
        assert not world.cluster.of(Op.ELECT), "a held lease must not be claimed"
        asked = asyncio.ensure_future(world.aio.acquire_elected("job", FIFO, wait_time=5))
        await world.advance(1.3)
        released = world.now
        await first.release()
        second = await asked
        assert second is not None
        assert world.now - released < 0.05, "an event must wake the candidate before the next poll"
        await second.release()

    simulate(scenario)


def test_events_of_other_names_do_not_wake_a_waiting_candidate() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        other = world.another()
        held = await other.aio.acquire("job", lease_time=60)
        assert held is not None
        asked = asyncio.ensure_future(world.aio.acquire_elected("job", FIFO, wait_time=60))
        for number in range(100):
            lease = await other.aio.acquire(f"job{number}", lease_time=1)
            assert lease is not None
            await world.advance(0.1)
        assert len(world.cluster.of(Op.CANDIDATES)) <= 12, "about one poll per second"
        asked.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asked
        await world.until(lambda: not world.cluster.watching, within_s=0.1)
        await other.aio.close(limit=0)

    simulate(scenario)


def test_waiting_candidate_gets_events_after_leader_change() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        other = world.another()
        held = await other.aio.acquire("job", lease_time=60)
        assert held is not None
        asked = asyncio.ensure_future(world.aio.acquire_elected("job", FIFO, wait_time=60))
        await world.advance(0.3)
        world.cluster.lead("n2:1")
        await world.advance(0.3)
        await held.release()
        began = world.now
        lease = await asked
        assert lease is not None
        assert world.now - began < 0.5
        await lease.release()
        await other.aio.close(limit=0)

    simulate(scenario)


def test_waiting_for_grants_after_a_restore_is_not_reported_as_contention() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        world.cluster.apply([int(Op.RESTORE), 5_000])
        for wait_time in (0, 1):
            with pytest.raises(Unavailable, match="was restored and earlier holders may still be running"):
                await world.aio.acquire_elected("job", FIFO, wait_time=wait_time)
        lease = await world.aio.acquire_elected("job", FIFO, wait_time=10)
        assert lease is not None
        await lease.release()

    simulate(scenario)


def test_an_unregistered_candidate_is_not_elected() -> None:
    async def scenario(world: World) -> None:
        assert await world.aio.acquire_elected("job", FIFO) is None
        await register_candidates(world, "other")
        assert await world.aio.acquire_elected("job", FIFO, wait_time=0.3) is None
        assert not world.cluster.of(Op.ELECT)

    simulate(scenario)


@pytest.mark.shows("C3")
def test_an_outage_is_not_reported_as_contention() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        world.cluster.lead("")
        with pytest.raises(Unavailable):
            await world.aio.acquire_elected("job", FIFO, wait_time=60, timeout=1)

    simulate(scenario)


@pytest.mark.parametrize("elected", [False, True])
def test_a_candidate_waits_through_an_outage(elected: bool) -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        other = await world.aio.acquire("job", lease_time=60)
        assert other is not None
        terms: dict[str, Any] = {"wait_time": 60, "timeout": 1}
        asked = asyncio.ensure_future(
            world.aio.acquire_elected("job", FIFO, **terms) if elected else world.aio.acquire("job", **terms)
        )
        await world.advance(2)
        world.cluster.lead("")
        await world.advance(5)
        world.cluster.lead("n2:1")
        await other.release()
        lease = await asked
        assert lease is not None
        await lease.release()

    simulate(scenario)


def test_polls_and_claims_share_one_timeout() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        for wait_time in (0.0, 2.0):
            world.cluster.once(Op.CANDIDATES, Fate(late_s=0.9))
            world.cluster.once(Op.ELECT, Fate(late_s=60.0))
            began = world.now
            with pytest.raises((Unavailable, Indeterminate)):
                await world.aio.acquire_elected("job", FIFO, wait_time=wait_time, timeout=1)
            assert world.now - began < wait_time + 1.1
            await world.until(lambda: world.cluster.table.lease_count == 0, within_s=70)

    simulate(scenario)


@pytest.mark.parametrize("when", ["looking", "claiming", "resting"])
@pytest.mark.shows("C4", "C10")
def test_a_cancelled_election_leaves_nothing_behind(when: str) -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "first", "me")
        late = {"looking": Op.CANDIDATES, "claiming": Op.ELECT}.get(when)
        if late is not None:
            world.cluster.once(late, Fate(late_s=0.5))
        strategy = FIFO if when == "resting" else RankedStrategy()
        node_id = "me" if when == "resting" else "first"
        task = asyncio.ensure_future(
            world.aio.acquire_elected("job", strategy, wait_time=9, claim_timeout=5, node_id=node_id)
        )
        await world.advance(0.25)
        assert world.cluster.table.lease_count == (when == "claiming")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await world.until(lambda: world.cluster.table.lease_count == 0 and not world.counts(), within_s=1)

    simulate(scenario)


def test_close_interrupts_sleeping_candidate() -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "first", "me")
        task = asyncio.ensure_future(world.aio.acquire_elected("job", FIFO, wait_time=60, claim_timeout=50))
        await world.advance(1)
        await world.aio.close(limit=0)
        with pytest.raises(Unavailable, match="closed"):
            await task

    simulate(scenario, leaks=False)


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.shows("D3")
def test_a_closed_candidacy_ends_the_wait(held: bool) -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "first")
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"))
        other = await world.aio.acquire("job", lease_time=600) if held else None
        task = asyncio.ensure_future(
            world.aio.acquire_elected("job", FIFO, wait_time=3600, claim_timeout=600, node_id="me")
        )
        await world.advance(2)
        assert not task.done()
        candidacy.close()
        await world.advance(2)
        assert task.done()
        assert await task is None
        if other is not None:
            await other.release()

    simulate(scenario)


@pytest.mark.shows("F5")
def test_an_error_of_the_strategy_reaches_the_caller() -> None:
    class Broken:
        def elect(self, candidates: Candidates, /) -> ElectionResult:
            raise ZeroDivisionError

    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        with pytest.raises(ZeroDivisionError):
            await world.aio.acquire_elected("job", Broken(), wait_time=5)
        assert world.cluster.table.lease_count == 0

    simulate(scenario)


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        ({"claim_timeout": -1}, "claim_timeout=-1 s"),
        ({"lease_time": 0}, "lease_time=0 s"),
        ({"node_id": ""}, "node_id"),
    ],
)
def test_bad_arguments_of_an_election_are_refused(terms: dict[str, Any], message: str) -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(UsageError, match=message):
            await world.aio.acquire_elected("job", FIFO, **terms)

    simulate(scenario)
