"""A process that is short of CPU time waits longer for another node, instead of starting over with a new handshake."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest

from tenure.cluster.client.link.direct import DirectLink
from tenure.cluster.net import memory_pair, open_client
from tenure.cluster.net.handshake import AcceptorHandshake
from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.wakeup import PatientTimer
from tenure.cluster.protocol.codec import frame, pack
from tenure.cluster.protocol.codes import Op, Status
from tenure.runtime.address import Address
from tests.cluster.net.support import client, mesh, run

pytestmark = pytest.mark.shows("U9")

TIMEOUT_S = 1.0
LATE_S = 1.5


def starve(env: RealEnv) -> None:
    """Make every iteration of the event loop slow, as the busy threads of an application do."""
    time.sleep(0.25)
    env.call_soon(starve, env)


def test_starved_caller_waits_longer_for_the_first_response_of_a_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = HandshakeStream.data_received

    def receive_late(stream: HandshakeStream, data: bytes) -> None:
        if isinstance(stream.handshake, AcceptorHandshake) and stream.other is None:
            stream.env.call_soon(starve, stream.env)
            stream.env.call_later(LATE_S, receive, stream, data)
        else:
            receive(stream, data)

    monkeypatch.setattr(HandshakeStream, "data_received", receive_late)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=None)
        connection, _ = await open_client(env, Address.parse(node.address), client(), [], TIMEOUT_S)
        connection.close("done")
        await node.stop()

    run(work)


def test_starved_caller_waits_longer_for_a_reply() -> None:
    async def work(env: RealEnv) -> None:
        near, far = memory_pair(env, client())
        env.call_soon(starve, env)
        env.call_later(LATE_S, far.write, frame(pack((2, (int(Status.OK),)))))
        assert await DirectLink(env, near, 0).call(TIMEOUT_S, Op.STATUS, patient=True) == [Status.OK]

    run(work)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("timeout_s", "late_s", "expected_s"),
    [(2.0, 0.0, 2.0), (0.01, 0.0, 0.01), (2.0, 0.1, 6.0), (2.0, 0.45, 10.5), (30.0, 0.45, 30.5)],
)
def test_timeout_grows_with_the_lateness_of_timers_up_to_a_limit(
    timeout_s: float, late_s: float, expected_s: float
) -> None:
    now = 0.0
    due: list[tuple[float, Callable[[], object]]] = []

    def call_later(seconds: float, callback: Callable[..., object], *args: object) -> None:
        due.append((now + seconds + late_s, partial(callback, *args)))

    expired = Mock()
    PatientTimer(Mock(clock=lambda: now, call_later=call_later), timeout_s, expired)
    while due:
        now, callback = due.pop()
        callback()
    expired.assert_called_once()
    assert now == pytest.approx(expected_s, abs=0.01 + late_s)
