"""Retried acquire requests. A holder that resends its acquisition id gets its grant, even if others are waiting."""

from __future__ import annotations

import asyncio

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tests.cluster.server.support import NAME, Client, acquisition, hold_back, run_on_node, turns


@pytest.mark.shows("I5")
def test_retry_by_holder_skips_wait_queue() -> None:
    async def scenario(node: LocalNode) -> None:
        mine, others = b"m" * 16, b"o" * 16
        first = await Client(node, b"A" * 16).open()
        granted = await first.answer(first.wait(mine))
        assert granted[0] == Status.OK
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(others)
        # The client assumes that the reply was lost, and retries on a new connection.
        again = await Client(node, b"A" * 16).open()
        answer = await again.answer(again.wait(mine))
        assert answer[:3] == granted[:3], "the same token and slot"
        assert waiting not in other.replies

    run_on_node(scenario)


@pytest.mark.parametrize("first_waits", [True, False])
@pytest.mark.shows("I5")
def test_retry_skips_wait_queue_while_grant_is_in_flight(monkeypatch: pytest.MonkeyPatch, first_waits: bool) -> None:
    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        mine, others = b"m" * 16, b"o" * 16
        first = await Client(node, b"A" * 16).open()
        first.wait(mine) if first_waits else first.acquire(mine)
        await turns()
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(others)
        await turns()
        again = await Client(node, b"A" * 16).open()
        asked = again.wait(mine)
        await turns()
        for _ in range(3):
            commit()
            await turns()
        assert (await again.answer(asked))[0] == Status.OK
        assert waiting not in other.replies

    run_on_node(scenario)


@pytest.mark.parametrize("first_waits", [True, False])
@pytest.mark.parametrize("then_waits", [True, False])
@pytest.mark.shows("C5")
def test_retry_is_not_rejected_while_original_is_in_flight(
    monkeypatch: pytest.MonkeyPatch, first_waits: bool, then_waits: bool
) -> None:
    """Otherwise the original could be granted after the client saw a rejection, leaving an orphaned lease."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        mine, others = b"m" * 16, b"o" * 16
        first = await Client(node, b"A" * 16).open()
        first.wait(mine) if first_waits else first.acquire(mine)
        await turns()
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(others)
        await turns()
        first.close()
        await turns()
        again = await Client(node, b"A" * 16).open()
        asked = again.wait(mine, 1) if then_waits else again.acquire(mine)
        await turns()
        for _ in range(100_000):
            if node.server.waits.queues.count == 1:
                # Only the other client is still queued, so the retry's wait time has expired.
                break
            await asyncio.sleep(0)
        await turns()
        assert asked not in again.replies
        for _ in range(4):
            commit()
            await turns()
        answer = await again.answer(asked)
        assert answer[0] == Status.OK
        assert waiting not in other.replies
        assert [row[2] for row in node.server.table.rows(NAME, node.server.cluster_clock.stamp())] == [answer[1]]

    run_on_node(scenario)


@pytest.mark.parametrize("then_waits", [True, False])
@pytest.mark.shows("C5")
def test_retry_is_not_rejected_while_original_is_queued(monkeypatch: pytest.MonkeyPatch, then_waits: bool) -> None:
    """A proposed waiter stays in the next batch, even if its connection is gone."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        mine = b"m" * 16
        busy = await Client(node, b"H" * 16).open()
        busy.ask(acquisition(b"h" * 16, b"another"))
        await turns()
        first = await Client(node, b"A" * 16).open()
        first.wait(mine)
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(b"o" * 16)
        await turns()
        first.close()
        await turns()
        again = await Client(node, b"A" * 16).open()
        asked = again.wait(mine) if then_waits else again.acquire(mine)
        await turns()
        commit()
        await turns()
        assert asked not in again.replies
        for _ in range(3):
            commit()
            await turns()
        assert (await again.answer(asked))[0] == Status.OK
        assert waiting not in other.replies

    run_on_node(scenario)


def test_retry_is_rejected_once_original_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        holder = await Client(node, b"H" * 16).open()
        assert (await holder.answer(holder.acquire(b"h" * 16)))[0] == Status.OK
        commit = hold_back(node, monkeypatch)
        mine = b"m" * 16
        first = await Client(node, b"A" * 16).open()
        first.acquire(mine)
        await turns()
        other = await Client(node, b"B" * 16).open()
        other.wait(b"o" * 16)
        first.close()
        await turns()
        again = await Client(node, b"A" * 16).open()
        asked = again.acquire(mine)
        await turns()
        assert asked not in again.replies
        commit()
        assert (await again.answer(asked))[0] == Status.HELD

    run_on_node(scenario)


@pytest.mark.parametrize("then_waits", [True, False])
@pytest.mark.shows("C5")
def test_deferred_retry_does_not_revive_abandoned_acquisition(
    monkeypatch: pytest.MonkeyPatch, then_waits: bool
) -> None:
    """Otherwise the orphaned lease would last as long as the session of the client that abandoned it."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        mine, others = b"m" * 16, b"o" * 16
        first = await Client(node, b"A" * 16).open()
        first.acquire(mine)
        await turns()
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(others)
        await turns()
        first.close()
        await turns()
        again = await Client(node, b"A" * 16).open()
        again.wait(mine) if then_waits else again.acquire(mine)
        await turns()
        again.close()
        await turns()
        last = await Client(node, b"A" * 16).open()
        last.ask([int(Op.ABANDON), mine, NAME])
        await turns()
        for _ in range(6):
            commit()
            await turns()
        assert (await other.answer(waiting))[0] == Status.OK

    run_on_node(scenario)


@pytest.mark.shows("C5")
def test_retry_keeps_waiting_while_its_orphaned_grant_is_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        mine = b"m" * 16
        first = await Client(node, b"A" * 16).open()
        first.wait(mine)
        await turns()
        first.close()
        await turns()
        # The lease is granted to a closed connection, so the next batch releases it.
        commit()
        await turns()
        other = await Client(node, b"B" * 16).open()
        taken = other.acquire(b"o" * 16)
        again = await Client(node, b"A" * 16).open()
        asked = again.wait(mine)
        await turns()
        for _ in range(4):
            commit()
            await turns()
        token = (await other.answer(taken))[1]
        assert await again.answer(asked) == [Status.WRONG_EPOCH], "the client must retry, since it has wait time left"
        asked = again.wait(mine)
        await turns()
        assert asked not in again.replies
        other.ask([int(Op.RELEASE), b"o" * 16, NAME, token, 1])
        for _ in range(4):
            await turns()
            commit()
        assert (await again.answer(asked))[0] == Status.OK

    run_on_node(scenario)


def test_rejection_is_immediate_when_nothing_is_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        holder = await Client(node, b"H" * 16).open()
        assert (await holder.answer(holder.acquire(b"h" * 16)))[0] == Status.OK
        other = await Client(node, b"B" * 16).open()
        other.wait(b"o" * 16)
        await turns()
        hold_back(node, monkeypatch)
        late = await Client(node, b"L" * 16).open()
        assert (await late.answer(late.acquire(b"l" * 16)))[0] == Status.HELD

    run_on_node(scenario)
