"""Duplicate and canceled acquire requests each get a reply, and leave no orphaned lease behind."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tests.cluster.server.support import NAME, Client, acquisition, hold_back, run_on_node, turns

MINE, OTHERS, BUSY = b"m" * 16, b"o" * 16, b"h" * 16
SECOND = b"job2"


def holders(node: LocalNode, name: bytes = NAME) -> list[bytes]:
    return [row[0] for row in node.server.table.rows(name, node.server.cluster_clock.stamp())]


async def after_wait() -> None:
    """Wait until a one-millisecond wait time has expired."""
    await asyncio.sleep(0.003)
    await turns()


@pytest.mark.shows("C5")
def test_expired_duplicate_is_rejected_in_same_batch_as_original(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node must not loop forever waiting for the earlier copy, whose reply is the next one to be dispatched."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        other = await Client(node, b"B" * 16).open()
        granted = other.acquire(OTHERS)
        await turns()
        first = await Client(node, b"A" * 16).open()
        first.wait(MINE, 1)
        await turns()
        again = await Client(node, b"A" * 16).open()
        asked = again.wait(MINE, 1)
        await turns()
        await after_wait()
        for _ in range(3):
            commit()
            await turns()
        assert (await other.answer(granted))[0] == Status.OK
        assert (await again.answer(asked))[0] == Status.HELD
        assert node.server.waits.queues.count == 0

    run_on_node(scenario)


@pytest.mark.shows("G5")
def test_same_acquisition_id_from_two_clients_does_not_hang_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        asked = []
        for client_id, name in ((b"A" * 16, b"na"), (b"B" * 16, b"nb")):
            client = await Client(node, client_id).open()
            client.ask(acquisition(client_id, name))
            asked.append((client, client.ask([int(Op.WAIT), 0, acquisition(MINE, name)])))
        await turns()
        for _ in range(3):
            commit()
            await turns()
        for client, rid in asked:
            assert (await client.answer(rid))[0] == Status.HELD

    run_on_node(scenario)


@pytest.mark.shows("A1")
def test_waiter_canceled_during_proposal_is_not_requeued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the lease would later be granted to the canceled request, and no client would know that it holds it."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        other = await Client(node, b"B" * 16).open()
        other.acquire(OTHERS)
        await turns()
        first = await Client(node, b"A" * 16).open()
        waiting = first.wait(MINE)
        await turns()
        first.ask([int(Op.CANCEL), MINE])
        await turns()
        assert waiting not in first.replies, "the outcome is unknown until the proposal is applied"
        for _ in range(2):
            commit()
            await turns()
        assert (await first.answer(waiting))[0] == Status.CANCELLED
        assert node.server.waits.queues.count == 0

    run_on_node(scenario)


@pytest.mark.shows("C10")
def test_waiter_canceled_during_grant_receives_grant(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        first = await Client(node, b"A" * 16).open()
        waiting = first.wait(MINE)
        await turns()
        first.ask([int(Op.CANCEL), MINE])
        await turns()
        commit()
        assert (await first.answer(waiting))[0] == Status.OK

    run_on_node(scenario)


def test_waiter_canceled_during_grace_period_is_not_requeued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """During the grace period after a restore, every acquire request is rejected with the remaining time."""

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        first = await Client(node, b"A" * 16).open()
        waiting = first.wait(MINE)
        await turns()
        first.ask([int(Op.CANCEL), MINE])
        await turns()
        not_yet = [int(Status.NOT_YET), 1000]
        monkeypatch.setattr("tenure.cluster.server.waiting.wait_handler.unpack", lambda answer: not_yet)
        commit()
        assert (await first.answer(waiting))[0] == Status.CANCELLED
        assert node.server.waits.queues.count == 0

    run_on_node(scenario)


def _all(acq_id: bytes) -> list[Any]:
    return [int(Op.ACQUIRE_ALL), acq_id, [NAME, SECOND], 60_000, 1, 0, 0, b"test:1", b""]


@pytest.mark.shows("C5")
def test_duplicate_acquire_all_waits_for_queued_original(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACQUIRE_ALL bypasses the fast path, so it stays in the next batch even if its connection closes."""

    async def scenario(node: LocalNode) -> None:
        first = await Client(node, b"A" * 16).open()
        operation = _all(MINE)
        commit = hold_back(node, monkeypatch)
        busy = await Client(node, b"H" * 16).open()
        busy.ask(acquisition(BUSY, b"another"))
        await turns()
        first.ask(operation)
        await turns()
        again = await Client(node, b"A" * 16).open()
        other = await Client(node, b"B" * 16).open()
        waiting = other.wait(OTHERS)
        await turns()
        asked = again.ask(operation)
        await turns()
        for _ in range(4):
            commit()
            await turns()
        assert (await again.answer(asked))[0] == Status.OK
        assert len(holders(node)) == 1
        assert waiting not in other.replies

    run_on_node(scenario)


