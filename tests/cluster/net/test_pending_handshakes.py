"""Checks that unauthenticated connections are limited in number, size and time, and do not affect other clients."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import sys
import tracemalloc

import pytest

from tenure.cluster.net.handshake import NONCE_BYTES, AcceptorHandshake, DialerHandshake
from tenure.cluster.net.secrets import Secrets
from tenure.cluster.net.self_signed import SelfSignedCertificate
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello, Welcome
from tenure.cluster.platform.sockets import CONGESTED_AFTER
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.limits import HANDSHAKE_MAX_BYTES, PROTOCOL_VERSION
from tenure.runtime.address import Address
from tenure.runtime.logs import DISTINCT_MESSAGES_MAX, REPEAT_INTERVAL_S, LogThrottle
from tests.cluster.net.support import Node, Raw, addresses, client, is_served, mesh, opened, run, until

HOSTILE = {
    "4 GiB header": b"\xff\xff\xff\xff",
    "header over the cap": (HANDSHAKE_MAX_BYTES + 1).to_bytes(4, "big"),
    "HTTP": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "TLS": bytes.fromhex("16030100c8010000c40303") + bytes(100),
    "empty frame": frame(b""),
    "a number": frame(pack(7)),
    "deep": frame(b"\x91" * 2000 + b"\x01"),
    "wide": frame(b"\xdd\xff\xff\xff\xff"),
    "extension": frame(b"\xd6\xff\0\0\0\0"),
    "another version": frame(pack(["tenure", 99])),
    "two hellos": frame(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x", b"I" * 16, b"N" * 32, {}, 1])) * 2,
}


@pytest.mark.parametrize("role", ["client", "peer"])
def test_unauthenticated_hello_uses_bounded_memory(role: str) -> None:
    own = Hello("peer", "10.0.0.2:7101", b"N" * 16)
    hellos: list[Hello] = []

    def accepting() -> AcceptorHandshake:
        welcome = Welcome(own.node_id, b"", 0, "")
        return AcceptorHandshake(own, Secrets.of(b"s" * 16), bytes(NONCE_BYTES), hellos.append, lambda hello: welcome)

    waiting = [accepting() for _ in range(10)]
    hello = Hello(role, "10.0.0.1:7101", b"I" * 16, info={"peers": [[] for _ in range(11_000)]})
    payload = pack(
        [
            "tenure",
            PROTOCOL_VERSION,
            role,
            b"",
            hello.node_id,
            hello.incarnation,
            b"n" * NONCE_BYTES,
            dict(hello.info),
            1,
        ]
    )
    tracemalloc.start()
    try:
        for handshake in waiting:
            handshake.receive(payload)
        assert tracemalloc.get_traced_memory()[0] < len(waiting) * 4 * HANDSHAKE_MAX_BYTES
    finally:
        tracemalloc.stop()
    dialer, acceptor = DialerHandshake(hello, [b"s" * 16], b"n" * NONCE_BYTES), accepting()
    acceptor.receive(dialer.receive(acceptor.receive(dialer.start()) or b"") or b"")
    # A client's info is discarded. A peer's info is decoded once it has authenticated.
    assert [each.info for each in hellos] == [hello.info if role == "peer" else {}]


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
@pytest.mark.parametrize("what", HOSTILE)
def test_invalid_handshake_gets_error_and_is_closed(what: str, plain: bool, caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.secure()
        await raw.send(HOSTILE[what])
        message = unpack(await raw.frame())
        if message[0] != "error":
            message = unpack(await raw.frame())
        assert message[0] == "error"
        assert message[2].isprintable()
        while await raw.read():
            pass
        raw.close()
        assert await is_served(env, node)
        assert len(node.clients) == 1
        await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work, plain=plain)
    assert "handshake.refused" in caplog.text


@pytest.mark.parametrize("seed", range(5))
def test_random_bytes_do_no_harm(seed: int) -> None:
    rng = random.Random(seed)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        strangers = [Raw(node.address) for _ in range(10)]
        for raw in strangers:
            size = rng.choice((1, 3, 5, 100, HANDSHAKE_MAX_BYTES * 2))
            try:
                await raw.send(rng.randbytes(size))
            except OSError:
                continue  # The node closed the connection before all the data was sent.
        assert await is_served(env, node)
        for raw in strangers:
            raw.close()
        await node.stop()
        assert len(node.clients) == 1

    run(work)


def test_hello_sent_byte_by_byte_is_accepted() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.secure()
        hello = frame(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x", b"I" * 16, b"N" * 32, {}, 1]))
        assert raw.session is not None
        for byte in raw.session.encrypt(hello):
            await asyncio.to_thread(raw.socket.sendall, bytes([byte]))
        challenge = unpack(await raw.frame())
        assert challenge[0] == node.address
        raw.close()
        await node.stop()

    run(work)


def test_idle_connection_times_out(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 0.2)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        silent = [Raw(node.address) for _ in range(20)]
        for raw in silent:
            assert await raw.read() == b""
            raw.close()
        assert len(node.net._pending_handshakes) == 0
        monkeypatch.undo()
        assert await is_served(env, node)
        await node.stop()

    with caplog.at_level(logging.DEBUG, "tenure.cluster.net"):
        run(work)
    assert "no handshake within 0.2 s" in caplog.text


def test_stalled_handshake_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 0.2)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.secure()
        await raw.send(frame(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x", b"I" * 16, b"N" * 32, {}, 1])))
        while await raw.read():
            pass
        raw.close()
        await node.stop()

    run(work)


def test_idle_connection_flood_evicts_oldest(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.UNAUTHENTICATED_MAX", 20)
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 600.0)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        connection, data, _ = await opened(env, node.address)
        flood = []
        for number in range(60):
            flood.append(Raw(node.address))
            await until(
                lambda n=number: len(node.net._pending_handshakes) == min(n + 1, 20),  # type: ignore[misc]
                "the connections are accepted",
            )
        assert await flood[0].read() == b"", "the oldest connection is closed"
        connection.write(b"still here")
        await until(lambda: data == [b"still here"], "the authenticated client is still connected")
        assert await is_served(env, node)
        for raw in flood:
            raw.close()
        connection.close()
        await until(lambda: len(node.ends) == 2, "gone")
        await node.stop()

    with caplog.at_level(logging.DEBUG, "tenure.cluster.net"):
        run(work)
    assert "more than 20 connections are unauthenticated" in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.shows("Q24")
def test_flood_evicts_only_connections_of_its_own_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.UNAUTHENTICATED_MAX", 5)
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 600.0)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        slow = Raw(node.address)
        flood = [Raw(node.address, "127.0.0.2") for _ in range(20)]
        assert await flood[10].read() == b""
        await slow.shake(client())
        for raw in (slow, *flood):
            raw.close()
        await node.stop()
        assert not node.net._pending_handshakes._by_host

    run(work)


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.shows("Q24")
def test_flood_in_the_backlog_is_shed_and_another_host_behind_it_is_served(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.UNAUTHENTICATED_MAX", 5)
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 600.0)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        flood = [Raw(node.address, "127.0.0.2") for _ in range(6)]
        assert await flood[0].read() == b""
        flood += [Raw(node.address, "127.0.0.2") for _ in range(CONGESTED_AFTER + 1)]
        honest = Raw(node.address)
        await honest.shake(client())
        assert await flood[-1].read() == b"", "eviction would have kept the newest"
        for raw in (honest, *flood):
            raw.close()
        await node.stop()

    run(work)


@pytest.mark.shows("G5")
def test_a_client_with_the_node_id_of_a_peer_leaves_nothing_behind() -> None:
    async def work(env: RealEnv) -> None:
        mine, peer = addresses(2)
        node = Node(env, mine, [mine, peer])
        await node.net.start()
        raw = Raw(mine)
        await raw.shake(client(peer))
        await until(lambda: len(node.clients) == 1, "the client is accepted")
        raw.close()
        await until(lambda: len(node.ends) == 1, "the client has disconnected")
        assert not node.net._links[peer].claims
        await node.stop()

    run(work)


def test_remote_error_cannot_inject_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.secure()
        await raw.send(frame(pack(["error", "x\nCRITICAL raft.stopped\x1b[2J", "y\nCRITICAL raft.stopped\x1b[2J"])))
        await until(lambda: "handshake.refused address=127.0.0.1:" in caplog.text, "the refusal is logged")
        raw.close()
        await node.stop()

    with caplog.at_level(logging.DEBUG):
        run(work)
    assert all(message.isprintable() for message in caplog.messages)


def test_log_throttle_limits_repeated_and_distinct_messages() -> None:
    now = 0.0
    throttle = LogThrottle(lambda: now)
    assert throttle.should_log(("secret", "a"))
    assert not throttle.should_log(("secret", "a"))
    assert sum(throttle.should_log(("secret", str(number))) for number in range(1000)) == DISTINCT_MESSAGES_MAX - 1
    now = REPEAT_INTERVAL_S
    assert throttle.should_log(("secret", "a"))
    assert not throttle.should_log(("secret", "a"))


def test_removal_is_accepted_only_from_authenticated_peer() -> None:
    async def work(env: RealEnv) -> None:
        mine, other = addresses(2)
        removals: list[str] = []
        refusal = frame(pack(["error", "removed", "so it is"]))
        context = SelfSignedCertificate(None)._context
        impostor = socket.create_server(("127.0.0.1", Address.parse(other).port))

        impostor.settimeout(30.0)

        def lie() -> None:
            for _ in range(2):
                with context.wrap_socket(impostor.accept()[0], server_side=True) as caller:
                    caller.recv()
                    caller.sendall(refusal)

        one = Node(env, mine, [mine, other])
        one.net.on_removed = lambda peer, text: removals.append(f"{peer} says {text}")
        await one.net.start()
        # By the time the node dials again, it has read the first rejection.
        await asyncio.wait_for(asyncio.to_thread(lie), 30.0)
        impostor.close()
        believed, removals[:] = list(removals), []
        peer = Node(env, other, accept=lambda hello: ("removed", "so it is"))
        await peer.net.start()
        await until(lambda: bool(removals), "the real peer's removal report is accepted")
        await one.stop()
        await peer.stop()
        assert not believed
        assert removals[0] == f"{other} says so it is"

    run(work)
