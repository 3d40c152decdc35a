"""Tests exporting and resuming leases with lost replies, cancellations and outages."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from tenure.cluster.protocol.codes import Op
from tenure.core.errors import Indeterminate, LeaseLostError, LossReason, Unavailable
from tenure.core.lease import AsyncLease
from tests.cluster.client.fake_cluster import LOST_REPLY, LOST_REQUEST, SEVERED_AFTER, SEVERED_BEFORE, Fate
from tests.cluster.client.support import World, held, outcome_of, simulate

pytestmark = pytest.mark.quick


def holder(world: World) -> int:
    """Return the token of the current holder, or 0 if the lock is free."""
    rows = world.cluster.table.rows(b"job", world.cluster.stamp())
    return rows[0][2] if rows else 0


@pytest.mark.parametrize("fate", [SEVERED_AFTER, SEVERED_BEFORE])
@pytest.mark.shows("I5")
def test_handover_survives_lost_reply(fate: Fate) -> None:
    async def scenario(world: World) -> None:
        lease = await held(world, lease_time=60, auto_extend=True)
        world.cluster.once(Op.HAND_OVER, fate)
        text = await lease.export()
        world.cluster.once(Op.HAND_OVER, fate)
        resumed = await world.aio.resume(text)
        assert resumed.token == lease.token == holder(world)
        assert len(world.cluster.of(Op.HAND_OVER)) == 4
        assert await resumed.release()

    simulate(scenario)


@pytest.mark.parametrize(("fate", "error"), [(LOST_REPLY, Indeterminate), (LOST_REQUEST, Indeterminate)])
def test_timed_out_export_frees_lease(fate: Fate, error: type[Exception]) -> None:
    async def scenario(world: World) -> None:
        # This lease keeps the exported lease's session alive.
        other = await held(world, "other", auto_extend=True)
        lease = await held(world, auto_extend=True)
        world.cluster.always(Op.HAND_OVER, fate)
        with pytest.raises(error):
            await lease.export()
        assert lease.confidence == "lost"
        await world.until(lambda: not holder(world))
        await other.release()

    simulate(scenario)


def test_unapplied_resume_can_be_retried() -> None:
    async def scenario(world: World) -> None:
        text = await (await held(world)).export()
        world.cluster.lead("")
        with pytest.raises(Unavailable):
            await world.aio.resume(text)
        world.cluster.lead("n2:1")
        lease = await world.aio.resume(text)
        await lease.release()

    simulate(scenario)


def test_indeterminate_resume_frees_lease() -> None:
    async def scenario(world: World) -> None:
        text = await (await held(world)).export()
        rule = world.cluster.always(Op.HAND_OVER, LOST_REPLY)
        with pytest.raises(Indeterminate, match="undoing"):
            await world.aio.resume(text)
        await world.until(lambda: not holder(world))
        world.cluster.rules.remove(rule)
        with pytest.raises(LeaseLostError) as over:
            await world.aio.resume(text)
        assert over.value.reason == LossReason.NOT_HELD

    simulate(scenario)


@pytest.mark.parametrize("method", ["export", "resume"])
@pytest.mark.parametrize("after_s", [0.0, 0.0005, 0.0015, 0.0025])
@pytest.mark.shows("rule 5")
def test_a_cancelled_caller_leaves_no_lease(method: str, after_s: float) -> None:
    async def scenario(world: World) -> None:
        lease = await held(world)
        calls: dict[str, Coroutine[Any, Any, object]] = {"export": lease.export()}
        if method == "resume":
            calls["resume"] = world.aio.resume(await calls["export"])  # type: ignore[arg-type]
        work = asyncio.ensure_future(outcome_of(calls[method]))
        await world.advance(after_s)
        work.cancel()
        outcome = await work
        if isinstance(outcome, AsyncLease):
            await outcome.release()
        if isinstance(outcome, BaseException) and holder(world) and method == "resume" and after_s == 0:
            return  # Nothing was sent, so the exported string is still valid.
        if not isinstance(outcome, str):
            await world.until(lambda: not holder(world))

    simulate(scenario)


def test_resume_reply_after_expiry_is_indeterminate() -> None:
    async def scenario(world: World) -> None:
        text = await (await held(world, lease_time=1)).export()
        world.cluster.once(Op.HAND_OVER, Fate(late_s=1.5))
        with pytest.raises(Indeterminate):
            await world.aio.resume(text)

    simulate(scenario)


def test_exported_lease_can_be_revoked() -> None:
    async def scenario(world: World) -> None:
        text = await (await held(world)).export()
        world.cluster.apply([int(Op.REVOKE), b"job", None, False])
        with pytest.raises(LeaseLostError) as over:
            await world.aio.resume(text)
        assert over.value.reason == LossReason.REVOKED
        await world.until(lambda: not holder(world))

    simulate(scenario)


def test_resumed_lease_is_renewed_during_close() -> None:
    async def scenario(world: World) -> None:
        lease = await world.aio.resume(await (await held(world, lease_time=1, auto_extend=True)).export())
        closing = asyncio.ensure_future(world.aio.close(limit=10))
        await world.advance(5)
        assert lease.lost.is_set()
        assert holder(world) == lease.token
        await lease.release()
        await closing
        assert not holder(world)

    simulate(scenario, leaks=False)
