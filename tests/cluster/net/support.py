"""Helpers for network tests over real loopback sockets."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from hypothesis import settings

from tenure.cluster.net import NodeNetwork, open_client
from tenure.cluster.net.handshake import NONCE_BYTES, AcceptorHandshake, DialerHandshake
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.net.self_signed import SelfSignedSession
from tenure.cluster.net.tls import Credentials, TlsSession
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Connection, Hello, Welcome
from tenure.cluster.protocol.codec import frame
from tenure.runtime.address import Address
from tenure.runtime.env import new_loop
from tests.support.certificates import HOST
from tests.support.nodes import free_ports

SECRET = b"a long random secret"
POLL_S = 0.005

# Settings for property tests: deterministic examples, and no deadline because the machine may be busy.
quick = settings(max_examples=60)

_started: list[Node] = []
TIMEOUT_S = 30.0


async def until(predicate: Callable[[], object], what: str, within_s: float = 30.0) -> None:
    """Run the loop until ``predicate()`` is true. On timeout, raise an AssertionError that mentions ``what``."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_s
    while not predicate():
        if loop.time() >= deadline:
            raise AssertionError(f"not within {within_s:g} s: {what}")
        await asyncio.sleep(POLL_S)


def run(work: Callable[[RealEnv], Coroutine[Any, Any, None]], *, plain: bool = False, within_s: float = 60.0) -> None:
    """Run a test on a new event loop, and check for leaked tasks. Uses uvloop if installed, unless ``plain``."""
    loop = asyncio.new_event_loop() if plain else new_loop()
    faults: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda loop, context: faults.append(context))
    env = RealEnv(loop)
    try:
        loop.run_until_complete(asyncio.wait_for(work(env), within_s))
        loop.run_until_complete(loop.shutdown_default_executor())
        left = [task for task in asyncio.all_tasks(loop) if not task.done()]
        assert not left, f"tasks left behind: {left}"
        assert not faults, f"the loop reported: {faults}"
    finally:
        # A failed test leaves nodes running, which would keep dialing each other while the loop closes.
        loop.run_until_complete(_stop_all())
        env.close()
        loop.close()


async def _stop_all() -> None:
    for node in _started:
        node.net.close()
    for node in _started:
        await asyncio.wait_for(node.net.wait_closed(), 30.0)
    _started.clear()


class Node:
    """A ``NodeNetwork`` that records its callbacks and echoes client data.

    Attributes:
        events: ``("up", peer)``, ``("down", peer)`` and ``("frame", peer, payload)``, in order.
        clients: the server ends of the client connections.
        ends: the close reasons of the client connections that have closed.
    """

    def __init__(
        self,
        env: RealEnv,
        address: str,
        peers: Iterable[str] = (),
        *,
        secret: Secret = SECRET,
        tls: Credentials | None = None,
        listen: list[Address] | None = None,
        incarnation: bytes | None = None,
        cluster_id: bytes = b"",
        accept: Callable[[Hello], tuple[str, str] | None] | None = None,
    ) -> None:
        self.address = address
        self.events: list[tuple[Any, ...]] = []
        self.clients: list[Connection] = []
        self.ends: list[str] = []
        self.hello = Hello("peer", address, incarnation or address.encode().ljust(16, b"-")[-16:], cluster_id)
        self.net = NodeNetwork(
            env,
            address,
            listen or [Address.parse(address)],
            Secrets.of(secret),
            lambda: self.hello,
            lambda other: Welcome(address, cluster_id, 3, address),
            accept=accept,
            tls=tls,
        )
        for peer in peers:
            self.net.add_peer(peer)
        self.net.on_connected = lambda peer, hello: self.events.append(("up", peer))
        self.net.on_disconnected = lambda peer: self.events.append(("down", peer))
        self.net.on_frame = lambda peer, payload: self.events.append(("frame", peer, payload))
        self.net.on_client = self._client
        _started.append(self)

    def _client(self, connection: Connection) -> None:
        self.clients.append(connection)
        connection.on_data = connection.write
        connection.on_closed = self.ends.append

    def frames(self, peer: str) -> list[bytes]:
        return [entry[2] for entry in self.events if entry[0] == "frame" and entry[1] == peer]

    def is_up(self, *peers: str) -> bool:
        return self.net.connected() == frozenset(peers)

    async def stop(self) -> None:
        self.net.close()
        await self.net.wait_closed()


