"""How the client keeps its places on waiting lists, and how it handles malformed replies about the index."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster.protocol.codes import Op
from tenure.core.index import Want
from tenure.runtime.errors import ProtocolError
from tests.cluster.client.fake_cluster import Fate
from tests.cluster.client.support import World, outcome_of, simulate


@pytest.mark.parametrize("fault", ["new leader", "same leader again", "lost connection"])
def test_idle_subscriber_is_told_when_it_may_have_left_its_lists(fault: str) -> None:
    async def scenario(world: World) -> None:
        backend, cluster = world.coordinator._backend, world.cluster
        woken: list[str] = []
        unsubscribe = backend.subscribe(woken.append)
        await world.until(backend.is_woken_remotely)
        await world.advance(10)
        woken.clear()
        if fault == "lost connection":
            cluster.conns[0].sever()
        else:
            cluster.lead(cluster.addresses[fault == "new leader"])
        await world.until(lambda: woken)
        assert woken == [""]
        unsubscribe()
        cluster.lead(cluster.leader)
        await world.advance(1)
        assert woken == [""]
        world.stop_nodes()
        await world.until(lambda: not backend.is_woken_remotely())

    simulate(scenario)


@pytest.mark.parametrize(
    ("code", "answer"),
    [
        (Op.TAKE, [0, 1, []]),
        (Op.TAKE, [0, 1, [[[], "soon"]]]),
        (Op.TAKE, [0, 1, [[[["key", 1, 0, b""]], None]]]),
        (Op.INDEXED, [0, [[1, 1, b"key", 1, 0, b""]], False]),
        (Op.INDEXED, [0, [[b"q", 1, b"key"]], False]),
        (Op.QUEUES, [0, [[b"q", None, 1, 1]], False]),
        (Op.QUEUES, [0]),
    ],
)
def test_malformed_reply_is_a_protocol_error(code: Op, answer: list[Any]) -> None:
    async def scenario(world: World) -> None:
        backend = world.coordinator._backend
        calls: dict[Op, Any] = {
            Op.TAKE: backend.take([Want("", (("q", 0),), 0, 1)], 5.0),
            Op.INDEXED: backend.indexed("", ("", 0, ""), 1, 5.0),
            Op.QUEUES: backend.queue_sizes("", 5.0),
        }
        world.cluster.once(code, Fate(answer=answer))
        assert isinstance(await outcome_of(backend.run_async(calls[code])), ProtocolError)

    simulate(scenario)
