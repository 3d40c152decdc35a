"""A release and the grant to the next waiter share one commit."""

from __future__ import annotations

from typing import Any

from tenure.cluster.local import LocalNode
from tenure.cluster.protocol.codes import Op, Status
from tests.cluster.server.support import NAME, Client, run_on_node, turns


def id_of(number: int) -> bytes:
    return bytes([number + 1]) * 16


def release(acq_id: bytes, grant: list[Any], name: bytes = NAME) -> list[Any]:
    return [int(Op.RELEASE), acq_id, name, grant[1], 0]


def commits(node: LocalNode) -> int:
    return node.log.status().applied_index


def test_contended_lock_passes_in_order_with_one_commit_each() -> None:
    async def scenario(node: LocalNode) -> None:
        clients = [await Client(node, id_of(number)).open() for number in range(11)]
        waits = [client.wait(id_of(number)) for number, client in enumerate(clients)]
        grant = await clients[0].answer(waits[0])
        before = commits(node)
        for number in range(10):
            assert not any(client.replies for client in clients[number + 1 :])
            clients[number].ask(release(id_of(number), grant))
            grant = await clients[number + 1].answer(waits[number + 1])
            assert grant[0] == Status.OK
        assert commits(node) - before == 10

    run_on_node(scenario)


def test_waiter_keeps_its_place_if_the_release_frees_nothing() -> None:
    async def scenario(node: LocalNode) -> None:
        holder, first, second = [await Client(node, id_of(number)).open() for number in range(3)]
        grant = await holder.answer(holder.acquire(id_of(0)))
        waiting = first.wait(id_of(1))
        second.wait(id_of(2))
        await holder.answer(holder.ask(release(id_of(9), grant)))
        await turns()
        assert not first.replies
        holder.ask(release(id_of(0), grant))
        assert (await first.answer(waiting))[0] == Status.OK
        assert not second.replies

    run_on_node(scenario)


def test_grant_counts_from_the_last_ping_and_not_from_the_release() -> None:
    """A client does not record when it sent a release, and would count from the start of the wait instead."""

    async def scenario(node: LocalNode) -> None:
        client = await Client(node, id_of(0)).open()
        grant = await client.answer(client.acquire(id_of(0)))
        waiting = client.wait(id_of(1))
        ping = client.ask([int(Op.PING)])
        await client.answer(ping)
        client.ask(release(id_of(0), grant))
        await client.answer(waiting)
        assert client.heard[waiting] == [ping]

    run_on_node(scenario)
