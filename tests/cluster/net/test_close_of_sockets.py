"""Checks that a stopping node does not wait forever for sockets that never report their close."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import selectors
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import tenure
from tenure.cli.child_process import free_ports
from tenure.cluster.net import open_client, stream
from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake
from tenure.cluster.net.handshake_stream import HandshakeStream, TlsLayer
from tenure.cluster.net.stream import OpenSockets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.runtime.address import Address
from tests.cluster.net.support import SECRET, TIMEOUT_S, client, run, until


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


def _after_turns(turns: int, call: Callable[[], object]) -> None:
    """Call ``call`` when the event loop has made this many turns."""
    if turns:
        asyncio.get_running_loop().call_soon(_after_turns, turns - 1, call)
    else:
        call()


@pytest.mark.shows("T10")
def test_certificate_thread_that_ends_after_its_dial_was_cancelled_writes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Cancel in every turn of the event loop. uvloop then closes the socket without telling the protocol."""
    connection_made = TlsLayer.connection_made
    tested_thread = threading.current_thread()

    def wait_for_the_reply(layer: TlsLayer, transport: Any) -> None:
        connection_made(layer, transport)
        if threading.current_thread() is tested_thread and not transport.is_closing():
            with selectors.DefaultSelector() as selector:
                selector.register(transport.get_extra_info("socket"), selectors.EVENT_READ)
                assert selector.select(TIMEOUT_S)

    def read_at_once(turns: int, _: str, read: Callable[[], object], done: Callable[[None], None]) -> Any:
        read()
        return asyncio.get_running_loop().call_soon(_after_turns, turns, partial(done, None))

    async def work(env: RealEnv) -> None:
        tasks_before = len(asyncio.all_tasks())
        for cancel_after, end_after in itertools.product(range(12), range(3)):
            monkeypatch.setattr(env, "on_tls_thread", partial(read_at_once, end_after))
            dial = asyncio.ensure_future(open_client(env, Address.parse(address), client(), [SECRET], TIMEOUT_S))
            _after_turns(cancel_after, dial.cancel)
            with contextlib.suppress(asyncio.CancelledError):
                connection, _ = await dial
                connection.close()
        await until(lambda: len(asyncio.all_tasks()) <= tasks_before, "the cancelled attempts end")

    monkeypatch.setattr(TlsLayer, "connection_made", wait_for_the_reply)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with tenure.join(address, single=True, ephemeral=True, secret=SECRET):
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
