"""This release connects to the first one over TLS, in both directions and in both modes.

The keys of a TLS session are random, so its bytes cannot be stored. Instead, ``FirstRelease`` is a second
implementation of the handshake, which imports nothing from tenure, and replays the stored messages with new proofs.
Treat it like a stored sample, and never adapt it to a change of the product.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import socket
import ssl
from pathlib import Path
from typing import Any, Final

import msgpack
import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.tls import Credentials, Tls
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.address import Address
from tests.cluster.net.support import SECRET, TIMEOUT_S, Node, addresses, client, run
from tests.formats.samples import stored
from tests.support.certificates import HOST, Authority

pytestmark = [pytest.mark.quick, pytest.mark.shows("S8")]

ACCEPTOR: Final = b"tenure handshake 1: acceptor\0"
DIALER: Final = b"tenure handshake 1: dialer\0"
PROOF: Final = 4

each_mode = pytest.mark.parametrize(
    ("has_certificates", "version"),
    [(False, ssl.TLSVersion.TLSv1_3), (True, ssl.TLSVersion.TLSv1_3), (True, ssl.TLSVersion.TLSv1_2)],
    ids=["secret", "certificates", "certificates-over-TLS-1.2"],
)


def stored_message(name: str) -> Any:
    return msgpack.unpackb(bytes.fromhex(stored(1)["samples"][name]))


def send(connection: ssl.SSLSocket, message: list[Any]) -> None:
    payload = msgpack.packb(message)
    connection.sendall(len(payload).to_bytes(4, "big") + payload)


def receive(connection: ssl.SSLSocket) -> Any:
    def read(size: int) -> bytes:
        data = b""
        while len(data) < size:
            piece = connection.recv(size - len(data))
            assert piece, "the other side has closed the connection"
            data += piece
        return data

    return msgpack.unpackb(read(int.from_bytes(read(4), "big")))


class FirstRelease:
    """Without ``has_certificates``, only an acceptor presents the certificate in ``files``, and nobody verifies it."""

    def __init__(self, files: Tls, has_certificates: bool, version: ssl.TLSVersion) -> None:
        self._files = files
        self._has_certificates = has_certificates
        self._version = version

    def _context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = context.maximum_version = self._version
        context.set_ecdh_curve("prime256v1")
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED if self._has_certificates else ssl.CERT_NONE
        context.load_verify_locations(self._files.ca)
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0
        if self._has_certificates or protocol == ssl.PROTOCOL_TLS_SERVER:
            context.load_cert_chain(self._files.cert, self._files.key)
        return context

    def _transcript(self, connection: ssl.SSLSocket, hello: list[Any], challenge: list[Any]) -> bytes:
        if self._has_certificates:
            binding = connection.get_channel_binding("tls-unique")
        else:
            own = ssl.PEM_cert_to_DER_cert(Path(self._files.cert).read_text())
            certificate = own if connection.server_side else connection.getpeercert(binary_form=True)
            binding = b"tls-server-end-point:" + hashlib.sha256(certificate or b"").digest()
        transcript: bytes = msgpack.packb([hello, challenge[:PROOF] + challenge[PROOF + 1 :], binding])
        return transcript

    def dial(self, address: Address) -> Any:
        """Return the welcome."""
        plain = socket.create_connection((address.host, address.port), TIMEOUT_S)
        with self._context(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(plain) as connection:
            hello = stored_message("hello")
            send(connection, hello)
            challenge = receive(connection)
            transcript = self._transcript(connection, hello, challenge)
            assert challenge[PROOF:][:1] == [hmac.digest(SECRET, ACCEPTOR + transcript, "sha256")], challenge
            send(connection, [hmac.digest(SECRET, DIALER + transcript, "sha256")])
            return receive(connection)

    def accept(self, listener: socket.socket) -> None:
        plain, _ = listener.accept()
        plain.settimeout(TIMEOUT_S)
        with self._context(ssl.PROTOCOL_TLS_SERVER).wrap_socket(plain, server_side=True) as connection:
            hello, challenge = receive(connection), stored_message("challenge")
            assert hello[:2] == stored_message("hello")[:2]
            transcript = self._transcript(connection, hello, challenge)
            challenge[PROOF] = hmac.digest(SECRET, ACCEPTOR + transcript, "sha256")
            send(connection, challenge)
            assert receive(connection) == [hmac.digest(SECRET, DIALER + transcript, "sha256")]
            send(connection, stored_message("welcome"))
            assert not connection.recv(1)


@each_mode
def test_node_accepts_the_first_release(has_certificates: bool, version: ssl.TLSVersion, tmp_path: Path) -> None:
    files = Authority(tmp_path).issue("node", HOST)
    (address,) = addresses(1)

    async def scenario(env: RealEnv) -> None:
        await Node(env, address, tls=Credentials(files, is_node=True) if has_certificates else None).net.start()
        welcome = await asyncio.to_thread(FirstRelease(files, has_certificates, version).dial, Address.parse(address))
        assert welcome == [0, 3, address]

    run(scenario)


@each_mode
def test_client_connects_to_the_first_release(has_certificates: bool, version: ssl.TLSVersion, tmp_path: Path) -> None:
    files = Authority(tmp_path).issue("node", HOST)

    async def connect(env: RealEnv, port: int) -> None:
        credentials = Credentials(files) if has_certificates else None
        connection, welcome = await open_client(env, Address(HOST, port), client(), [SECRET], TIMEOUT_S, credentials)
        connection.close()
        assert [0, welcome.epoch, welcome.leader] == stored_message("welcome")

    async def scenario(env: RealEnv) -> None:
        with socket.create_server((HOST, 0)) as listener:
            listener.settimeout(TIMEOUT_S)
            accepting = asyncio.to_thread(FirstRelease(files, has_certificates, version).accept, listener)
            await asyncio.gather(accepting, connect(env, listener.getsockname()[1]))

    run(scenario)
