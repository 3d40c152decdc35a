"""Tests the peer mesh over real sockets: connecting, frame order, rejections and reconnects."""

from __future__ import annotations

import logging

import pytest

from tenure.cluster.net import dialer as dialer_module
from tenure.cluster.net import mesh as mesh_module
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.codec import frame
from tenure.cluster.protocol.limits import PEER_FRAME_MAX_BYTES
from tenure.runtime.errors import UsageError
from tests.cluster.net.support import Node, Raw, addresses, formed, mesh, run, until


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
@pytest.mark.parametrize("secret", [b"a long enough secret", None])
def test_three_nodes_connect_and_exchange_frames(plain: bool, secret: bytes | None) -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 3, secret=secret)
        await formed(nodes)
        for node in nodes:
            shared = frame(b"to all from " + node.address.encode())
            for other in nodes:
                if other is not node:
                    assert node.net.send(other.address, b"first")
                    assert node.net.send_encoded(other.address, shared)
        for node in nodes:
            for other in nodes:
                if other is not node:
                    want = [b"first", b"to all from " + other.address.encode()]
                    await until(lambda n=node, o=other, w=want: n.frames(o.address) == w, "both frames arrive in order")  # type: ignore[misc]
        for node in nodes:
            await node.stop()
        assert all(not node.net.connected() for node in nodes)

    run(work, plain=plain)


def test_large_and_small_frames_come_whole_and_in_order() -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 2)
        await formed(nodes)
        payloads = [
            bytes([number % 251]) * size for number, size in enumerate([1, PEER_FRAME_MAX_BYTES, 3, 100_000, 4])
        ]
        for payload in payloads:
            assert nodes[0].net.send(nodes[1].address, payload)
        await until(lambda: nodes[1].frames(nodes[0].address) == payloads, "all frames arrive")
        for node in nodes:
            await node.stop()

    run(work)


def test_a_payload_that_the_other_side_would_refuse_is_not_sent() -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 2)
        await formed(nodes)
        for wrong in (b"", bytes(PEER_FRAME_MAX_BYTES + 1)):
            with pytest.raises(ValueError, match="payload"):
                nodes[0].net.send(nodes[1].address, wrong)
        assert not nodes[0].net.send("127.0.0.1:1", b"to nobody")
        for node in nodes:
            await node.stop()

    run(work)


def test_a_node_that_comes_back_is_connected_again() -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 3)
        await formed(nodes)
        for gone in range(3):
            await nodes[gone].stop()
            name = nodes[gone].address
            await until(
                lambda n=name: not any(n in node.net.connected() for node in nodes),  # type: ignore[misc]
                "the peers notice the stopped node",
            )
            nodes[gone] = Node(env, name, [node.address for node in nodes])
            await nodes[gone].net.start()
            await formed(nodes)
        for node in nodes:
            ups = [entry for entry in node.events if entry[0] != "frame"]
            for peer in {entry[1] for entry in ups}:
                kinds = [entry[0] for entry in ups if entry[1] == peer]
                assert kinds == ["up", "down"] * (len(kinds) // 2) + ["up"] * (len(kinds) % 2)
            await node.stop()

    run(work)


def test_peers_connect_when_only_higher_id_can_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node with the lower id cannot dial its peer, so only the peer's own attempts succeed."""

    async def work(env: RealEnv) -> None:
        low, high = addresses(2)
        one, two = Node(env, low, [high]), Node(env, high, [low])
        call = dialer_module.Dialer._call
        monkeypatch.setattr(dialer_module.Dialer, "_call", lambda self: None if self.peer == high else call(self))
        await one.net.start()
        await two.net.start()
        await formed([one, two])
        assert two.net.send(low, b"up")
        assert one.net.send(high, b"down")
        await until(lambda: one.frames(high) and two.frames(low), "frames arrive in both directions")
        await one.stop()
        await two.stop()

    run(work)


def test_a_dropped_peer_is_closed_and_refused_and_may_be_added_again() -> None:
    async def work(env: RealEnv) -> None:
        one, two = await mesh(env, 2)
        await formed([one, two])
        one.net.drop_peer(two.address)
        assert one.events[-1] == ("down", two.address)
        assert not one.net.send(two.address, b"x")
        await until(lambda: ("down", one.address) in two.events, "the other side notices")
        one.net.add_peer(two.address)
        await formed([one, two])
        await one.stop()
        await two.stop()

    run(work)


def test_a_peer_removed_by_a_callback_gets_nothing_more() -> None:
    async def work(env: RealEnv) -> None:
        one, two = await mesh(env, 2)
        await formed([one, two])
        seen: list[bytes] = []

        def once(peer: str, payload: bytes) -> None:
            seen.append(payload)
            two.net.drop_peer(peer)

        two.net.on_frame = once
        one.net.send_encoded(two.address, frame(b"a") + frame(b"b"))
        await until(lambda: ("down", one.address) in two.events, "dropped")
        await until(lambda: ("down", two.address) in one.events, "noticed")
        assert seen == [b"a"]
        await one.stop()
        await two.stop()

    run(work)


def test_non_member_with_secret_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(3)
        one, two = Node(env, names[0], names[:2]), Node(env, names[1], names[:2])
        stranger = Node(env, names[2], names)
        for node in (one, two, stranger):
            await node.net.start()
        await formed([one, two])
        await until(lambda: caplog.text.count("code=member") >= 2, "logged on both sides")
        assert not stranger.net.connected()
        assert one.is_up(two.address)
        for node in (one, two, stranger):
            await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work)
    assert {record.name for record in caplog.records} >= {
        "tenure.cluster.net.node_network",
        "tenure.cluster.net.dialer",
    }


