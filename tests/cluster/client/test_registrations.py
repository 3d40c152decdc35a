"""Tests renewing and removing candidate registrations, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import CANDIDATE_INFO_MAX_BYTES
from tenure.core.limits import TOKEN_MAX
from tenure.core.values import Outcome
from tenure.runtime.errors import Unavailable, UsageError
from tenure.strategic import CandidateInfo
from tests.cluster.client.fake_cluster import LOST_REPLY, SEVERED_AFTER, SEVERED_BEFORE, Fate
from tests.cluster.client.support import World, simulate
from tests.cluster.client.test_elected_acquire import FIFO, register_candidates

pytestmark = pytest.mark.quick


@pytest.mark.shows("F5")
def test_a_candidacy_is_renewed_and_keeps_its_counters() -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me", rank=3), ttl=3)
        before = await world.aio.candidates("job")
        lease = await world.aio.acquire_elected("job", FIFO)
        assert lease is not None
        await lease.release(Outcome.COMPLETED)
        await world.advance(30)
        assert len(world.cluster.of(Op.CANDIDATE_REGISTER)) == 1
        assert 28 <= len(world.cluster.of(Op.CANDIDATE_REFRESH_ALL)) <= 31, "one refresh per third of the TTL"
        (info,) = await world.aio.candidates("job")
        assert (info.rank, info.success_count, info.registered_at) == (3, 1, before.infos[0].registered_at)
        candidacy.close()
        candidacy.close()
        await world.advance(0.1)
        assert len(await world.aio.candidates("job")) == 0

    simulate(scenario)


def test_an_expired_candidate_registers_again() -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=3)
        world.cluster.lead("")
        await world.advance(10)
        world.cluster.lead("n2:1")
        await world.advance(4)
        assert [info.node_id for info in await world.aio.candidates("job")] == ["me"]
        assert len(world.cluster.of(Op.CANDIDATE_REGISTER)) == 2
        candidacy.close()

    simulate(scenario)


@pytest.mark.shows("F5")
def test_candidate_keeps_position_after_short_outage() -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=30)
        await world.advance(9)
        world.stop_nodes()
        # Cluster time keeps advancing while this client cannot reach the nodes.
        await world.advance(12)
        world.restart_nodes()
        await register_candidates(world, "other")
        await world.advance(30)
        assert [info.node_id for info in await world.aio.candidates("job")] == ["me", "other"]
        candidacy.close()

    simulate(scenario)


@pytest.mark.shows("F5")
def test_candidate_keeps_position_after_short_suspend() -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=30)
        watched = await world.aio.acquire("another", lease_time=600)
        assert watched is not None
        await world.advance(1)
        world.machine.jump(25)
        await register_candidates(world, "other")
        await world.advance(30)
        assert [info.node_id for info in await world.aio.candidates("job")] == ["me", "other"]
        candidacy.close()
        await watched.release()

    simulate(scenario)


@pytest.mark.shows("H3")
def test_registrations_are_renewed_in_batches_and_restored_if_missing() -> None:
    async def scenario(world: World) -> None:
        info = CandidateInfo("me")
        candidacies = [await world.aio.keep_candidate(f"order/{number}", info, ttl=30) for number in range(100)]
        await world.advance(30)
        assert len(world.cluster.of(Op.CANDIDATE_REFRESH_ALL)) <= 2 * 3
        await world.aio.unregister_candidate("order/7", "me")
        await world.advance(11)
        assert [name for name in range(100) if not await world.aio.candidates(f"order/{name}")] == []
        assert len(world.cluster.of(Op.CANDIDATE_REGISTER)) == 101
        for candidacy in candidacies:
            candidacy.close()
        await world.advance(0.1)
        assert not await world.aio.candidates("order/7")

    simulate(scenario)


def test_candidacies_of_one_node_id_share_a_registration() -> None:
    async def scenario(world: World) -> None:
        one = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=3)
        two = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=3)
        one.close()
        await world.advance(10)
        assert len(await world.aio.candidates("job")) == 1
        assert len(world.cluster.of(Op.CANDIDATE_REFRESH_ALL)) <= 11
        del two
        await world.advance(0.1)
        assert len(await world.aio.candidates("job")) == 0, "a garbage-collected candidacy must be closed"

    simulate(scenario)


@pytest.mark.shows("F5")
def test_failed_keep_candidate_does_not_keep_registration_alive() -> None:
    async def scenario(world: World) -> None:
        world.stop_nodes()
        with pytest.raises(Unavailable) as kept:
            await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=3, timeout=1)
        world.restart_nodes()
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=3)
        candidacy.close()
        await world.advance(10)
        assert len(await world.aio.candidates("job")) == 0, f"kept by {kept.value!r}"

    simulate(scenario)


@pytest.mark.parametrize("late", [Op.CANDIDATE_UNREGISTER, Op.CANDIDATE_REGISTER])
def test_closing_candidacy_does_not_unregister_next_one(late: Op) -> None:
    async def scenario(world: World) -> None:
        first = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=60)
        world.cluster.once(late, Fate(late_s=0.2))
        world.cluster.once(Op.CANDIDATE_UNREGISTER, LOST_REPLY)
        asked = asyncio.ensure_future(world.aio.keep_candidate("job", CandidateInfo("me"), ttl=60))
        first.close()
        second = await asked
        second.close()
        third = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=60)
        await world.advance(8)
        assert len(await world.aio.candidates("job")) == 1
        third.close()

    simulate(scenario)


@pytest.mark.parametrize("fate", [SEVERED_BEFORE, SEVERED_AFTER, Fate(answer=[int(Status.OVERLOADED), "x"])])
def test_a_repeated_unregistration_does_not_end_a_later_registration(fate: Fate) -> None:
    async def scenario(world: World) -> None:
        first = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=60)
        world.cluster.once(Op.CANDIDATE_UNREGISTER, fate)
        first.close()
        second = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=60)
        await world.advance(8)
        assert len(await world.aio.candidates("job")) == 1
        second.close()

    simulate(scenario)


@pytest.mark.parametrize("when", ["looked", "claimed"])
def test_an_expired_candidate_registers_again_when_it_acquires(when: str) -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=600)
        if when == "looked":
            world.cluster.apply([int(Op.CANDIDATE_UNREGISTER), b"job", b"me"])
        else:
            world.cluster.once(Op.ELECT, Fate(answer=[int(Status.NOT_HELD)]))
        lease = await world.aio.acquire_elected("job", FIFO, wait_time=1)
        assert lease is not None
        await lease.release()
        assert len(world.cluster.of(Op.CANDIDATE_REGISTER)) == 2
        candidacy.close()

    simulate(scenario)


def test_closing_the_coordinator_ends_candidacies() -> None:
    async def scenario(world: World) -> None:
        candidacy = await world.aio.keep_candidate("job", CandidateInfo("me"), ttl=600)
        await world.aio.close(limit=0)
        assert world.cluster.table.candidate_count == 0
        candidacy.close()

    simulate(scenario, leaks=False)


@pytest.mark.parametrize(
    ("info", "message"),
    [
        (CandidateInfo(""), "node_id ''"),
        (CandidateInfo("a", weight=float("nan")), "weight=nan"),
        (CandidateInfo("a", weight=-1), "weight=-1"),
        (CandidateInfo("a", weight="1"), "weight must be a number, got str"),  # type: ignore[arg-type]
        (CandidateInfo("a", rank=1.5), "rank=1.5"),  # type: ignore[arg-type]
        (CandidateInfo("a", rank=TOKEN_MAX + 1), "rank="),
        (CandidateInfo("a", metadata={"a": "b" * 4080}), f"the limit is {CANDIDATE_INFO_MAX_BYTES} bytes"),
        ("a", "info must be a CandidateInfo, got str"),
    ],
)
def test_a_bad_candidate_is_refused_before_anything_is_sent(info: Any, message: str) -> None:
    async def scenario(world: World) -> None:
        for method in (world.aio.register_candidate, world.aio.keep_candidate):
            with pytest.raises(UsageError, match=message):
                await method("job", info)
        assert not world.cluster.seen

    simulate(scenario)


def test_candidate_at_size_limits_is_accepted() -> None:
    async def scenario(world: World) -> None:
        info = CandidateInfo("n" * 255, weight=0, rank=-TOKEN_MAX, metadata={"a": "b" * 4060})
        await world.aio.register_candidate("job", info, 0.1)
        (found,) = await world.aio.candidates("job")
        assert (found.node_id, found.weight, found.rank, found.metadata) == (
            info.node_id,
            0.0,
            info.rank,
            info.metadata,
        )

    simulate(scenario)


@pytest.mark.parametrize("strange", [b"", b"\xc1", b"\x93\x01\x02\xc4\x00", b"\x92\x01\x02", b"\x01"])
@pytest.mark.shows("F5")
def test_a_malformed_candidate_does_not_hide_the_others(strange: bytes) -> None:
    async def scenario(world: World) -> None:
        await register_candidates(world, "me")
        world.cluster.apply([int(Op.CANDIDATE_REGISTER), b"job", b"alien", 60_000, strange])
        me, alien = await world.aio.candidates("job")
        assert me.weight == 1.0
        assert alien.weight != alien.weight, "the weight must be NaN, so that no strategy elects it"

    simulate(scenario)
