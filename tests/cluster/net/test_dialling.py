"""Tests outgoing connections: host names with several addresses, resolver failures, and forked children."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.sockets import is_local
from tenure.runtime.address import Address
from tenure.runtime.threads import DaemonThread
from tests.cluster.net.support import Node, run
from tests.support import eventually
from tests.support.nodes import free_ports


class FakeDns:
    """Resolves one new name to ``hosts``. Lookups hang while ``answering`` is not set."""

    def __init__(self) -> None:
        self.name = f"a{uuid.uuid4().hex}.test"
        self.hosts = ["127.0.0.1"]
        self.lookups = 0
        self.answering = threading.Event()
        self.answering.set()
        self._real = socket.getaddrinfo

    def getaddrinfo(self, host: str, *args: Any, **more: Any) -> list[Any]:
        if host != self.name:
            return self._real(host, *args, **more)
        self.lookups += 1
        self.answering.wait()
        if not self.hosts:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0)) for each in self.hosts]

    async def dial(self, env: RealEnv) -> str:
        """Connect to the name, and return the IP address that was used."""
        with socket.create_server(("127.0.0.1", 0)) as first:
            port = first.getsockname()[1]
            with socket.create_server(("127.0.0.2", port)):
                transport, _ = await env.dial(Address(self.name, port), asyncio.Protocol, 30.0)
                host: str = transport.get_extra_info("peername")[0]
                transport.abort()
        return host


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDns]:
    if not is_local("127.0.0.2"):
        pytest.skip("this machine has no second loopback address, as Linux has")
    fake = FakeDns()
    monkeypatch.setattr(socket, "getaddrinfo", fake.getaddrinfo)
    # On a busy machine, even an immediate answer can take longer than the default.
    monkeypatch.setattr("tenure.cluster.platform.env.DIAL_DNS_PATIENCE_S", 30.0)
    yield fake
    fake.answering.set()


@contextmanager
def hanging_address(port: int) -> Iterator[str]:
    """Yield a local address at which connection attempts hang, because its backlog is full."""
    host = "127.0.0.2"
    with socket.socket() as listening:
        listening.bind((host, port))
        listening.listen(0)
        waiting = []
        for _ in range(4):
            sock = socket.socket()
            sock.setblocking(False)
            sock.connect_ex((host, port))
            waiting.append(sock)
        yield host
        for sock in waiting:
            sock.close()


def test_dial_falls_back_when_first_address_hangs(dns: FakeDns) -> None:
    async def story() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]

        with hanging_address(port) as hanging:
            dns.hosts = [hanging, "127.0.0.1"]
            transport, _ = await RealEnv(loop).dial(Address(dns.name, port), asyncio.Protocol, 6.0)
            assert transport.get_extra_info("peername")[0] == "127.0.0.1"
            transport.abort()
        server.close()

    asyncio.run(story())


@pytest.mark.shows("D2")
def test_forked_child_does_not_keep_connection_open() -> None:
    async def story() -> None:
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()

        class Accepting(asyncio.Protocol):
            def connection_lost(self, error: Exception | None) -> None:
                ended.set()

        server = await loop.create_server(Accepting, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        transport, _ = await RealEnv(loop).dial(Address("127.0.0.1", port), asyncio.Protocol, 30.0)
        until, write_end = os.pipe()
        child = os.fork()
        if not child:
            os.close(write_end)
            os.read(until, 1)
            os._exit(0)
        try:
            transport.abort()
            await asyncio.wait_for(ended.wait(), 10)
        finally:
            os.close(write_end)
            os.close(until)
            await loop.run_in_executor(None, os.waitpid, child, 0)
        server.close()

    asyncio.run(story())


def test_connection_established_after_timeout_is_closed() -> None:
    aborted: list[bool] = []

    class Transport:
        def abort(self) -> None:
            aborted.append(True)

    async def late() -> Any:
        try:
            await asyncio.get_running_loop().create_future()
        except asyncio.CancelledError:
            return Transport(), asyncio.Protocol()

    async def story() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await RealEnv(asyncio.get_running_loop())._within(late(), 0.01)
        for _ in range(5):
            await asyncio.sleep(0)

    asyncio.run(story())
    assert aborted == [True]


def test_dial_is_retried_when_resolver_thread_cannot_start(dns: FakeDns, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(thread: DaemonThread) -> None:
        raise RuntimeError("can't start new thread")

    async def work(env: RealEnv) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(DaemonThread, "start", fail)
            with pytest.raises(OSError, match="can't start new thread"):
                await dns.dial(env)
        assert await dns.dial(env) == "127.0.0.1"

    run(work)


@pytest.mark.shows("L7")
def test_dial_follows_a_changed_address_and_recalls_it_when_dns_fails(dns: FakeDns) -> None:
    async def work(env: RealEnv) -> None:
        assert await dns.dial(env) == "127.0.0.1"
        dns.hosts = ["127.0.0.2"]
        assert await dns.dial(env) == "127.0.0.2"
        dns.hosts = []
        assert await dns.dial(env) == "127.0.0.2"
        with pytest.raises(OSError, match=f"DNS lookup of {dns.name} failed: unknown name"):
            await env.resolve(dns.name, 30.0)
        with pytest.raises(OSError, match=r"DNS lookup .* failed: unknown name; at its last known address, 127.0.0.2"):
            await env.dial(Address(dns.name, 1), asyncio.Protocol, 30.0)

    run(work)


@pytest.mark.shows("L7")
def test_hanging_lookup_is_shared_and_its_late_answer_is_used(dns: FakeDns, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(env: RealEnv) -> None:
        await dns.dial(env)
        dns.answering.clear()
        dns.hosts = ["127.0.0.2"]
        with monkeypatch.context() as patch:
            patch.setattr("tenure.cluster.platform.env.DIAL_DNS_PATIENCE_S", 0.05)
            for each in (env, env, RealEnv(asyncio.get_running_loop())):
                assert await dns.dial(each) == "127.0.0.1"
        await asyncio.to_thread(eventually, lambda: dns.lookups == 2, 30.0, "there is only one more lookup")
        dns.answering.set()
        await env.resolve(dns.name, 30.0)
        dns.hosts = []
        assert await dns.dial(env) == "127.0.0.2"

    run(work)


@pytest.mark.shows("L7")
def test_node_resolves_a_peer_before_it_dials_it(dns: FakeDns, monkeypatch: pytest.MonkeyPatch) -> None:
    # The node with the higher id waits for the other one to connect.
    monkeypatch.setattr("tenure.cluster.net.mesh.DIAL_DELAY_S", 60.0)

    async def work(env: RealEnv) -> None:
        name = f"localhost:{free_ports(1)[0]}"
        node = Node(env, name, [name, f"{dns.name}:1"])
        await node.net.start()
        await asyncio.to_thread(eventually, lambda: dns.lookups == 1, 10.0, "the peer is looked up")
        await node.stop()

    run(work)


def test_resolve_returns_canonical_addresses_without_duplicates(dns: FakeDns) -> None:
    async def work(env: RealEnv) -> None:
        dns.hosts = ["127.0.0.1", "0:0::1", "127.0.0.1"]
        assert await env.resolve(dns.name, 30.0) == ["127.0.0.1", "::1"]

    run(work)


def test_failed_lookup_is_a_warning_only_if_the_host_is_still_there(
    dns: FakeDns, caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        env = RealEnv(asyncio.get_running_loop())
        await dns.dial(env)
        dns.hosts = []
        with pytest.raises(OSError, match="last known address"):
            await env.dial(Address(dns.name, free_ports(1)[0]), asyncio.Protocol, 30.0)
        assert "net.dns_fallback" not in caplog.text
        await dns.dial(env)
        await dns.dial(env)
        assert caplog.text.count("net.dns_fallback") == 1

    asyncio.run(story())