@pytest.mark.parametrize(
    ("code", "odd"),
    [
        ("cluster", {"cluster_id": b"D" * 16}),
        ("secret", {"secret": b"some other secret"}),
        ("dialer-lacks-secret", {"secret": None}),
        ("acceptor-lacks-secret", {"secret": None}),
    ],
)
def test_misconfigured_node_is_rejected_and_others_connect(
    code: str, odd: dict[str, bytes | None], caplog: pytest.LogCaptureFixture
) -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(3)
        # The node with the lowest id dials first, so its position makes it either the dialer or the acceptor.
        at = 0 if code == "dialer-lacks-secret" else 2
        nodes = [
            Node(env, name, names, **({"cluster_id": b"C" * 16} | (odd if number == at else {})))  # type: ignore[arg-type]
            for number, name in enumerate(names)
        ]
        for node in nodes:
            await node.net.start()
        friends = [node for node in nodes if node is not nodes[at]]
        await formed(friends)
        await until(
            lambda: (
                {"tenure.cluster.net.node_network", "tenure.cluster.net.dialer"}
                <= {record.name for record in caplog.records if f"code={code}" in record.getMessage()}
            ),
            "logged on both sides",
        )
        assert not nodes[at].net.connected()
        for node in nodes:
            await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work)
    assert "a long random secret" not in caplog.text


def test_a_second_process_with_the_same_id_is_refused_while_the_first_lives(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 2)
        await formed(nodes)
        one, two = nodes
        before = list(one.events)
        # The impostor has the second node's id and secret, but is a different process.
        impostor = Raw(one.address)
        with pytest.raises(Exception, match="another process is connected"):
            await impostor.shake(Hello("peer", two.address, b"I" * 16, info={"boot": b"other"}))
        impostor.close()
        assert one.events == before
        assert one.is_up(two.address)
        for node in nodes:
            await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work)
    assert "code=duplicate" in caplog.text


def test_a_peer_that_claims_this_nodes_own_id_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        (one,) = await mesh(env, 1)
        twin = Raw(one.address)
        with pytest.raises(Exception, match="this node's own"):
            await twin.shake(Hello("peer", one.address, b"I" * 16))
        twin.close()
        await one.stop()

    with caplog.at_level(logging.WARNING):
        run(work)
    assert "code=duplicate" in caplog.text


