"""Malicious clients that attack a node over real, blocking sockets."""

from __future__ import annotations

import os
import pickle
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tenure.cluster.net.handshake import NONCE_BYTES, DialerHandshake
from tenure.cluster.net.self_signed import SelfSignedSession
from tenure.cluster.platform.ports import Hello
from tenure.cluster.protocol.codec import frame, pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FRAME_MAX_BYTES, PROTOCOL_VERSION
from tenure.runtime.address import Address

TIMEOUT_S = 30.0


class Bomb:
    """An object that creates a directory when it is unpickled, which reveals any use of pickle."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return (os.mkdir, (str(self._path),))


def call(address: str) -> socket.socket:
    at = Address.parse(address)
    caller = socket.socket()
    # Use a small receive buffer, so that unread replies pile up on the node.
    caller.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    caller.settimeout(TIMEOUT_S)
    with _closed_on_error(caller):
        caller.connect((at.host, at.port))
    return caller


@contextmanager
def _closed_on_error(caller: socket.socket) -> Iterator[None]:
    try:
        yield
    except BaseException:
        caller.close()
        raise


def authenticated(address: str, number: int) -> tuple[socket.socket, int]:
    """Connect and complete a client handshake without a secret. Returns the socket and the epoch."""
    caller = call(address)
    hello = Hello("client", f"hostile:{number}", b"hostile%09d" % number)
    handshake = DialerHandshake(hello, [], os.urandom(NONCE_BYTES))
    with _closed_on_error(caller):
        caller.sendall(frame(handshake.start()))
        while not handshake.done:
            answer = handshake.receive(frame_of(caller))
            if answer is not None:
                caller.sendall(frame(answer))
    assert handshake.welcome is not None
    return caller, handshake.welcome.epoch


def frame_of(caller: socket.socket) -> bytes:
    """Read the next frame. Raises ConnectionError if the node has closed, or TimeoutError if it is too slow."""
    head = _exactly(caller, 4)
    return _exactly(caller, int.from_bytes(head, "big"))


def _exactly(caller: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = caller.recv(size - len(data))
        if not more:
            raise ConnectionError("closed")
        data += more
    return data


def messages(bomb: Path, rng: random.Random) -> list[bytes]:
    """Return malicious payloads to send in place of a handshake."""
    pickles = [pickle.dumps(Bomb(bomb), protocol) for protocol in (0, 2, 5)]
    hello = ["tenure", PROTOCOL_VERSION, "client", b"", "x", b"I" * 16, b"N" * 32, {}, 1]
    payloads = [*pickles, *map(frame, pickles), *(frame(pack([*hello[:7], {"info": bad}])) for bad in pickles)]
    payloads += [frame(b"\xc7" + bytes([len(bad) & 0xFF]) + b"\x01" + bad) for bad in pickles]
    payloads += [
        b"\xff\xff\xff\xff",
        b"\xff\xff\xff\xff" * 1000,
        b"\0\0\0\0" * 1000,
        frame(b"\xdd\xff\xff\xff\xff"),
        frame(b"\x91" * 3000),
    ]
    payloads += [frame(pack(hello)) * 20]
    payloads += [
        frame(pack(["tenure", PROTOCOL_VERSION, "peer", *hello[3:]])),
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x40\0" * 100,
    ]
    return payloads + [rng.randbytes(rng.choice((1, 5, 100, 5000))) for _ in range(20)]


def tls_hello() -> bytes:
    """Return the first message of a TLS handshake. It costs a stranger nothing, because it can be sent many times."""
    session = SelfSignedSession.dialing("127.0.0.1")
    session.begin()
    return session.outgoing()


def send_garbage(address: str, payload: bytes) -> socket.socket:
    """Connect and send data without waiting for a reply."""
    caller = call(address)
    with suppress(ConnectionError):
        caller.sendall(payload)
    return caller


def send_and_read(address: str, payload: bytes) -> bytes:
    """Send data, and return everything that the node sends until it closes. Raises TimeoutError if it stays open."""
    received = b""
    with call(address) as caller, suppress(ConnectionError):
        caller.sendall(payload)
        caller.shutdown(socket.SHUT_WR)
        while more := caller.recv(65536):
            received += more
    return received


def non_reading(address: str, number: int, pages: int) -> socket.socket:
    """Open an authenticated client that requests large replies and never reads them."""
    caller, epoch = authenticated(address, number)
    asked = [frame(pack([rid, epoch, [int(Op.LEASES), b"", b"", 0, 1000]])) for rid in range(1, pages + 1)]
    with suppress(ConnectionError):
        caller.sendall(b"".join(asked))
    return caller


def unfinished(address: str, number: int) -> socket.socket:
    """Open an authenticated client that sends a maximum-size frame without its last byte."""
    caller, _ = authenticated(address, number)
    with suppress(ConnectionError):
        caller.sendall(FRAME_MAX_BYTES.to_bytes(4, "big") + bytes(FRAME_MAX_BYTES - 1))
    return caller


def half_open(address: str) -> socket.socket:
    """Send the start of a hello, then shut down the sending side of the socket."""
    caller = call(address)
    with _closed_on_error(caller):
        caller.sendall(b"\0\0\0\x60\x98")
        caller.shutdown(socket.SHUT_WR)
    return caller


def refusal_of(received: bytes) -> str:
    """Return the code of the last error frame in the data, or an empty string."""
    code = ""
    while len(received) >= 4 and len(received) >= 4 + int.from_bytes(received[:4], "big"):
        size = int.from_bytes(received[:4], "big")
        message = unpack(received[4 : 4 + size])
        code = message[1] if message[0] == "error" else code
        received = received[4 + size :]
    return code
