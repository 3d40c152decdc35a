"""Checks that a release is reliable, happens only once, and never frees the next holder's lease."""

from __future__ import annotations

import asyncio
import gc
import logging
from typing import Any

import pytest

from tenure._connect_raft import raft_of
from tenure.cluster.protocol.codes import Op
from tenure.core.values import Outcome
from tenure.runtime.errors import Indeterminate, LeaseLostError, Unavailable
from tests.cluster.client.fake_cluster import LOST_REPLY, Fate
from tests.cluster.client.support import World, held, outcome_of, scheduled_timers, simulate


def test_a_lease_can_be_used_once() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        assert await lease.release() is True
        assert await lease.release() is False
        assert (lease.confidence, lease.remaining(), lease.lost.is_set()) == ("lost", 0.0, False)
        with pytest.raises(LeaseLostError, match="released"):
            lease.check()
        with pytest.raises(LeaseLostError):
            async with lease:
                pytest.fail("the body ran without the lease")
        assert len(world.cluster.of(Op.RELEASE)) == 1
        again = await held(world)
        assert again.token > lease.token
        await again.release()

    simulate(scenario)


@pytest.mark.shows("C4")
def test_a_release_leaves_no_timer() -> None:
    async def scenario(world: World) -> None:
        leases = [await held(world, f"job/{n}") for n in range(5)]
        leases += [await held(world, f"auto/{n}", auto_extend=True) for n in range(5)]
        assert scheduled_timers(world.loop)
        for lease in leases:
            await lease.release()
        # Only the connection's health check timer remains, and it stops by itself.
        assert set(scheduled_timers(world.loop)) <= {"LeaderLink._beat"}
        await world.advance(1)
        assert not scheduled_timers(world.loop)

    simulate(scenario)


@pytest.mark.shows("C1")
def test_a_late_release_does_not_free_the_successor() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=1)
        await world.advance(1.5)
        successor = await held(world)
        assert await lease.release() is False
        await world.advance(0.1)
        assert world.cluster.table.rows(b"job", world.cluster.stamp())[0][2] == successor.token
        assert await successor.release() is True

    simulate(scenario)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, Outcome.COMPLETED),
        (ValueError("the body's own"), Outcome.FAILED),
        (KeyboardInterrupt(), Outcome.CANCELLED),
        (asyncio.CancelledError(), Outcome.CANCELLED),
        (GeneratorExit(), Outcome.CANCELLED),
    ],
)
@pytest.mark.shows("C8", "D8")
def test_every_way_out_of_a_with_block_releases_the_lease(error: BaseException | None, outcome: Outcome) -> None:
    async def scenario(world: World) -> None:
        async def body() -> str:
            async with await held(world):
                if error is not None:
                    raise error
            return "done"

        found = await outcome_of(body())
        assert found is (error if error is not None else found)
        await world.until(lambda: world.cluster.of(Op.RELEASE))
        assert world.cluster.of(Op.RELEASE)[0].op[4] == outcome
        assert world.cluster.table.lease_count == 0

    simulate(scenario)


@pytest.mark.shows("D8")
def test_with_block_error_takes_precedence_over_release_error(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(world: World) -> None:
        async def body() -> str:
            async with await held(world, lease_time=20):
                for address in world.cluster.addresses:
                    world.cluster.kill(address)
                raise ValueError("the body's own")

        assert str(await outcome_of(body())) == "the body's own"

        async def quiet() -> str:
            world.cluster.up.update(world.cluster.addresses)
            world.cluster.lead("n1:1")
            async with await held(world, "other", lease_time=20):
                for address in world.cluster.addresses:
                    world.cluster.kill(address)
            return "done"

        # The work succeeded, so the unconfirmed release is only logged.
        assert await quiet() == "done"

    with caplog.at_level(logging.WARNING, "tenure"):
        simulate(scenario, timeout=1.0)
    assert any("release_unconfirmed" in record.getMessage() for record in caplog.records)


def test_release_continues_in_background() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        world.cluster.kill("n1:1")
        await world.advance(0.01)
        with pytest.raises(Unavailable):
            await lease.release()
        world.cluster.lead("n2:1")
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=5)

    simulate(scenario, timeout=1.0)


@pytest.mark.parametrize("auto_extend", [True, False])
@pytest.mark.shows("C8")
def test_a_background_release_outlasts_an_outage(auto_extend: bool) -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, auto_extend=auto_extend)
        world.stop_nodes()
        await world.advance(0.01)
        lease._release_soon()
        await world.advance(7)
        world.restart_nodes()
        # This lease shares the session, and would keep an unreleased lease alive.
        other = await held(world, "other", auto_extend=True)
        assert (await world.aio.state("job")).status == "free"
        await other.release()

    simulate(scenario)


