"""A stranger cannot make one step of a handshake expensive. Raft runs on the same event loop."""

from __future__ import annotations

import asyncio
import os
import ssl
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake
from tenure.cluster.net.self_signed import SelfSignedCertificate
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.protocol.codec import frame, unpack
from tenure.cluster.protocol.limits import TLS_HANDSHAKE_MAX_RECORDS
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError
from tests.cluster.net.support import SECRET, Raw, client, mesh, run
from tests.docs.support_terminals import needs
from tests.support.certificates import HOST, Authority, options

pytestmark = pytest.mark.shows("G5")

# The ClientHello, ChangeCipherSpec and Finished.
RECORDS_OF_TLS = 3
# The system's configuration may hide the fault by removing the slow groups, and OpenSSL reads it only once.
ACCEPTOR = """
import socket, sys
from tenure.cluster.net.self_signed import SelfSignedCertificate
from tenure.cluster.net.tls import Credentials, Tls, TlsFailure

identity = Credentials(Tls(*sys.argv[2::2])) if sys.argv[1:] else SelfSignedCertificate(None)
session = identity.accepting()
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    with server.accept()[0] as stranger:
        try:
            session.receive(stranger.recv(65536))
            print("answered")
        except TlsFailure:
            print("refused")
"""


@pytest.mark.parametrize(("group", "outcome"), [("P-256", "answered"), ("ffdhe8192", "refused")])
@pytest.mark.parametrize("has_certificate", [False, True])
def test_stranger_cannot_choose_a_slow_key_exchange(
    tmp_path: Path, has_certificate: bool, group: str, outcome: str
) -> None:
    needs("openssl")
    files = options(Authority(tmp_path).issue("node", HOST)) if has_certificate else []
    environ = os.environ | {"OPENSSL_CONF": os.devnull}
    command = [sys.executable, "-c", ACCEPTOR, *files]
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as acceptor:
        assert acceptor.stdout is not None
        address = f"127.0.0.1:{int(acceptor.stdout.readline())}"
        stranger = ["openssl", "s_client", "-connect", address, "-tls1_3", "-groups", group]
        subprocess.run(stranger, env=environ, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        assert acceptor.stdout.read() == f"{outcome}\n"


@pytest.mark.parametrize("excess", [0, 1])
def test_records_before_authentication_are_limited(excess: int) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        raw = Raw(node.address)
        await raw.secure()
        hello = frame(DialerHandshake(client(), [], bytes(NONCE_BYTES)).start())
        single_bytes = TLS_HANDSHAKE_MAX_RECORDS - RECORDS_OF_TLS - 1 + excess
        for at in range(single_bytes):
            await raw.send(hello[at : at + 1])
        await raw.send(hello[single_bytes:])
        if excess:
            assert await raw.read() == b""
        else:
            assert unpack(await raw.frame())[0] == node.address
        raw.close()
        await node.stop()

    run(work)


def test_dialer_refuses_a_stranger_that_sends_session_tickets() -> None:
    """Tickets and key updates carry no data, so no limit on the handshake's messages would stop a stream of them."""
    context = SelfSignedCertificate(None)._context
    context.num_tickets = 2

    async def work(env: RealEnv) -> None:
        has_left = asyncio.Event()

        async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError, ssl.SSLError):
                await reader.read()
            writer.transport.abort()
            has_left.set()

        server = await asyncio.start_server(listen, HOST, 0, ssl=context)
        try:
            with pytest.raises(AuthenticationError, match="TLS message without data"):
                await open_client(env, Address(HOST, server.sockets[0].getsockname()[1]), client(), [SECRET], 10.0)
            await has_left.wait()
        finally:
            server.close()

    run(work)
