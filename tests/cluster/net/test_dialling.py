"""Tests outgoing connections: host names with several addresses, resolver failures, and forked children."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from tenure.cluster.platform.env import RealEnv
from tenure.core.runtime.address import Address
from tests.cluster.net.support import Node, formed, run
from tests.support.nodes import free_ports

pytestmark = pytest.mark.quick


@contextmanager
def hanging_address(port: int) -> Iterator[str]:
    """Yield a local address at which connection attempts hang, because its backlog is full."""
    host = "127.0.0.2"
    with socket.socket() as listening:
        try:
            listening.bind((host, port))
        except OSError:
            pytest.skip("this machine has no second loopback address, as Linux has")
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


@pytest.mark.full
def test_dial_falls_back_when_first_address_hangs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]

        async def resolved(*args: Any, **more: Any) -> list[Any]:
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in (hanging, "127.0.0.1")]

        with hanging_address(port) as hanging:
            monkeypatch.setattr(loop, "getaddrinfo", resolved)
            transport, _ = await RealEnv(loop).dial(Address("some.name", port), asyncio.Protocol, 2.0)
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
        transport, _ = await RealEnv(loop).dial(Address("127.0.0.1", port), asyncio.Protocol, 5.0)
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
        with pytest.raises(TimeoutError):
            await RealEnv(asyncio.get_running_loop())._within(late(), 0.01)
        for _ in range(5):
            await asyncio.sleep(0)

    asyncio.run(story())
    assert aborted == [True]


def test_dial_is_retried_when_resolver_thread_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(env: RealEnv) -> None:
        loop, calls = asyncio.get_running_loop(), 0
        resolve = loop.getaddrinfo

        async def resolved(*args: Any, **more: Any) -> Any:
            nonlocal calls
            calls += "flags" not in more  # Count only dials. A lookup for listening passes flags.
            if "flags" not in more and calls <= 4:
                # A ``ThreadPoolExecutor`` raises this when it cannot start another thread.
                raise RuntimeError("can't start new thread")
            return await resolve(*args, **more)

        monkeypatch.setattr(loop, "getaddrinfo", resolved)
        names = [f"localhost:{port}" for port in free_ports(2)]
        nodes = [Node(env, name, names) for name in names]
        for node in nodes:
            await node.net.start()
        await formed(nodes)
        assert calls > 4
        for node in nodes:
            await node.stop()

    run(work, plain=True)


def test_ip_address_is_dialed_while_resolver_threads_are_blocked() -> None:
    """When a peer's DNS server is down, each lookup can block a resolver thread for half a minute."""

    async def story() -> None:
        loop, answered = asyncio.get_running_loop(), threading.Event()
        server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        loop.set_default_executor(ThreadPoolExecutor(1))
        asked = loop.run_in_executor(None, answered.wait)
        try:
            transport, _ = await RealEnv(loop).dial(Address("127.0.0.1", port), asyncio.Protocol, 2.0)
            transport.abort()
        finally:
            answered.set()
        await asked
        server.close()

    asyncio.run(story())
