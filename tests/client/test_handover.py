"""Exported and resumed leases when replies are lost, callers give up, or nobody answers."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from tenure.cluster.protocol.codes import Op
from tenure.core.errors import Indeterminate, LeaseLostError, LossReason, Unavailable
from tenure.core.lease import AsyncLease
from tests.client.fake_cluster import LOST_REPLY, LOST_REQUEST, SEVERED_AFTER, SEVERED_BEFORE, Fate
from tests.client.support import World, held, outcome_of, story

pytestmark = pytest.mark.fast


def holder(world: World) -> int:
    """The token under which the name is held; 0: it is free."""
    rows = world.cluster.table.rows(b"job", world.cluster.stamp())
    return rows[0][2] if rows else 0


@pytest.mark.parametrize("fate", [SEVERED_AFTER, SEVERED_BEFORE])
@pytest.mark.shows("I5")
def test_a_lost_reply_costs_a_retry_and_no_lease(fate: Fate) -> None:
    async def tell(world: World) -> None:
        lease = await held(world, lease_time=60, auto_extend=True)
        world.cluster.once(Op.HAND_OVER, fate)
        text = await lease.export()
        world.cluster.once(Op.HAND_OVER, fate)
        resumed = await world.aio.resume(text)
        assert resumed.token == lease.token == holder(world)
        assert len(world.cluster.of(Op.HAND_OVER)) == 4
        assert await resumed.release()

    story(tell)


@pytest.mark.parametrize(("fate", "error"), [(LOST_REPLY, Indeterminate), (LOST_REQUEST, Indeterminate)])
def test_an_export_without_an_answer_frees_the_name(fate: Fate, error: type[Exception]) -> None:
    async def tell(world: World) -> None:
        # It keeps the session of the exported lease alive.
        other = await held(world, "other", auto_extend=True)
        lease = await held(world, auto_extend=True)
        world.cluster.always(Op.HAND_OVER, fate)
        with pytest.raises(error):
            await lease.export()
        assert lease.confidence == "lost"
        await world.until(lambda: not holder(world))
        await other.release()

    story(tell)


def test_a_resumption_that_does_not_happen_leaves_the_text_valid() -> None:
    async def tell(world: World) -> None:
        text = await (await held(world)).export()
        world.cluster.lead("")
        with pytest.raises(Unavailable):
            await world.aio.resume(text)
        world.cluster.lead("n2:1")
        lease = await world.aio.resume(text)
        await lease.release()

    story(tell)


def test_a_resumption_that_may_have_happened_frees_the_name() -> None:
    async def tell(world: World) -> None:
        text = await (await held(world)).export()
        rule = world.cluster.always(Op.HAND_OVER, LOST_REPLY)
        with pytest.raises(Indeterminate, match="undoing"):
            await world.aio.resume(text)
        await world.until(lambda: not holder(world))
        world.cluster.rules.remove(rule)
        with pytest.raises(LeaseLostError) as over:
            await world.aio.resume(text)
        assert over.value.reason == LossReason.NOT_HELD

    story(tell)


@pytest.mark.parametrize("verb", ["export", "resume"])
@pytest.mark.parametrize("after_s", [0.0, 0.0005, 0.0015, 0.0025])
@pytest.mark.shows("rule 5")
def test_a_cancelled_caller_leaves_no_lease(verb: str, after_s: float) -> None:
    async def tell(world: World) -> None:
        lease = await held(world)
        calls: dict[str, Coroutine[Any, Any, object]] = {"export": lease.export()}
        if verb == "resume":
            calls["resume"] = world.aio.resume(await calls["export"])  # type: ignore[arg-type]
        work = asyncio.ensure_future(outcome_of(calls[verb]))
        await world.advance(after_s)
        work.cancel()
        outcome = await work
        if isinstance(outcome, AsyncLease):
            await outcome.release()
        if isinstance(outcome, BaseException) and holder(world) and verb == "resume" and after_s == 0:
            return  # Nothing was sent: the text is still valid.
        if not isinstance(outcome, str):
            await world.until(lambda: not holder(world))

    story(tell)


def test_a_late_answer_brings_no_lease() -> None:
    async def tell(world: World) -> None:
        text = await (await held(world, lease_time=1)).export()
        world.cluster.once(Op.HAND_OVER, Fate(late_s=1.5))
        with pytest.raises(Indeterminate):
            await world.aio.resume(text)

    story(tell)


def test_an_operator_ends_an_exported_lease() -> None:
    async def tell(world: World) -> None:
        text = await (await held(world)).export()
        world.cluster.apply([int(Op.REVOKE), b"job", None, False])
        with pytest.raises(LeaseLostError) as over:
            await world.aio.resume(text)
        assert over.value.reason == LossReason.REVOKED
        await world.until(lambda: not holder(world))

    story(tell)


def test_a_resumed_lease_lasts_while_its_work_ends() -> None:
    async def tell(world: World) -> None:
        lease = await world.aio.resume(await (await held(world, lease_time=1, auto_extend=True)).export())
        closing = asyncio.ensure_future(world.aio.close(limit=10))
        await world.advance(5)
        assert lease.lost.is_set()
        assert holder(world) == lease.token
        await lease.release()
        await closing
        assert not holder(world)

    story(tell, leaks=False)
