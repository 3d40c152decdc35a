"""Tests certificate validation, TLS error messages, and the channel binding (G6)."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509 import ObjectIdentifier
from cryptography.x509.oid import ExtendedKeyUsageOID

from tenure import connect
from tenure.cluster.net import open_client
from tenure.cluster.net.tls import Credentials, Tls, TlsFailure
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Hello
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.limits import PROTOCOL_VERSION, TLS_HANDSHAKE_MAX_BYTES
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, CoordinationError, UsageError
from tests.cluster.net.support import SECRET, Node, Raw, addresses, client, formed, mesh, run, shake_hands, until
from tests.support.certificates import HOST, Authority, options, resolve_names

BIG = 300_000


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"))


@pytest.fixture(scope="module")
def files(ours: Authority, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Tls]:
    theirs = Authority(tmp_path_factory.mktemp("theirs"), "theirs")
    return {
        "node": ours.issue("node", HOST),
        "client": ours.issue("client"),
        "expired": ours.issue("expired", HOST, ends_in=timedelta(seconds=-60)),
        "wrong ca": theirs.issue("client", HOST, ca=ours.ca),
        "wrong belief": ours.issue("unbelieving", HOST, ca=theirs.ca),
    }


@pytest.fixture(scope="module")
def credentials(files: dict[str, Tls]) -> dict[str, Credentials]:
    return {name: Credentials(tls) for name, tls in files.items()}


@pytest.fixture(params=[False, True], ids=["uvloop", "asyncio"])
def plain(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


async def opened(
    env: RealEnv, node: Node, tls: Credentials | None, secret: bytes | None = SECRET
) -> tuple[Connection, list[bytes]]:
    connection, _ = await open_client(
        env, Address.parse(node.address), client(), [] if secret is None else [secret], 8.0, tls
    )
    data: list[bytes] = []
    connection.on_data = data.append
    connection.on_closed = lambda reason: None
    return connection, data


async def is_served(env: RealEnv, node: Node, tls: Credentials) -> None:
    connection, data = await opened(env, node, tls)
    connection.write(b"x" * BIG)
    await until(lambda: sum(map(len, data)) == BIG, "an honest client is served")
    connection.close()


def test_peers_and_clients_communicate_over_tls(credentials: dict[str, Credentials], plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        nodes = await mesh(env, 3, tls=credentials["node"])
        await formed(nodes)
        one, two = nodes[0], nodes[2]
        assert one.net.send(two.address, b"a" * BIG)
        assert two.net.send(one.address, b"b" * BIG)
        await until(lambda: two.frames(one.address) == [b"a" * BIG], "the frame arrives")
        await until(lambda: one.frames(two.address) == [b"b" * BIG], "the frame arrives")
        await is_served(env, one, credentials["client"])
        await until(lambda: one.ends == ["closed by the other side"], "the client's disconnect is noticed")
        for node in nodes:
            await node.stop()

    run(work, plain=plain)


# For each misconfigured client: the error that it gets, and the message that the node logs.
CALLERS = {
    "wrong ca": ("alert unknown ca|rejected this side's", "certificate was rejected: unable to get|self-signed"),
    "expired": ("certificate expired", "certificate was rejected: certificate has expired"),
    "wrong belief": ("certificate was rejected", "unknown ca"),
    "only a secret": ("it requires a certificate, and a secret is not enough", "the other side has no certificate"),
}


@pytest.mark.shows("G6")
@pytest.mark.parametrize("how", CALLERS)
def test_bad_certificate_is_reported_on_both_sides(
    how: str, credentials: dict[str, Credentials], plain: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=credentials["node"])
        with pytest.raises(AuthenticationError, match=CALLERS[how][0]) as caught:
            await opened(env, node, credentials.get(how))
        assert "\n" not in str(caught.value)
        assert "--tls-ca" in caught.value.hint
        await until(lambda: f"handshake.refused address={HOST}:" in caplog.text, "the node logs it too")
        await is_served(env, node, credentials["client"])
        assert len(node.clients) == 1
        await node.stop()

    with caplog.at_level(logging.INFO, "tenure.cluster.net"):
        run(work, plain=plain)
    logged = [record.getMessage() for record in caplog.records if record.name == "tenure.cluster.net.node_network"]
    assert any(re.search(CALLERS[how][1], line) for line in logged), logged


def test_tls_client_rejects_plaintext_node(
    credentials: dict[str, Credentials], plain: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, secret=None)
        with pytest.raises(AuthenticationError, match="does not use TLS"):
            await opened(env, node, credentials["client"])
        await until(lambda: "the connecting side has a secret or a certificate" in caplog.text, "the node logs it too")
        await node.stop()

    with caplog.at_level(logging.INFO, "tenure.cluster.net"):
        run(work, plain=plain)


def test_client_with_a_certificate_rejects_a_node_with_only_a_secret(credentials: dict[str, Credentials]) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        with pytest.raises(AuthenticationError, match=r"certificate was rejected: self.signed") as caught:
            await opened(env, node, credentials["client"])
        assert "give certificates to all nodes and clients" in caught.value.hint
        await node.stop()

    run(work)


def test_client_rejects_certificate_for_another_host(ours: Authority, credentials: dict[str, Credentials]) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=Credentials(ours.issue("elsewhere", "10.9.8.7", "node-9.example")))
        with pytest.raises(AuthenticationError, match="IP address mismatch"):
            await opened(env, node, credentials["client"])
        await node.stop()

    run(work)


@pytest.mark.shows("G6")
@pytest.mark.shows("O28")
def test_certificate_acts_as_peer_only_for_a_host_that_it_names(
    credentials: dict[str, Credentials], caplog: pytest.LogCaptureFixture
) -> None:
    """Without a secret, only the certificate distinguishes a node from a client."""

    async def work(env: RealEnv) -> None:
        low, high = addresses(2)
        node = Node(env, low, [high], secret=None, tls=credentials["node"])
        await node.net.start()
        at, hello = Address.parse(low), Hello("peer", high, b"P" * 16)
        with pytest.raises(AuthenticationError, match=f"is not valid for the host '{HOST}'"):
            await open_client(env, at, hello, [], 30.0, credentials["client"])
        assert not node.events
        other = Node(env, high, [low], secret=None, tls=credentials["node"])
        await other.net.start()
        await until(lambda: node.is_up(high), "a certificate that names the host is all that a peer needs")
        await other.stop()
        await node.stop()

    run(work)


def test_tls_and_plaintext_peers_do_not_connect(
    credentials: dict[str, Credentials], caplog: pytest.LogCaptureFixture
) -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(3)
        nodes = [Node(env, name, names, tls=credentials["node"]) for name in names[:2]]
        odd = Node(env, names[2], names, secret=None)
        for node in (*nodes, odd):
            await node.net.start()
        await until(lambda: nodes[0].is_up(names[1]) and nodes[1].is_up(names[0]), "the TLS nodes are connected")
        await until(
            lambda: "requires a certificate" in caplog.text and "does not use TLS" in caplog.text,
            "all nodes log the reason",
        )
        assert not odd.events
        for node in (*nodes, odd):
            await node.stop()

    with caplog.at_level(logging.INFO, "tenure.cluster.net"):
        run(work)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_channel_binding_is_shared_and_unique(files: dict[str, Tls], version: ssl.TLSVersion) -> None:
    bindings = set()
    for _ in range(3):
        near, far = Credentials(files["client"]), Credentials(files["node"])
        near._contexts.dialing.maximum_version = near._contexts.dialing.minimum_version = version
        one, two = near.dialing(HOST), far.accepting()
        one.begin()
        for _ in range(4):
            if data := one.outgoing():
                two.receive(data)
            if data := two.outgoing():
                one.receive(data)
        assert one.done
        assert two.done
        assert one._open().version() == version.name.replace("_", ".")
        assert len(one.binding()) >= 12
        assert one.binding() == two.binding()
        bindings.add(one.binding())
    assert len(bindings) == 3


def test_connection_without_channel_binding_is_refused(
    credentials: dict[str, Credentials], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=credentials["node"])
        with pytest.raises(AuthenticationError, match="channel binding"):
            await opened(env, node, credentials["client"])
        await node.stop()

    monkeypatch.setattr(ssl.SSLObject, "get_channel_binding", lambda self, kind: None)
    run(work)


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1_1 is deprecated")
@pytest.mark.parametrize("old_side", ["dialing", "accepting"])
def test_tls_below_1_2_is_refused(files: dict[str, Tls], old_side: str) -> None:
    ends = {side: Credentials(files["node"]) for side in ("dialing", "accepting")}
    for side, end in ends.items():
        # Otherwise OpenSSL's own security level would refuse the old version, whatever tenure asks for.
        getattr(end._contexts, side).set_ciphers("DEFAULT:@SECLEVEL=0")
    old = getattr(ends[old_side]._contexts, old_side)
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(TlsFailure, match="protocol"):
        shake_hands(ends["dialing"], ends["accepting"])


@pytest.mark.parametrize("shared_names", [(), ("shop",)])
def test_common_name_is_ignored(tmp_path: Path, shared_names: tuple[str, ...]) -> None:
    authority = Authority(tmp_path)
    caller = Credentials(authority.issue("client"))
    caller.shared_names = frozenset(shared_names)
    # With a DNS name among the alternative names, OpenSSL would ignore the common name anyway.
    node = Credentials(authority.issue("node", "10.9.8.7", common_name="shop"))
    with pytest.raises(TlsFailure, match="not valid for 'shop'"):
        shake_hands(caller, node, "shop")


@pytest.mark.parametrize("usage", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_key_usage_decides_whether_a_certificate_can_dial_or_accept(tmp_path: Path, usage: ObjectIdentifier) -> None:
    authority = Authority(tmp_path)
    other = Credentials(authority.issue("other", HOST))
    restricted = Credentials(authority.restrict(authority.issue("restricted", HOST), usage))
    dialer, acceptor = (restricted, other) if usage == ExtendedKeyUsageOID.CLIENT_AUTH else (other, restricted)
    shake_hands(dialer, acceptor)
    with pytest.raises(TlsFailure, match="purpose"):
        shake_hands(acceptor, dialer)


@pytest.mark.parametrize(
    "payload",
    [
        b"\x16" * (TLS_HANDSHAKE_MAX_BYTES + 1),
        bytes.fromhex("16030100c8010000c40303") + bytes(500),
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16",
    ],
    ids=["oversized", "garbage", "http", "one byte"],
)
@pytest.mark.shows("G5")
def test_garbage_before_tls_is_closed(
    payload: bytes, credentials: dict[str, Credentials], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 0.3)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=credentials["node"])
        raw = Raw(node.address)
        await raw.send(payload)
        while await raw.read():
            pass
        raw.close()
        monkeypatch.undo()
        await is_served(env, node, credentials["client"])
        await node.stop()

    run(work)


def test_plaintext_client_gets_readable_tls_error(credentials: dict[str, Credentials]) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=credentials["node"])
        raw = Raw(node.address)
        await raw.send(frame(pack(["tenure", PROTOCOL_VERSION, "client", b"", "x", b"I" * 16, b"N" * 32, {}, 1])))
        assert unpack(await raw.frame())[:2] == ["error", "tls"]
        raw.close()
        await node.stop()

    run(work)


def test_shared_name_is_accepted_for_any_node(ours: Authority) -> None:
    async def work(env: RealEnv) -> None:
        shared, caller = Credentials(ours.issue("shared", "shop")), Credentials(ours.issue("caller"))
        shared.shared_names = frozenset({"shop"})
        nodes = await mesh(env, 2, tls=shared)
        await formed(nodes)
        caller.shared_names = frozenset({"other"})
        with pytest.raises(AuthenticationError, match=f"not valid for '{HOST}' or 'other'"):
            await opened(env, nodes[0], caller)
        caller.shared_names = frozenset({"other", "shop"})
        await is_served(env, nodes[0], caller)
        caller.shared_names = frozenset()
        at = Address.parse(nodes[0].address)
        connection, _ = await open_client(env, at, client(), [SECRET], 30.0, caller, server_name="shop")
        connection.close()
        for node in nodes:
            await node.stop()

    run(work)


@pytest.mark.shows("P18")
def test_name_in_the_certificate_counts_only_where_it_resolves_to(
    ours: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {"shop": ["10.9.8.7"]}
    resolve_names(monkeypatch, names)

    async def work(env: RealEnv) -> None:
        # Clients may share a certificate, so having the same one proves nothing.
        shared = Credentials(ours.issue("shared", "shop"))
        (node,) = await mesh(env, 1, tls=shared)
        with pytest.raises(AuthenticationError, match=f"not valid for '{HOST}'"):
            await opened(env, node, shared)
        await until(lambda: node.ends, "the client hangs up")
        await node.stop()
        names["shop"].append(HOST)
        (node,) = await mesh(env, 1, tls=shared)
        await is_served(env, node, Credentials(ours.issue("operator")))
        with pytest.raises(AuthenticationError, match="not valid for 'dialed'"):
            await open_client(env, Address.parse(node.address), client(), [SECRET], 30.0, shared, server_name="dialed")
        await node.stop()

    run(work)


def test_unix_sockets_have_no_tls(tmp_path: Path, credentials: dict[str, Credentials]) -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        path = Address(path=str(tmp_path / "door"))
        node = Node(env, name, listen=[Address.parse(name), path], tls=credentials["node"])
        await node.net.start()
        connection, _ = await open_client(env, path, client(), [SECRET], 30.0, credentials["client"])
        connection.close()
        await is_served(env, node, credentials["client"])
        await node.stop()

    run(work)


def test_files_that_cannot_be_used_are_named(files: dict[str, Tls], tmp_path: Path) -> None:
    good = files["node"]
    nothing = tmp_path / "nothing"
    nothing.write_text("hunter2")
    marked = tmp_path / "marked"
    marked.write_text(Path(good.ca).read_text(), encoding="utf-8-sig")
    encrypted = tmp_path / "encrypted"
    encrypted.write_text(
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIBvTBXBgkqhkiG9w0BBQ0wSjApBgkq\n-----END ENCRYPTED PRIVATE KEY-----\n"
    )
    wrong: list[tuple[Any, str]] = [
        (Tls("/no/such.pem", good.key, good.ca), "tls cert '/no/such.pem': No such file"),
        (Tls(good.cert, "/no/such.key", good.ca), "tls key '/no/such.key'"),
        (Tls(good.cert, good.key, "/no/ca.pem"), "tls ca '/no/ca.pem'"),
        (Tls(good.cert, files["client"].key, good.ca), "key values mismatch"),
        (Tls(str(nothing), good.key, good.ca), "cannot be used"),
        (Tls(good.cert, good.key, str(nothing)), "contains no certificate"),
        (Tls(good.cert, good.key, str(marked)), "begins with a byte order mark"),
        ("tls", "must be a tenure.cluster.Tls, not str"),
    ]
    for tls, text in wrong:
        with pytest.raises(UsageError) as caught:
            Credentials(tls)
        assert text in str(caught.value)
        assert "hunter2" not in str(caught.value)
        with pytest.raises(UsageError):
            connect("127.0.0.1:1", tls=tls)
    assert issubclass(UsageError, CoordinationError)
    assert options(good)[0] == "--tls-cert"


def test_tls_client_never_falls_back_to_plaintext(credentials: dict[str, Credentials]) -> None:
    """Otherwise a man-in-the-middle could strip TLS by replying in plaintext."""

    async def work(env: RealEnv) -> None:
        received: list[bytes] = []

        class Downgrader(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                transport.write(frame(pack(["10.0.0.2:7101", b"", b"N" * 16, b"n" * 32, b"", {}])))

            def data_received(self, data: bytes) -> None:
                received.append(data)

        server = await asyncio.get_running_loop().create_server(Downgrader, HOST, 0)
        at = Address(HOST, server.sockets[0].getsockname()[1])
        with pytest.raises(AuthenticationError, match="does not use TLS"):
            await open_client(env, at, client(), [], 30.0, credentials["client"])
        server.close()
        assert b"tenure" not in b"".join(received)
        assert all(data[:2] == b"\x16\x03" for data in received)

    run(work)


@pytest.mark.parametrize("host", [".example", "x" * 64 + ".example", "", "a..b"])
def test_invalid_host_name_raises_tls_failure(host: str, credentials: dict[str, Credentials]) -> None:
    with pytest.raises(TlsFailure, match="is not a valid host name for TLS"):
        credentials["client"].dialing(host).begin()