@pytest.mark.shows("C5")
def test_deferred_duplicate_gets_not_leader_on_stepdown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the request would stay queued, without a reply, until this node becomes the leader again."""
    # Handle one request per event loop iteration, even on a fast machine.
    monkeypatch.setattr("tenure.cluster.server.batcher.SLICE_S", 0.0)

    async def scenario(node: LocalNode) -> None:
        commit = hold_back(node, monkeypatch)
        first = await Client(node, b"A" * 16).open()
        first.acquire(MINE)
        await turns()
        first.close()
        await turns()
        waiting = []
        for number in range(3):
            other = await Client(node, b"o%015d" % number).open()
            waiting.append((other, other.wait(b"w%015d" % number)))
        await turns()
        again = await Client(node, b"A" * 16).open()
        waiting.append((again, again.wait(MINE)))
        await turns()
        commit()
        node.server.role_changed(False, 9, None)
        for client, rid in waiting[1:]:
            assert (await client.answer(rid))[0] == Status.NOT_LEADER
        assert node.server.batcher.queue.queued == 0

    run_on_node(scenario)


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.shows("I3")
def test_request_from_stale_epoch_is_rejected_with_current_epoch(waits: bool) -> None:
    """Another Raft leader may have decided the request in the meantime, and the client may have abandoned it."""

    async def scenario(node: LocalNode) -> None:
        client = await Client(node, b"A" * 16).open()
        serving = node.server.batcher.queue.epoch
        client._epoch = serving - 1
        rid = client.wait(MINE) if waits else client.acquire(MINE)
        assert await client.answer(rid) == [int(Status.STALE_EPOCH), serving]
        assert not holders(node)

    run_on_node(scenario)


def test_requests_are_coalesced_only_after_multi_request_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: LocalNode) -> None:
        clients = [await Client(node, bytes([number]) * 16).open() for number in range(3)]
        batcher, commit = node.server.batcher, hold_back(node, monkeypatch)
        queued: list[int] = []
        for expected in ([0, 1, 2], [1, 2, 3]):
            queued.clear()
            for number, client in enumerate(clients):
                client.acquire(bytes([number]) * 16)
                asyncio.get_running_loop().call_soon(lambda: queued.append(batcher.queue.queued))
            await turns()
            assert queued == expected
            for _ in range(2):
                commit()
                await turns()

    run_on_node(scenario)


def test_after_batch_callback_runs_when_batch_becomes_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(node: LocalNode) -> None:
        first = await Client(node, b"A" * 16).open()
        batcher = node.server.batcher
        seals: list[Any] = []
        monkeypatch.setattr(batcher, "seal", lambda: seals.append(None))
        batcher._last_batch_was_single = False
        first.acquire(MINE)
        await turns()
        assert batcher.queue.queued == 1
        called: list[bool] = []
        assert batcher.after_batch(lambda: called.append(True))
        first.close()
        await turns()
        assert (batcher.queue.queued, called, seals) == (0, [], [None])
        type(batcher)._seal(batcher)
        assert called == [True]

    run_on_node(scenario)
