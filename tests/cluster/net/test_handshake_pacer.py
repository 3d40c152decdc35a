"""A flood of handshakes gets a bounded share of a node's loop, and does not keep others out.

``tests/system/scale/test_handshake_flood.py`` floods a real Raft group.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.handshake_pacer import (
    PAUSE_MAX_S,
    SLICE_S,
    HandshakePacer,
    PacedProtocol,
)
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.limits import UNAUTHENTICATED_MAX_BYTES
from tenure.runtime.address import Address
from tests.cluster.net.attackers import tls_hello
from tests.cluster.net.support import SECRET, Raw, client, mesh, run, until
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("Q24")

FLOOD = 120
STEP_S = 1 / 1024


class Scene:
    """A pacer on a clock that only its steps and pauses advance.

    Attributes:
        handled: the data of each step, in order.
    """

    def __init__(self, step_s: float = STEP_S) -> None:
        self.now = 0.0
        self.step_s = step_s
        self.handled: list[bytes] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.pacer = HandshakePacer(Mock(clock=lambda: self.now, call_later=lambda *timer: self.timers.append(timer)))

    def accept(self, host: str = "stranger") -> Any:
        stream = Mock(remote_host=host, handshake=Mock(sent_last_message=False))
        stream.protocol().data_received = self._handle
        protocol = PacedProtocol(self.pacer, stream, Mock())
        protocol.connection_made(Mock(is_closing=bool))
        return protocol

    def _handle(self, data: bytes) -> None:
        self.now += self.step_s
        self.handled.append(data)

    def flood(self) -> None:
        for _ in range(FLOOD):
            self.accept().data_received(b"flood")

    def resume(self) -> list[bytes]:
        """End the pause, and return the data that is handled before the next one."""
        ((pause_s, resume),) = self.timers
        self.timers.clear()
        self.handled.clear()
        self.now += pause_s
        resume()
        return self.handled


def test_handshakes_get_half_of_the_time_and_all_are_handled() -> None:
    scene = Scene()
    scene.flood()
    slices = [len(scene.handled)]
    while scene.timers:
        slices.append(len(scene.resume()))
    assert sum(slices) == FLOOD
    assert max(slices) * STEP_S < SLICE_S + STEP_S
    assert scene.now == pytest.approx(2 * FLOOD * STEP_S, abs=SLICE_S)


def test_pause_of_the_process_does_not_stop_handshakes_for_as_long() -> None:
    scene = Scene(step_s=60)
    scene.flood()
    assert [pause_s for pause_s, _ in scene.timers] == [PAUSE_MAX_S]


def test_another_host_waits_for_one_step_of_a_flood() -> None:
    scene = Scene()
    scene.flood()
    scene.accept("client").data_received(b"honest")
    scene.flood()
    assert scene.resume()[:2] == [b"flood", b"honest"]


def test_handshake_that_has_begun_goes_first_and_then_the_newest() -> None:
    scene = Scene()
    begun = scene.accept()
    begun.data_received(b"hello")
    scene.flood()
    begun.data_received(b"proof")
    scene.flood()
    scene.accept().data_received(b"newest")
    assert scene.resume()[:3] == [b"proof", b"newest", b"flood"]


def test_dialer_that_has_left_costs_nothing_but_its_last_words_are_read() -> None:
    scene = Scene()
    begun = scene.accept()
    begun.data_received(b"hello")
    scene.flood()
    begun.data_received(b"error")
    new = scene.accept()
    new.data_received(b"abandoned")
    assert begun.eof_received()
    assert not new.eof_received()
    new.connection_lost(None)
    assert scene.resume()[:2] == [b"error", b"flood"]
    begun._transport.close.assert_called_once_with()


def test_socket_is_not_read_again_and_again_while_it_waits() -> None:
    scene = Scene()
    scene.flood()
    slow = scene.accept()
    slow.data_received(b"a")
    slow.data_received(b"b")
    slow._transport.pause_reading.assert_called_once_with()
    assert scene.resume()[0] == b"ab"
    slow._transport.resume_reading.assert_called_once_with()


@pytest.mark.shows("G5")
def test_data_before_authentication_is_limited() -> None:
    protocol = Scene().accept()
    protocol.data_received(bytes(UNAUTHENTICATED_MAX_BYTES))
    protocol._stream.close.assert_not_called()
    protocol.data_received(b"x")
    protocol._stream.close.assert_called_once()


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
@pytest.mark.parametrize("has_certificates", [False, True], ids=["a secret", "certificates"])
def test_loop_turns_and_a_client_overtakes_a_real_flood(
    has_certificates: bool, plain: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 600.0)
    tls = Credentials(Authority(tmp_path).issue("node", HOST)) if has_certificates else None

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=tls)
        flood = [Raw(node.address) for _ in range(FLOOD)]
        await until(lambda: len(node.net._open_sockets) == FLOOD, "the flood is accepted")
        sessions: list[Any] = [pending._tls for pending in node.net._pending_handshakes._since]
        hello = tls_hello()
        for raw in flood:
            raw.socket.sendall(hello)
        opening = asyncio.ensure_future(open_client(env, Address.parse(node.address), client(), [SECRET], 30.0, tls))
        answered = [0]
        while answered[-1] < FLOOD:
            await asyncio.sleep(0)
            answered.append(sum(session._has_received_data for session in sessions))
        assert opening.done(), "the client had to wait for the whole flood"
        assert max(after - before for before, after in itertools.pairwise(answered)) < FLOOD / 2
        opening.result()[0].close()
        for raw in flood:
            raw.close()
        await node.stop()

    run(work, plain=plain)
