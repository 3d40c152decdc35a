"""A stranger gets the address that a client dials, and forwards the client's handshake to a real node."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from ssl import SSLContext

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.handshake import _DIALER_LABEL, DialerHandshake, prove
from tenure.cluster.net.self_signed import SelfSignedCertificate, _dialing_context
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError
from tests.cluster.net.support import SECRET, Node, client, is_served, mesh, run, until
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("O25")

NAME = "shop"
PRIVATE = b"the arguments of a job"
FORGED = b"a request of the stranger"
SELF_SIGNED = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 "
    f"-subj /CN={NAME} -addext subjectAltName=DNS:{NAME} -keyout shop.pem -out shop.pem"
)


def issued(directory: Path) -> Tls:
    return Authority(directory).issue("replica", NAME)


def self_signed(directory: Path) -> Tls:
    """Return one file that is the certificate, the key and the authority."""
    if not shutil.which("openssl"):
        pytest.skip("requires openssl")
    subprocess.run(SELF_SIGNED.split(), cwd=directory, check=True, capture_output=True)
    path = str(directory / "shop.pem")
    return Tls(path, path, path)


@pytest.fixture(scope="module", params=[issued, self_signed])
def certificates(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Credentials]:
    """Return the certificate that all replicas share, and one that a stranger has made for the same name."""
    made = {owner: Credentials(request.param(tmp_path_factory.mktemp(owner))) for owner in ("group", "stranger")}
    made["group"].shared_names = frozenset({NAME})
    return made


class Relay:
    """Forwards one connection to a node.

    Attributes:
        seen: what it has forwarded, in either direction.
        to_node: its own connection to the node.
    """

    address: Address
    to_node: asyncio.StreamWriter
    seen = b""

    async def forward(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(1 << 16):
                self.seen += data
                target.write(data)
        target.close()


@asynccontextmanager
async def relay_to(node: Node, contexts: tuple[SSLContext, SSLContext] | None = None) -> AsyncIterator[Relay]:
    """With ``contexts``, the relay terminates the client's TLS connection, and opens another one to the node."""
    relay = Relay()
    dialing, accepting = contexts or (None, None)
    tasks = []
    at = Address.parse(node.address)

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_node, relay.to_node = await asyncio.open_connection(at.host, at.port, ssl=dialing)
        await asyncio.gather(relay.forward(from_client, relay.to_node), relay.forward(from_node, to_client))

    def accept(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.create_task(serve(from_client, to_client)))

    server = await asyncio.start_server(accept, HOST, 0, ssl=accepting)
    relay.address = Address(HOST, server.sockets[0].getsockname()[1])
    try:
        yield relay
    finally:
        server.close()
        await node.stop()
        await asyncio.gather(*tasks)


async def intercept(env: RealEnv, tls: Credentials | None) -> None:
    """Let a client talk through the relay, and check that the relay can neither read nor write."""
    (node,) = await mesh(env, 1, tls=tls)
    received: list[bytes] = []
    async with relay_to(node) as relay:
        connection, _ = await open_client(env, relay.address, client(), [SECRET], 30.0, tls)
        connection.on_data = lambda data: None
        connection.on_closed = lambda reason: None
        await until(lambda: node.clients, "the node accepts the client")
        node.clients[0].on_data = received.append
        connection.write(PRIVATE)
        await until(lambda: received, "the client's request arrives")
        relay.to_node.write(FORGED)
        await until(lambda: FORGED in received or node.ends, "the node takes the forged request or disconnects")
        connection.close()
    assert PRIVATE not in relay.seen
    assert received == [PRIVATE]


def test_with_only_a_secret_a_passthrough_works_but_can_neither_read_nor_write() -> None:
    run(lambda env: intercept(env, None))


@pytest.mark.shows("G6")
def test_with_only_a_secret_a_relay_with_its_own_certificate_is_refused() -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        async with relay_to(node, (_dialing_context(), SelfSignedCertificate(None)._context)) as relay:
            with pytest.raises(AuthenticationError, match="different secrets") as caught:
                await open_client(env, relay.address, client(), [SECRET], 30.0)
            assert "must not terminate TLS" in caught.value.hint
        assert not node.clients

    run(work)


@pytest.mark.shows("G6")
def test_node_refuses_that_relay_even_if_the_client_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_blindly(self: DialerHandshake, node_id: str, proof: bytes, shared: bytes) -> bytes:
        return prove(SECRET, _DIALER_LABEL, shared)

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        assert await is_served(env, node)
        async with relay_to(node, (_dialing_context(), SelfSignedCertificate(None)._context)) as relay:
            with pytest.raises(AuthenticationError, match="different secrets"):
                await open_client(env, relay.address, client(), [SECRET], 30.0)
        assert len(node.clients) == 1

    monkeypatch.setattr(DialerHandshake, "_answer_proof", answer_blindly)
    run(work)


def test_with_tls_a_passthrough_works_but_can_neither_read_nor_write(certificates: dict[str, Credentials]) -> None:
    run(lambda env: intercept(env, certificates["group"]))


@pytest.mark.shows("G6")
@pytest.mark.parametrize(("owner", "error"), [("stranger", "certificate was rejected"), ("group", "different secrets")])
def test_relay_that_terminates_tls_is_refused(certificates: dict[str, Credentials], owner: str, error: str) -> None:
    """Even the group's own certificate does not help, because the handshake is bound to the TLS connection."""

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=certificates["group"])
        contexts = certificates[owner]._contexts
        async with relay_to(node, (contexts.dialing, contexts.accepting)) as relay:
            with pytest.raises(AuthenticationError, match=error):
                await open_client(env, relay.address, client(), [SECRET], 30.0, certificates["group"])
        assert not node.clients

    run(work)


def test_self_signed_file_needs_no_name_for_the_address(tmp_path: Path) -> None:
    """So a survivor can be recovered although DNS no longer lists it."""

    async def work(env: RealEnv) -> None:
        files = self_signed(tmp_path)
        (node,) = await mesh(env, 1, tls=Credentials(files))
        connection, welcome = await open_client(
            env, Address.parse(node.address), client(), [SECRET], 30.0, Credentials(files)
        )
        assert welcome.node_id == node.address
        connection.close()
        await node.stop()

    run(work)
