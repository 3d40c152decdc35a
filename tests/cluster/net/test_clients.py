"""Tests client connections over real sockets: accepted, rejected, slow and disconnected clients."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import signal
import socket
import struct
from dataclasses import replace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.handshake import AcceptorHandshake
from tenure.cluster.net.handshake_stream import HandshakeStream
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Hello
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, ProtocolError, UsageError
from tests.cluster.net.support import SECRET, TIMEOUT_S, Node, Raw, addresses, client, mesh, opened, run, until


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_client_connects_and_exchanges_data(plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, cluster_id=b"C" * 16)
        connection, welcome = await open_client(env, Address.parse(node.address), client(), [SECRET], TIMEOUT_S)
        assert (welcome.node_id, welcome.cluster_id, welcome.epoch) == (node.address, b"C" * 16, 3)
        assert node.clients[0].hello == connection.hello == client()
        data: list[bytes] = []
        ends: list[str] = []
        connection.on_data = data.append
        connection.on_closed = ends.append
        heard_at = connection.heard_at
        blob = bytes(range(256)) * 20_000
        connection.write(blob)
        await until(lambda: b"".join(data) == blob, "echoed")
        assert connection.heard_at > heard_at
        assert node.clients[0].heard_at > heard_at
        connection.close("done")
        await until(lambda: ends and node.ends, "both ends are notified")
        assert (ends, node.ends) == (["done"], ["closed by the other side"])
        connection.write(b"nothing happens")
        await node.stop()

    run(work, plain=plain)


def test_push_immediately_after_welcome_is_not_lost() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)

        def push(connection: Connection) -> None:
            connection.on_data = lambda data: None
            connection.on_closed = node.ends.append
            connection.write(b"first")
            connection.write(b" words")

        node.net.on_client = push
        # Use a task, so that the loop runs between the handshake and setting the callbacks.
        task = asyncio.ensure_future(open_client(env, Address.parse(node.address), client(), [SECRET], TIMEOUT_S))
        await until(task.done, "open")
        connection, _ = task.result()
        data: list[bytes] = []
        connection.on_data = data.append
        await until(lambda: b"".join(data) == b"first words", "all data arrives")
        connection.close()
        await until(lambda: node.ends, "noticed")
        await node.stop()

    run(work)


def test_stopping_node_disconnects_clients() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        _, _, ends = await opened(env, node.address)
        node.clients[0].write(b"x" * 100_000)
        await node.stop()
        await until(lambda: ends, "notified")
        assert node.ends == ["this node is stopping"]

    run(work)


@pytest.mark.parametrize(
    ("hello", "secret", "error", "text"),
    [
        (client(cluster_id=b"D" * 16), SECRET, AuthenticationError, "different clusters"),
        (Hello("client", "c", b"short"), SECRET, UsageError, "incarnation"),
        (client(), b"", UsageError, "empty"),
    ],
)
def test_rejected_handshake_raises_matching_error(
    hello: Hello, secret: bytes | None, error: type[Exception], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, cluster_id=b"C" * 16)
        with pytest.raises(error, match=text):
            await open_client(env, Address.parse(node.address), hello, [] if secret is None else [secret], TIMEOUT_S)
        assert not node.clients
        if error is AuthenticationError:
            await until(
                lambda: "tenure.cluster.net.node_network" in {record.name for record in caplog.records},
                "logged by the node",
            )
            assert "tenure.cluster.net.connection" in {record.name for record in caplog.records}, "logged by the client"
        await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work)


def test_client_with_secret_rejects_node_without_secret() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=None)
        with pytest.raises(AuthenticationError, match="has none"):
            await open_client(env, Address.parse(node.address), client(), [SECRET], TIMEOUT_S)
        assert not node.clients
        await node.stop()

    run(work)


def test_refused_unresolvable_and_unresponsive_addresses() -> None:
    async def work(env: RealEnv) -> None:
        (free,) = addresses(1)
        with pytest.raises(OSError, match=r"[Rr]efused|Connect call failed"):
            await open_client(env, Address.parse(free), client(), [SECRET], TIMEOUT_S)
        for name in ("no-such-host.invalid:1", "a..b:1"):
            with pytest.raises(OSError, match=r".+"):
                await open_client(env, Address.parse(name), client(), [SECRET], TIMEOUT_S)
        # The kernel accepts this connection, but no process ever responds.
        with socket.create_server(("127.0.0.1", 0)) as silent:
            at = Address("127.0.0.1", silent.getsockname()[1])
            with pytest.raises(TimeoutError, match=r"within 0\.2 s"):
                await open_client(env, at, client(), [SECRET], 0.2)

    run(work)


@pytest.mark.shows("U9")
@pytest.mark.parametrize("secret", [None, SECRET], ids=["plain", "TLS"])
@pytest.mark.parametrize("finishes", [True, False])
def test_node_that_has_responded_gets_longer_for_its_handshake(
    secret: bytes | None, finishes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.net.connection.HANDSHAKE_TIMEOUT_S", TIMEOUT_S if finishes else 1.5)
    receive = HandshakeStream.data_received

    def receive_late(stream: HandshakeStream, data: bytes) -> None:
        is_last_message = isinstance(stream.handshake, AcceptorHandshake) and stream.other is not None
        if not is_last_message:
            receive(stream, data)
        elif finishes:
            stream.env.call_later(1.5, receive, stream, data)

    monkeypatch.setattr(HandshakeStream, "data_received", receive_late)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=secret)
        node.hello = replace(node.hello, info={"silence_ms": 2500})
        opening = open_client(env, Address.parse(node.address), client(), [secret] if secret else [], 1.0)
        if finishes:
            connection, welcome = await opening
            connection.close("done")
            assert welcome.election_timeout_s == 2.5
        else:
            with pytest.raises(TimeoutError, match=r"handshake with .* within 1\.5 s"):
                await opening
        await node.stop()

    run(work)


@pytest.mark.parametrize(
    ("answer", "secrets", "error"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", [], ProtocolError),
        (b"\0\0\0\1\x05", [], ProtocolError),
        # An answer without TLS may also come from a node that has no secret.
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", [SECRET], AuthenticationError),
        (b"", [SECRET], OSError),
    ],
)
def test_non_tenure_server_is_detected(answer: bytes, secrets: list[bytes], error: type[Exception]) -> None:
    async def work(env: RealEnv) -> None:
        async def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(10)
            writer.write(answer)
            writer.close()
            await writer.wait_closed()

        server = await asyncio.start_server(reply, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        # uvloop cannot close while a server is open, so a failure would otherwise hang.
        with contextlib.closing(server), pytest.raises(error):
            await open_client(env, Address("127.0.0.1", port), client(), secrets, TIMEOUT_S)

    run(work)


def test_a_cancelled_caller_leaves_nothing_open() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        for turns in range(12):
            task = asyncio.ensure_future(open_client(env, Address.parse(node.address), client(), [SECRET], TIMEOUT_S))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await until(task.done, "over")
            if not task.cancelled() and task.exception() is None:
                task.result()[0].close()
        await until(lambda: len(node.net._open_sockets) == 0, "every socket is gone")
        await node.stop()

    run(work)


def test_connection_limit_rejects_clients_but_not_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.node_network.CONNECTIONS_MAX", 2)

    async def work(env: RealEnv) -> None:
        names = addresses(2)
        one, two = Node(env, names[0], names), Node(env, names[1], names)
        await one.net.start()
        kept = [await opened(env, one.address) for _ in range(2)]
        with pytest.raises(ConnectionRefusedError, match="its limit of 2 connections"):
            await open_client(env, Address.parse(one.address), client(), [SECRET], TIMEOUT_S)
        await two.net.start()
        await until(lambda: one.is_up(two.address), "the peer is accepted despite the client limit")
        kept[0][0].close()
        await until(lambda: len(one.ends) == 1, "one client has disconnected")
        connection, _, _ = await opened(env, one.address)
        connection.close()
        kept[1][0].close()
        await until(lambda: len(one.ends) == 3, "all clients have disconnected")
        await one.stop()
        await two.stop()

    run(work)


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_a_client_that_does_not_read_is_closed_at_the_limit(
    plain: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.cluster.net.connection.OUTPUT_BUFFER_MAX_BYTES", 1 << 20)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        lazy = Raw(node.address)
        await lazy.shake(client())
        await until(lambda: node.clients, "the client is accepted")
        connection, other = node.clients[0], await opened(env, node.address)
        for _ in range(500):
            connection.write(bytes(100_000))
        await until(lambda: node.ends, "closed")
        assert "is not reading" in node.ends[0]
        other[0].write(b"still served")
        await until(lambda: other[1] == [b"still served"], "other clients are still served")
        other[0].close()
        lazy.close()
        await until(lambda: len(node.ends) == 2, "gone")
        await node.stop()

    with caplog.at_level(logging.DEBUG, "tenure.cluster.net"):
        run(work, plain=plain)
    assert "client.disconnected" in caplog.text


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_many_replies_to_a_client_that_has_gone_log_nothing(plain: bool, caplog: pytest.LogCaptureFixture) -> None:
    """A Raft leader that resumes after a pause replies to all pending requests, even if their clients are gone."""

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.shake(client())
        await until(lambda: node.clients, "the client is accepted")
        # With a linger time of 0, closing the socket resets the connection.
        raw.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raw.close()
        # Write without yielding to the loop, so that the node has not yet noticed the disconnect.
        for _ in range(50):
            node.clients[0].write(b"reply")
        await until(lambda: node.ends, "noticed")
        await node.stop()

    run(work, plain=plain)
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_writes_do_not_overtake_buffered_data(plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        connection, data, _ = await opened(env, node.address)
        theirs, written = node.clients[0], list[bytes]()

        def write(size: int) -> None:
            written.append(env.entropy(size))
            theirs.write(written[-1])

        def read(piece: bytes) -> None:
            data.append(piece)
            # The socket has room again, but its transport has not noticed yet.
            if theirs.unsent():
                write(10)

        connection.on_data = read
        while theirs.unsent() < 1 << 20:
            write(100_003)
        await until(lambda: sum(map(len, data)) >= sum(map(len, written)), "read")
        assert hash(b"".join(data)) == hash(b"".join(written))
        connection.close()
        await node.stop()

    run(work, plain=plain)


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_a_reply_to_a_client_that_has_reset_raises_no_sigpipe(plain: bool) -> None:
    """A program that embeds a node does not necessarily ignore SIGPIPE."""
    signals: list[int] = []

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.shake(client())
        await until(lambda: node.clients, "the client is accepted")
        node.clients[0].write(b"an earlier reply")
        raw.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raw.close()
        node.clients[0].write(b"reply")
        await until(lambda: node.ends, "noticed")
        await node.stop()

    before = signal.signal(signal.SIGPIPE, lambda number, frame: signals.append(number))
    try:
        run(work, plain=plain)
    finally:
        signal.signal(signal.SIGPIPE, before)
    assert not signals


def test_nothing_is_sent_after_partially_dropped_frame() -> None:
    """The socket accepts part of a frame. asyncio then fails to send the rest, drops it, and closes only later."""

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=None)
        raw = Raw(node.address)
        await raw.shake(client(), None)
        await until(lambda: node.clients, "the client is accepted")
        theirs: Any = node.clients[0]
        theirs.write(b"a")
        failing = Mock(send=Mock(side_effect=OSError(errno.ENOBUFS, "No buffer space available")))
        with patch.object(theirs.transport, "_sock", failing):
            theirs.write(b"b" * (12 << 20))
        assert failing.send.called
        received = bytearray()
        raw.socket.settimeout(0.05)
        for _ in range(2):
            with contextlib.suppress(TimeoutError):
                while piece := raw.socket.recv(1 << 20):
                    received += piece
            theirs.write(b"c")
        raw.close()
        await node.stop()
        assert set(received) == set(b"ab")

    run(work, plain=True)
