"""While OpenSSL reads a stranger's certificate, the event loop runs and others connect.

Here the reading lasts until the test ends it. ``tests/system/scale/test_handshake_flood.py`` has real crafted chains.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.tls import Credentials
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.tls_threads import THREADS_MAX
from tenure.cluster.protocol.limits import UNAUTHENTICATED_MAX_BYTES
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError
from tenure.runtime.threads import DaemonThread
from tests.cluster.net import crafted
from tests.cluster.net.support import SECRET, TIMEOUT_S, Node, Raw, client, mesh, run, until
from tests.support.certificates import HOST, Authority

pytestmark = pytest.mark.shows("S2")

OTHER_HOST = "127.0.0.2"
CHAIN = [b"the certificate of a stranger"]


class Reading:
    """Holds OpenSSL at the moment when it has received the stranger's chain, and is about to decode it."""

    def __init__(self) -> None:
        self.threads: list[threading.Thread] = []
        self.may_end = threading.Event()

    def message(self, *details: object) -> None:
        if isinstance(data := details[-1], bytes) and CHAIN[0] in data:
            self.threads.append(threading.current_thread())
            if threading.current_thread() is not threading.main_thread():
                self.may_end.wait()

    async def has_begun(self) -> None:
        await until(lambda: self.threads, "OpenSSL reads the chain")
        assert threading.main_thread() not in self.threads


@pytest.fixture
def reading(monkeypatch: pytest.MonkeyPatch) -> Iterator[Reading]:
    held = Reading()
    watched: set[ssl.SSLContext] = set()
    wrap_bio = ssl.SSLContext.wrap_bio

    def wrap_and_watch(context: ssl.SSLContext, *args: ssl.MemoryBIO, **options: object) -> ssl.SSLObject:
        # This private hook is called from inside a handshake, and has no type stub.
        context._msg_callback = held.message  # type: ignore[attr-defined]
        watched.add(context)
        return wrap_bio(context, *args, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", wrap_and_watch)
    yield held
    held.may_end.set()
    for context in watched:
        context._msg_callback = None  # type: ignore[attr-defined]


async def connects(env: RealEnv, node: Node, tls: Credentials | None) -> None:
    connection, _ = await open_client(env, Address.parse(node.address), client(), [SECRET], TIMEOUT_S, tls)
    connection.close()


@pytest.mark.parametrize("in_first_record", [False, True])
def test_strangers_that_dial_from_one_host_occupy_one_thread(
    in_first_record: bool, reading: Reading, tmp_path: Path
) -> None:
    tls = Credentials(Authority(tmp_path).issue("node", HOST))

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1, tls=tls)
        strangers = [Raw(node.address, OTHER_HOST) for _ in range(THREADS_MAX + 1)]
        for each in strangers:
            await each.send(crafted.as_dialer(CHAIN, in_first_record=in_first_record))
        await reading.has_begun()
        await connects(env, node, tls)
        assert len(reading.threads) == 1
        reading.may_end.set()
        for each in strangers:
            while await each.read():
                pass
            each.close()
        await node.stop()

    run(work)


def test_node_with_only_a_secret_reads_no_certificate(reading: Reading) -> None:
    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        stranger = Raw(node.address, OTHER_HOST)
        await stranger.send(crafted.as_dialer(CHAIN))
        while await stranger.read():
            pass
        stranger.close()
        assert not reading.threads
        await node.stop()

    run(work)


@pytest.mark.parametrize("then", ["leaves", "floods"])
@pytest.mark.parametrize("has_certificates", [False, True], ids=["a secret", "certificates"])
def test_stranger_at_a_dialed_address_delays_no_other_connection(
    has_certificates: bool, then: str, reading: Reading, tmp_path: Path
) -> None:
    tls = Credentials(Authority(tmp_path).issue("node", HOST)) if has_certificates else None

    async def work(env: RealEnv) -> None:
        writers: list[asyncio.StreamWriter] = []

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)
            writer.write(crafted.as_acceptor(CHAIN, await reader.read(65536)))

        (node,) = await mesh(env, 1, tls=tls)
        stranger = await asyncio.start_server(answer, HOST, 0)
        address = Address(HOST, stranger.sockets[0].getsockname()[1])
        dialing = asyncio.create_task(open_client(env, address, client(), [SECRET], TIMEOUT_S, tls))
        await reading.has_begun()
        if then == "floods":
            writers[0].write(bytes(UNAUTHENTICATED_MAX_BYTES + 1))
            with pytest.raises(ConnectionResetError, match="bytes before authentication"):
                await dialing
        writers[0].close()
        await connects(env, node, tls)
        reading.may_end.set()
        if then == "leaves":
            # The error says what was wrong with the certificate, and not just that the other side has left.
            with pytest.raises(AuthenticationError):
                await dialing
        stranger.close()
        await node.stop()

    run(work)


def test_addresses_take_turns_on_a_limited_number_of_threads() -> None:
    async def work(env: RealEnv) -> None:
        may_end = [threading.Event() for _ in range(THREADS_MAX)]
        begun: list[str] = []
        ended: list[BaseException | None] = []

        def hold(number: int) -> None:
            begun.append("held")
            may_end[number].wait()

        for number in range(THREADS_MAX):
            env.on_tls_thread(f"host {number}", partial(hold, number), ended.append)
        await until(lambda: len(begun) == THREADS_MAX, "each host has a thread")
        for address in ("host 0", "another", "another"):
            env.on_tls_thread(address, partial(begun.append, address), ended.append)
        env.on_tls_thread("cancelled", partial(begun.append, "cancelled"), ended.append).cancel()
        may_end[0].set()
        await until(lambda: len(ended) == 4, "the waiting steps have run")
        assert begun[THREADS_MAX:] == ["another", "host 0", "another"]
        for each in may_end:
            each.set()
        await until(lambda: ended == [None] * (THREADS_MAX + 3), "all steps have ended")

    run(work)


def test_client_connects_although_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: DaemonThread) -> None:
        raise RuntimeError("can't start new thread")

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        monkeypatch.setattr(DaemonThread, "start", refuse)
        await connects(env, node, None)
        await node.stop()

    run(work)


def test_no_thread_outlives_the_event_loop() -> None:
    """``connect`` checks the nodes on a temporary loop, and a prefork server forks right afterward."""
    before = set(threading.enumerate())

    async def work(env: RealEnv) -> None:
        (node,) = await mesh(env, 1)
        await connects(env, node, None)
        assert "tenure-tls" in [each.name for each in set(threading.enumerate()) - before]
        await node.stop()

    run(work)
    assert "tenure-tls" not in [each.name for each in set(threading.enumerate()) - before]