def test_own_alias_in_peer_list_is_logged_and_harmless(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        name = addresses(1)[0]
        alias = name.replace("127.0.0.1", "localhost")
        node = Node(env, name, [name, alias])
        await node.net.start()
        await until(lambda: "this node's own" in caplog.text, "logged")
        assert not node.net.connected()
        await node.stop()

    with caplog.at_level(logging.WARNING):
        run(work)


def test_unreachable_peers_are_logged_once_and_block_nothing(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialer_module, "RETRY_MAX_S", dialer_module.RETRY_MIN_S)

    async def work(env: RealEnv) -> None:
        names = addresses(3)
        nobody = "no-such-host.invalid:7101"
        broken = "a..b:7101"
        nodes = [Node(env, name, [*names, nobody, broken]) for name in names[:2]]
        for node in nodes:
            await node.net.start()
        await formed(nodes)
        links = [nodes[0].net._links[peer].dialer for peer in (names[2], broken)]
        await until(lambda: all(link._misses >= 4 for link in links), "several connection attempts fail")
        for peer in (names[2], broken):
            logged = [record for record in caplog.records if f"peer={peer} " in record.getMessage()]
            assert 1 <= len(logged) <= 2, "each node logs it once"
        for node in nodes:
            await node.stop()

    with caplog.at_level(logging.INFO):
        run(work)


def test_unresponsive_peer_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_module, "PEER_TIMEOUT_S", 0.3)
    monkeypatch.setattr(mesh_module, "PING_INTERVAL_S", 0.1)

    async def work(env: RealEnv) -> None:
        names = addresses(2)
        node = Node(env, names[0], names)
        await node.net.start()
        silent = Raw(node.address)
        await silent.shake(Hello("peer", names[1], b"S" * 16))
        await until(lambda: ("down", names[1]) in node.events, "closed when unresponsive")
        while await silent.read():
            pass
        silent.close()
        await node.stop()

    run(work)


@pytest.mark.parametrize("poison", [b"\xff\xff\xff\xff", (PEER_FRAME_MAX_BYTES + 1).to_bytes(4, "big")])
def test_a_peers_frame_over_the_limit_closes_it(poison: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(2)
        node = Node(env, names[0], names)
        await node.net.start()
        peer = Raw(node.address)
        await peer.shake(Hello("peer", names[1], b"S" * 16))
        await peer.send(frame(b"good") + poison)
        await until(lambda: ("down", names[1]) in node.events, "closed")
        assert node.frames(names[1]) == [b"good"]
        peer.close()
        await node.stop()

    with caplog.at_level(logging.INFO):
        run(work)
    assert f"reason=a frame of {int.from_bytes(poison, 'big')} bytes" in caplog.text


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_a_peer_that_does_not_read_is_closed_at_the_limit(
    plain: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.cluster.net.mesh.PEER_OUTPUT_BUFFER_MAX_BYTES", 1 << 20)

    async def work(env: RealEnv) -> None:
        names = addresses(2)
        node = Node(env, names[0], names)
        await node.net.start()
        peer = Raw(node.address)
        await peer.shake(Hello("peer", names[1], b"S" * 16))
        await until(lambda: node.is_up(names[1]), "connected")
        payload = bytes(100_000)
        sent = 0
        while node.net.send(names[1], payload):
            sent += len(payload)
            assert sent < 50 << 20, "the buffer limit was not enforced"
        await until(lambda: ("down", names[1]) in node.events, "closed")
        peer.close()
        await node.stop()

    with caplog.at_level(logging.INFO):
        run(work, plain=plain)
    assert "is not reading" in caplog.text


def test_invalid_peer_address_is_rejected() -> None:
    async def work(env: RealEnv) -> None:
        with pytest.raises(UsageError, match="no port"):
            Node(env, "127.0.0.1:7101", ["127.0.0.1"])

    run(work)


def test_accept_callback_can_reject_peer(caplog: pytest.LogCaptureFixture) -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(2)
        one = Node(env, names[0], names, accept=lambda hello: ("member", "not today") if hello.role == "peer" else None)
        two = Node(env, names[1], names)
        await one.net.start()
        await two.net.start()
        # The callback applies only to incoming connections, so stop this node from dialing.
        one.net._links[names[1]].dialer.rest(reached=False)
        await until(lambda: "not today" in caplog.text, "logged")
        await one.stop()
        await two.stop()

    with caplog.at_level(logging.WARNING):
        run(work)
