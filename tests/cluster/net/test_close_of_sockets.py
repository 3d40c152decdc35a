"""Checks that a stopping node does not wait forever for sockets that never report their close."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tenure.cluster.net import stream
from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake
from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.net.stream import OpenSockets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tests.cluster.net.support import run


class Closed(asyncio.Transport):
    """A transport that was closed before ``connection_made``, and so never calls ``connection_lost``."""

    def __init__(self) -> None:
        super().__init__()
        self.aborted = False

    def abort(self) -> None:
        self.aborted = True


def test_cancelled_dial_is_not_tracked_as_open() -> None:
    """If a dial is cancelled while it connects, uvloop calls ``connection_made`` but never ``connection_lost``."""

    async def work(env: RealEnv) -> None:
        open_sockets = OpenSockets()
        handshake = DialerHandshake(
            Hello("peer", "127.0.0.1:1", b"i" * 16), [], env.entropy(NONCE_BYTES), expect="127.0.0.1:2"
        )
        pending = HandshakeStream(env, handshake, _never, lambda pending: None, open_sockets=open_sockets)
        pending.close("not needed any more", abort=True)
        transport = Closed()
        pending.connection_made(transport)
        assert transport.aborted
        assert not len(open_sockets)

    run(work)


def test_waiting_for_sockets_times_out(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(stream, "CLOSE_TIMEOUT_S", 0.05)

    async def work(env: RealEnv) -> None:
        open_sockets = OpenSockets()
        sockets = [Closed(), Closed()]
        for each in sockets:
            open_sockets.add(each)
        waiting = asyncio.ensure_future(open_sockets.wait_closed())
        open_sockets.discard(sockets[0])
        await waiting
        assert "net.close_timeout count=1" in caplog.text
        open_sockets.discard(sockets[1])
        caplog.clear()
        await open_sockets.wait_closed()
        assert not caplog.text

    run(work)


def _never(*arguments: Any) -> None:
    raise AssertionError(f"not to be called: {arguments}")
