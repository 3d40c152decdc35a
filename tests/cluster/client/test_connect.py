"""Tests the initial connection over real sockets, and the ways in which it can fail."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tenure import connect
from tenure._connect import connect_async
from tenure._coordinator import Coordinator
from tenure.cluster.local import LocalNode
from tenure.cluster.net import NodeNetwork
from tenure.cluster.net.secrets import Secret, Secrets
from tenure.cluster.platform.env import RealEnv
from tenure.cluster.platform.ports import Hello
from tenure.runtime.address import Address
from tenure.runtime.errors import AuthenticationError, CoordinationError, ProtocolError, Unavailable, UsageError
from tenure.runtime.io_thread import IoThread
from tests.cluster.client.support import World, simulate
from tests.support.nodes import free_ports


@contextlib.contextmanager
def node_at(address: str, secret: Secret = None) -> Iterator[None]:
    """Run an in-memory node that listens at ``address``."""
    io = IoThread("test-node", RealEnv)
    at = Address.parse(address)

    async def start() -> tuple[LocalNode, NodeNetwork]:
        node = LocalNode(io.env)
        hello = Hello("peer", address, b"n" * 16)
        net = NodeNetwork(
            io.env,
            node_id=address,
            listen=[at],
            secrets=Secrets.of(secret),
            hello=lambda: hello,
            welcome=node.server.welcome,
        )
        net.on_client = node.server.client_connected
        await net.start()
        return node, net

    async def stop() -> None:
        net.close()
        node.close()
        await asyncio.sleep(0)

    node, net = io.run(start())
    try:
        yield
    finally:
        io.run(stop())
        io.stop()


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    """Check that each test stops its own I/O threads, ignoring threads left by other tests."""

    def io_threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "tenure-io"}

    before = io_threads()
    yield
    assert io_threads() <= before


def use(coordinator: Coordinator) -> None:
    with coordinator:
        lease = coordinator.acquire("job", metadata={"by": "test"})
        assert lease is not None
        assert [info.metadata for info in coordinator.leases()] == [{"by": "test"}]
        assert lease.release() is True


@pytest.mark.parametrize("secret", [None, "open sesame, please"])
def test_connect_over_tcp(secret: str | None) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with node_at(address, secret.encode() if secret else None):
        use(connect(address, secret=secret))
        use(connect([f"127.0.0.1:{free_ports(1)[0]}", address], secret=secret))


def test_connect_over_unix_socket(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/s"
    with node_at(address):
        use(connect(address))


def test_async_connect() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"

    async def go() -> None:
        async with await connect_async(address) as aio:
            lease = await aio.acquire("job")
            assert lease is not None
            async with lease:
                assert [info.name async for info in aio.leases("jo")] == ["job"]
        with pytest.raises(UsageError):
            await connect_async("nonsense")
        with pytest.raises(Unavailable):
            await connect_async(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.2)

    with node_at(address):
        asyncio.run(go())


@pytest.mark.shows("E13")
def test_an_unreachable_cluster_is_reported_with_addresses_and_reasons() -> None:
    addresses = [f"127.0.0.1:{free_ports(1)[0]}" for _ in range(2)]
    started = time.monotonic()
    with pytest.raises(Unavailable) as caught:
        connect(addresses, timeout=3)
    assert time.monotonic() - started > 2.9
    assert all(address in str(caught.value) for address in addresses)
    assert "refused" in str(caught.value).lower()
    assert caught.value.applied == "no"


@pytest.mark.shows("E13")
def test_an_unknown_host_name_is_reported() -> None:
    with pytest.raises(Unavailable, match=r"no-such-host\.invalid"):
        connect("no-such-host.invalid:7101", timeout=1)


@pytest.mark.parametrize(("ours", "theirs"), [("a", "b"), (None, "b"), ("a", None)])
@pytest.mark.shows("G3", "G6")
def test_wrong_secret_fails_fast_and_is_not_revealed(ours: str | None, theirs: str | None) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with node_at(address, f"{theirs}-long-node-secret".encode() if theirs else None):
        with pytest.raises(AuthenticationError) as caught:
            connect(address, secret=f"{ours}-long-our-secret" if ours else None, timeout=600)
        assert "our-secret" not in str(caught.value)
        assert "node-secret" not in str(caught.value)


def test_another_service_at_the_address_is_reported() -> None:
    port = free_ports(1)[0]
    io = IoThread("test-node", RealEnv)

    async def start() -> asyncio.AbstractServer:
        async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"220 mail.example ESMTP\r\n")
            await reader.read(100)
            writer.close()

        return await asyncio.start_server(greet, "127.0.0.1", port)

    server = io.run(start())
    try:
        with pytest.raises((ProtocolError, Unavailable)) as caught:
            connect(f"127.0.0.1:{port}", timeout=1)
        assert isinstance(caught.value, CoordinationError)
    finally:
        io.call(server.close)
        io.stop()


@pytest.mark.shows("B6")
def test_bad_arguments_are_refused_before_anything_is_opened() -> None:
    bad: list[dict[str, Any]] = [
        {"target": ""},
        {"target": "127.0.0.1:0"},
        {"timeout": 0},
        {"secret": ""},
        {"tls": object()},
        {"role": "peer"},
        {"role": None},
        {"secret": {"client": "s" * 16}, "role": "admin"},
    ]
    for arguments in bad:
        with pytest.raises(UsageError):
            connect(**{"target": "127.0.0.1:7101", **arguments})


def test_client_reconnects_to_restarted_node(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/s"
    with node_at(address):
        coordinator = connect(address)
        assert coordinator.state("job").status == "free"
    with pytest.raises(Unavailable):
        coordinator.state("job", timeout=0.3)
    with node_at(address):
        assert coordinator.status().has_quorum
    coordinator.close()


def test_client_can_start_before_nodes(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(world: World) -> None:
        world.stop_nodes()
        with pytest.raises(Unavailable):
            await world.aio.acquire("job", timeout=1)
        waiting = asyncio.ensure_future(world.aio.acquire("job", wait_time=60, timeout=60))
        await world.until(lambda: "link.no_leader for_s=12 reason=" in caplog.text, within_s=14)
        world.restart_nodes()
        lease = await waiting
        assert lease is not None
        assert "link.leader_available address=" in caplog.text
        await lease.release()

    simulate(scenario)


def test_wait_false_defers_connection_to_first_call() -> None:
    port = free_ports(1)[0]
    with (
        connect(f"127.0.0.1:{port}", wait=False, timeout=0.2) as coordinator,
        pytest.raises(Unavailable, match=str(port)),
    ):
        coordinator.acquire("job")