@pytest.mark.parametrize(("answered", "waited_for"), [(True, True), (False, True), (True, False)])
@pytest.mark.shows("C8")
def test_release_is_retried_until_extended_deadline(answered: bool, waited_for: bool) -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=10)
        world.cluster.once(Op.EXTEND, Fate(replied=answered))
        await lease.extend(3600)
        world.stop_nodes()
        await world.advance(0.01)
        if waited_for:
            with pytest.raises(Unavailable):
                await lease.release()
        else:
            lease._release_soon()
        await world.advance(20)
        world.restart_nodes()
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=10)

    simulate(scenario, timeout=1.0)


def test_a_release_without_an_answer_is_indeterminate() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        world.cluster.always(Op.RELEASE, LOST_REPLY)
        with pytest.raises(Indeterminate):
            await lease.release()
        world.cluster.conns[0].sever()
        world.cluster.rules.clear()

    simulate(scenario, timeout=1.0)


@pytest.mark.shows("C8")
def test_a_cancelled_release_still_happens() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        task = asyncio.ensure_future(lease.release())
        await asyncio.sleep(0)
        task.cancel()
        assert isinstance(await outcome_of(_await(task)), asyncio.CancelledError)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.1)
        leases = await world.aio.acquire_all(["a", "b", "c"])
        assert leases is not None
        set_task = asyncio.ensure_future(leases.release())
        await asyncio.sleep(0)
        set_task.cancel()
        assert isinstance(await outcome_of(_await(set_task)), asyncio.CancelledError)
        await world.until(lambda: world.cluster.table.lease_count == 0, within_s=0.1)

    simulate(scenario)


async def _await(task: asyncio.Future[Any]) -> Any:
    return await task


def test_min_lease_time_applies_unless_the_work_never_began() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, min_lease_time=5)
        assert await lease.release() is True
        assert await world.aio.acquire("job") is None
        other = await held(world, "other", min_lease_time=5)
        assert await other.release(Outcome.NOT_STARTED) is True
        again = await held(world, "other")
        await again.release()

    simulate(scenario)


@pytest.mark.shows("A8")
def test_a_dropped_lease_is_logged_and_stays_held(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(world: World) -> None:
        await held(world, "plain")
        kept = await held(world, "kept", lease_time=3, auto_extend=True)
        await held(world, "dropped", lease_time=3, auto_extend=True)
        gc.collect()
        await world.advance(10)
        assert {row.name async for row in world.aio.leases()} == {"plain", "kept", "dropped"}
        await kept.release()
        await world.aio.close(limit=0)

    with caplog.at_level(logging.WARNING, "tenure"):
        simulate(scenario, leaks=False)
    dropped = [record.getMessage() for record in caplog.records if "garbage_collected" in record.getMessage()]
    assert len(dropped) == 1
    assert "name=dropped" in dropped[0]


def test_waiting_for_lost_ends_with_the_release() -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        notified: list[str] = []
        lease.lost.on_set(lambda: notified.append("told"))
        waiting = asyncio.ensure_future(lease.lost.wait_async())
        await world.advance(0.1)
        await lease.release()
        assert await waiting is False
        assert notified == []
        assert await lease.lost.wait_async() is False

    simulate(scenario)


@pytest.mark.parametrize(
    "error", [RuntimeError("of a listener"), SystemExit("lost the lead"), asyncio.CancelledError()]
)
@pytest.mark.shows("D9")
def test_callback_error_does_not_affect_other_callbacks(error: BaseException) -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=1)
        renewed = await held(world, "another", lease_time=1, auto_extend=True)
        notified: list[str] = []

        def raising() -> None:
            notified.append("first")
            raise error

        lease.lost.on_set(raising)
        take_back = lease.lost.on_set(lambda: notified.append("taken back"))
        lease.lost.on_set(lambda: notified.append("third"))
        take_back()
        await lease.lost.wait_async()
        await world.advance(0.01)
        assert notified == ["first", "third"]
        # A callback that is registered after the loss still runs.
        lease.lost.on_set(lambda: notified.append("late"))
        assert notified[-1] == "late"
        await world.advance(3)
        assert renewed.confidence == "held"
        assert await renewed.release() is True

    simulate(scenario)


@pytest.mark.shows("I8")
def test_an_error_on_the_io_thread_does_not_end_it() -> None:
    def raising() -> None:
        raise SystemExit("in a step")

    async def scenario(world: World) -> None:
        raft_of(world.coordinator).dispatcher.post(raising)
        assert await (await held(world)).release() is True

    simulate(scenario)


def test_extending_and_checking_a_set() -> None:
    async def scenario(world: World) -> None:
        leases = await world.aio.acquire_all(["a", "b"], lease_time=10)
        assert leases is not None
        assert repr(await leases.extend(20)).startswith("Extended")
        assert leases[0].remaining() > 19
        world.cluster.once(Op.EXTEND, Fate(answer=[2]))
        assert repr(await leases.extend()) == "NotHeld()"
        with pytest.raises(LeaseLostError):
            leases.check()
        assert await leases.release() is False

    simulate(scenario)
