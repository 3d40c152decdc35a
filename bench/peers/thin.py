"""A minimal client for each system, with plain sockets, one thread and one request in flight per connection.

    python -m bench.peers.thin SYSTEM ADDRESS CONNECTIONS SECONDS

It repeatedly acquires and releases a new name, and sends only the requests that any client would need. This module
connects and builds the requests. ``bench/pairs.c`` sends them, because Python would be slower than the fastest servers.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack
from typing import Any, Protocol

from bench.build import compiled
from bench.group import greet
from tenure.cluster.protocol.codec import frame, pack
from tenure.cluster.protocol.codes import Op
from tenure.core.values import Outcome

LEASE_MS = 60_000
WARM_UP_S = 0.4
# Placeholders in a request that bench/pairs.c fills in.
NUMBER = b"########"
TOKEN = int.from_bytes(b"$$$$$$$$", "big")


class Wire(Protocol):
    """The two requests of one connection."""

    def acquire(self, name: bytes) -> bytes: ...
    def release(self, name: bytes) -> bytes: ...


def check(succeeded: bool, data: bytes) -> bool:
    if not succeeded:
        raise RuntimeError(f"request failed: {data[:200]!r}")
    return True


class Echo:
    """A baseline without a lock, which shows the cost of the client, the kernel and an event loop."""

    def __init__(self, connection: socket.socket) -> None:
        pass

    def acquire(self, name: bytes) -> bytes:
        return name.ljust(64)

    release = acquire


class Tenure:
    def __init__(self, connection: socket.socket) -> None:
        welcome = greet(connection)
        assert welcome is not None
        self._epoch = welcome.epoch
        self._id = os.urandom(4).hex().encode() + NUMBER

    def acquire(self, name: bytes) -> bytes:
        return frame(pack([1, self._epoch, [Op.ACQUIRE, self._id, name, LEASE_MS, 1, 0, 0, b"", b""]]))

    def release(self, name: bytes) -> bytes:
        return frame(pack([2, self._epoch, [Op.RELEASE, self._id, name, TOKEN, Outcome.COMPLETED]]))


class Redis:
    """The two commands of redis-py's ``Lock``."""

    RELEASE = b"if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"

    def __init__(self, connection: socket.socket) -> None:
        connection.sendall(self._command(b"SCRIPT", b"LOAD", self.RELEASE))
        self._script = connection.recv(4096).split()[1]
        self._token = os.urandom(16).hex().encode()

    def _command(self, *words: bytes) -> bytes:
        return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)

    def acquire(self, name: bytes) -> bytes:
        return self._command(b"SET", name, self._token, b"NX", b"PX", b"%d" % LEASE_MS)

    def release(self, name: bytes) -> bytes:
        return self._command(b"EVALSHA", self._script, b"1", name, self._token)


class ZooKeeper:
    """An ephemeral node, created and deleted."""

    def __init__(self, connection: socket.socket) -> None:
        hello = struct.pack(">iqiqi16s?", 0, 0, LEASE_MS, 0, 16, b"", False)
        connection.sendall(frame(hello))
        check(len(connection.recv(4096)) > 20, b"the session was refused")

    def acquire(self, name: bytes) -> bytes:
        world = struct.pack(">iii5si6s", 1, 31, 5, b"world", 6, b"anyone")
        return frame(
            struct.pack(">iii", 1, 1, len(name) + 1) + b"/" + name + struct.pack(">i", 0) + world + struct.pack(">i", 1)
        )

    def release(self, name: bytes) -> bytes:
        return frame(struct.pack(">iii", 2, 2, len(name) + 1) + b"/" + name + struct.pack(">i", -1))


def varint(value: int) -> bytes:
    data = b""
    while value > 127:
        data += bytes([value & 127 | 128])
        value >>= 7
    return data + bytes([value])


def field(number: int, value: int | bytes) -> bytes:
    """One field of a protobuf message."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


class Etcd:
    """A hand-written gRPC client. One transaction creates the key if absent, and another deletes it if unchanged."""

    def __init__(self, connection: socket.socket) -> None:
        self._stream = -1
        # Make the flow control window large enough that it is never exhausted.
        connection.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + self._part(4, 0, b"")
            + self._part(8, 0, struct.pack(">I", 1 << 30), 0)
        )
        self._lease = int.from_bytes(os.urandom(4), "big") + 1
        connection.sendall(
            self._call(b"/etcdserverpb.Lease/LeaseGrant", field(1, LEASE_MS // 1000) + field(2, self._lease))
        )
        data = b""
        while not self._granted(data):
            data += connection.recv(65536)
        self._token = os.urandom(8).hex().encode()

    def _part(self, kind: int, flags: int, payload: bytes, stream: int = 0) -> bytes:
        return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload

    def _call(self, path: bytes, message: bytes) -> bytes:
        self._stream += 2
        head = (
            b"\x83\x86\x04"
            + bytes([len(path)])
            + path
            + b"\x01\x09127.0.0.1\x0f\x10\x10application/grpc\x00\x02te\x08trailers"
        )
        return self._part(1, 4, head, self._stream) + self._part(0, 1, b"\0" + frame(message), self._stream)

    def acquire(self, name: bytes) -> bytes:
        absent = field(2, 1) + field(3, name) + field(5, 0)
        put = field(2, field(1, name) + field(2, self._token) + field(3, self._lease))
        return self._call(b"/etcdserverpb.KV/Txn", field(1, absent) + field(2, put))

    def release(self, name: bytes) -> bytes:
        ours = field(2, 3) + field(3, name) + field(7, self._token)
        return self._call(b"/etcdserverpb.KV/Txn", field(1, ours) + field(2, field(3, field(1, name))))

    def _granted(self, data: bytes) -> bool:
        """Return whether the complete response to the lease request has arrived."""
        message = b""
        while len(data) >= 9 and len(data) >= (end := 9 + int.from_bytes(data[:3], "big")):
            kind, flags, stream = struct.unpack(">BBI", data[3:9])
            if kind == 0:
                message += data[9:end]
            elif kind == 1 and flags & 1 and stream == self._stream:
                # The length prefix is followed by the response header, and then by the lease id.
                return check(len(message) > 7 and message[7 + message[6]] == 2 << 3, data)
            data = data[end:]
        return False


WIRES: dict[str, type[Any]] = {
    "tenure": Tenure, "tenure-process": Tenure, "redis": Redis, "etcd": Etcd, "zookeeper": ZooKeeper,
    "echo": Echo, "relay": Echo, "relay-fsync": Echo,
}  # fmt: skip


def measure(system: str, address: str, connections: int, seconds: float) -> dict[str, float]:
    host, port = address.split(":")
    kind, lines = WIRES[system], {}
    command = [str(compiled("pairs")), kind.__name__.lower(), str(WARM_UP_S), str(seconds)]
    with ExitStack() as stack:
        for _ in range(connections):
            connection = stack.enter_context(socket.create_connection((host, int(port)), 10))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            wire: Wire = kind(connection)
            name = os.urandom(6).hex().encode() + NUMBER
            lines[connection.fileno()] = (
                f"{connection.fileno()} {wire.acquire(name).hex()} {wire.release(name).hex()}\n"
            )
        done = subprocess.run(
            command, input="".join(lines.values()), pass_fds=list(lines), capture_output=True, text=True, check=False
        )
    check(done.returncode == 0, done.stderr.encode())
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


if __name__ == "__main__":
    json.dump(measure(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4])), sys.stdout)