def addresses(count: int) -> list[str]:
    """Return free loopback addresses in sorted order, so that the first one has the lowest node id."""
    return sorted(f"127.0.0.1:{port}" for port in free_ports(count))


async def mesh(env: RealEnv, count: int, **more: Any) -> list[Node]:
    """Start ``count`` nodes that all have the same peer list."""
    names = addresses(count)
    nodes = [Node(env, name, names, **more) for name in names]
    for node in nodes:
        await node.net.start()
    return nodes


async def formed(nodes: list[Node]) -> None:
    names = {node.address for node in nodes}
    await until(lambda: all(node.is_up(*(names - {node.address})) for node in nodes), "all peers are connected")


def client(name: str = "tester:1", cluster_id: bytes = b"") -> Hello:
    return Hello("client", name, b"k" * 16, cluster_id)


def shake_hands(dialer: Credentials, acceptor: Credentials, host: str = HOST) -> None:
    near, far = dialer.dialing(host), acceptor.accepting()
    near.begin()
    while not far.done:
        far.receive(near.outgoing())
        if reply := far.outgoing():
            near.receive(reply)


class Raw:
    """A blocking socket for sending arbitrary bytes. It does I/O in threads to keep the loop running."""

    def __init__(self, address: str, source: str = HOST) -> None:
        at = Address.parse(address)
        self.socket = socket.create_connection((at.host, at.port), timeout=30, source_address=(source, 0))
        self.session: TlsSession | None = None
        self._unread = b""

    async def secure(self) -> None:
        """Use TLS from now on, as anybody can with a node that has only a secret."""
        session = SelfSignedSession.dialing(HOST)
        session.begin()
        while not session.done:
            await self.send(session.outgoing())
            session.receive(await self.read())
        await self.send(session.outgoing())
        self.session = session

    async def send(self, data: bytes) -> None:
        await asyncio.to_thread(self.socket.sendall, data if self.session is None else self.session.encrypt(data))

    async def read(self, size: int = 65536) -> bytes:
        """Return the next data, or empty bytes if the other side has closed or reset the connection."""
        while not self._unread:
            try:
                data = await asyncio.to_thread(self.socket.recv, 65536)
            except ConnectionResetError:
                return b""
            if not data:
                return b""
            self._unread = data if self.session is None else self.session.receive(data)
        data, self._unread = self._unread[:size], self._unread[size:]
        return data

    async def frame(self) -> bytes:
        """Return the payload of the next frame."""
        head = await self._exactly(4)
        return await self._exactly(int.from_bytes(head, "big"))

    async def _exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            more = await self.read(size - len(data))
            assert more, f"the connection ended after {len(data)} of {size} bytes"
            data += more
        return data

    async def shake(self, hello: Hello, secret: bytes | None = SECRET) -> None:
        """Complete a valid handshake, so that the test can misbehave afterward."""
        handshake = DialerHandshake(
            hello, [] if secret is None else [secret], threading.get_ident().to_bytes(NONCE_BYTES, "big")
        )
        if secret is not None:
            await self.secure()
            handshake.channel = self.session
        await self.send(frame(handshake.start()))
        while not handshake.done:
            answer = handshake.receive(await self.frame())
            if answer is not None:
                await self.send(frame(answer))

    def close(self) -> None:
        self.socket.close()


async def opened(env: RealEnv, address: str, **more: object) -> tuple[Connection, list[bytes], list[str]]:
    # The options have different types, which one annotation cannot express.
    connection, _ = await open_client(env, Address.parse(address), client(**more), [SECRET], TIMEOUT_S)  # type: ignore[arg-type]
    data: list[bytes] = []
    ends: list[str] = []
    connection.on_data = data.append
    connection.on_closed = ends.append
    return connection, data, ends


def shake(one: DialerHandshake, two: AcceptorHandshake) -> list[bytes]:
    """Exchange messages until the dialer is done, and return them in order. Exceptions propagate."""
    carried = [one.start()]
    while not one.done:
        answer = two.receive(carried[-1])
        assert answer is not None
        carried.append(answer)
        reply = one.receive(answer)
        if reply is not None:
            carried.append(reply)
    return carried


async def is_served(env: RealEnv, node: Node) -> bool:
    """Check that a legitimate client can connect and have its data echoed."""
    connection, data, _ = await opened(env, node.address)
    connection.write(b"hello")
    await until(lambda: data == [b"hello"], "an honest client is served")
    ends = len(node.ends)
    connection.close()
    await until(lambda: len(node.ends) > ends, "the client has disconnected")
    return True
