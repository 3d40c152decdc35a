"""Tests listening on each kind of address, the errors for unusable ones, and recovery of the listener."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from pathlib import Path

import pytest

from tenure.cluster.net import open_client
from tenure.cluster.net.connection import SharedConnection
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.address import Address
from tenure.runtime.errors import UsageError
from tests.cluster.net.support import SECRET, Node, addresses, client, formed, run, until
from tests.support.unprivileged import run_unprivileged


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


async def is_reached(env: RealEnv, address: str) -> bool:
    connection, _ = await open_client(env, Address.parse(address), client(), [SECRET], 30.0)
    data: list[bytes] = []
    ends: list[str] = []
    connection.on_data = data.append
    connection.on_closed = ends.append
    connection.write(b"knock")
    await until(lambda: data == [b"knock"], f"{address} answers")
    connection.close()
    await until(lambda: ends, "closed")
    return True


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback address")
def test_ipv6_addresses_work_for_peers_and_clients() -> None:
    async def work(env: RealEnv) -> None:
        names = sorted(name.replace("127.0.0.1", "[::1]") for name in addresses(2))
        nodes = [Node(env, name, names) for name in names]
        for node in nodes:
            await node.net.start()
        await formed(nodes)
        assert await is_reached(env, names[0])
        for node in nodes:
            await node.stop()

    run(work)


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_node_listens_on_unix_socket_and_tcp_port(tmp_path: Path, plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        path = tmp_path / "s"
        node = Node(env, name, [name], listen=[Address.parse(name), Address(path=str(path))])
        await node.net.start()
        assert [str(address) for address in node.net.addresses] == [name, f"unix:{path}"]
        assert await is_reached(env, name)
        assert await is_reached(env, f"unix:{path}")
        await node.stop()
        assert not path.exists()

    run(work, plain=plain)


def test_peers_connect_over_unix_sockets(tmp_path: Path) -> None:
    async def work(env: RealEnv) -> None:
        names = [f"unix:{tmp_path}/{letter}" for letter in "ab"]
        nodes = [Node(env, name, names) for name in names]
        for node in nodes:
            await node.net.start()
        await formed(nodes)
        for node in nodes:
            await node.stop()

    run(work)


def test_stale_socket_file_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "s"
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))

    async def work(env: RealEnv) -> None:
        node = Node(env, f"unix:{path}")
        await node.net.start()
        assert await is_reached(env, f"unix:{path}")
        await node.stop()

    run(work)


@pytest.mark.shows("H1")
def test_deleted_socket_file_is_recreated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This must also work after the program has changed its working directory."""
    monkeypatch.setattr("tenure.cluster.platform.sockets.PATH_CHECK_S", 0.02)

    async def work(env: RealEnv) -> None:
        monkeypatch.chdir(tmp_path)
        node = Node(env, "unix:s")
        await node.net.start()
        (tmp_path / "elsewhere").mkdir()
        monkeypatch.chdir(tmp_path / "elsewhere")
        (tmp_path / "s").unlink()
        await until((tmp_path / "s").exists, "the socket is there again")
        assert await is_reached(env, f"unix:{tmp_path}/s")
        await node.stop()

    run(work)
    assert [path.name for path in tmp_path.rglob("*")] == ["elsewhere"]


def test_unix_socket_in_use_is_not_taken_over(tmp_path: Path) -> None:
    async def work(env: RealEnv) -> None:
        name = f"unix:{tmp_path}/s"
        first, second = Node(env, name), Node(env, name)
        await first.net.start()
        with pytest.raises(UsageError, match="the path is in use"):
            await second.net.start()
        second.net.close()
        assert await is_reached(env, name)
        await first.stop()

    run(work)


def test_a_successors_socket_file_is_not_removed(tmp_path: Path) -> None:
    async def work(env: RealEnv) -> None:
        path = tmp_path / "s"
        node = Node(env, f"unix:{path}")
        await node.net.start()
        path.unlink()
        with socket.socket(socket.AF_UNIX) as successor:
            successor.bind(str(path))
            await node.stop()
            assert path.exists()

    run(work)


@pytest.mark.parametrize(
    ("listen", "text", "hint"),
    [
        ("203.0.113.7:7101", "not an address of this machine", "--advertise"),
        ("no-such-host.invalid:7101", "DNS lookup of no-such-host.invalid failed", "--listen"),
        ("a..b:7101", "DNS lookup of a..b failed", "--listen"),
        ("unix:/no/such/directory/s", "does not exist", "create it"),
    ],
)
def test_unusable_address_raises_usage_error(listen: str, text: str, hint: str) -> None:
    async def work(env: RealEnv) -> None:
        node = Node(env, listen)
        with pytest.raises(UsageError, match=text) as caught:
            await node.net.start()
        assert listen in caught.value.detail
        assert hint in caught.value.hint

    run(work)


PRIVILEGED_PORT = """
from tenure.cluster.platform.env import RealEnv
from tenure.runtime.errors import UsageError
from tests.cluster.net.support import Node, addresses, run
from tests.support.unprivileged import drop_privileges

async def work(env: RealEnv) -> None:
    (name,) = addresses(1)
    node = Node(env, name)
    await node.net.start()
    await node.stop()
    drop_privileges()
    try:
        await Node(env, "127.0.0.1:1").net.start()
    except UsageError as error:
        print(error)

run(work)
"""


def ports_are_free_for_all() -> bool:
    first = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
    return first.exists() and int(first.read_text()) <= 1


@pytest.mark.skipif(ports_are_free_for_all(), reason="on this machine any user may have any port")
def test_privileged_port_raises_usage_error() -> None:
    output = run_unprivileged(PRIVILEGED_PORT)
    assert "127.0.0.1:1" in output
    assert "permission denied" in output


def test_port_in_use_raises_and_closes_other_listeners() -> None:
    async def work(env: RealEnv) -> None:
        free, taken = addresses(2)
        holder = Node(env, taken)
        await holder.net.start()
        late = Node(env, free, listen=[Address.parse(free), Address.parse(taken)])
        with pytest.raises(UsageError, match="the port is in use") as caught:
            await late.net.start()
        assert taken in caught.value.detail
        assert "stop the node or other process" in caught.value.hint
        # The first address must have been released.
        again = Node(env, free)
        await again.net.start()
        assert await is_reached(env, taken)
        await again.stop()
        await holder.stop()

    run(work)


def test_node_listens_on_wildcard_address() -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        everywhere = Address("0.0.0.0", Address.parse(name).port)
        node = Node(env, name, listen=[everywhere])
        await node.net.start()
        assert await is_reached(env, name)
        await node.stop()

    run(work)


def test_a_hello_that_does_not_fit_the_advertised_address_is_refused() -> None:
    async def work(env: RealEnv) -> None:
        names = addresses(2)
        node = Node(env, names[0])
        node.hello = Node(env, names[1]).hello
        with pytest.raises(UsageError, match="not the advertised address"):
            await node.net.start()

    run(work)


@pytest.mark.parametrize("plain", [False, True], ids=["uvloop", "asyncio"])
def test_sockets_enable_nodelay_and_keepalive(plain: bool) -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        node = Node(env, name)
        await node.net.start()
        connection, _ = await open_client(env, Address.parse(name), client(), [SECRET], 30.0)
        # The port's type hides the transport.
        theirs = node.clients[0].transport.socket_and_session()[0]  # type: ignore[attr-defined]
        # Only Linux has shared sockets.
        ours = connection._socket.fd if isinstance(connection, SharedConnection) else theirs.fileno()
        for fd in (ours, theirs.fileno()):
            with socket.socket(fileno=os.dup(fd)) as sock:
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                if sys.platform == "linux":
                    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 30_000
        connection.close()
        await until(lambda: node.ends, "closed")
        await node.stop()

    run(work, plain=plain)


def test_port_zero_takes_a_free_one() -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        node = Node(env, name, listen=[Address("127.0.0.1", 0)])
        await node.net.start()
        (real,) = node.net.addresses
        assert real.port != 0
        assert await is_reached(env, str(real))
        await node.stop()

    run(work)


def test_connection_accepted_just_before_the_node_stops_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.cluster.net.pending_handshakes.HANDSHAKE_TIMEOUT_S", 600.0)

    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        node = Node(env, name)
        await node.net.start()
        listener, address = node.net._listeners[0], Address.parse(name)
        with socket.create_connection((address.host, address.port)) as late:
            listener._accept(listener._sockets[0])  # type: ignore[attr-defined]
            node.net.close()
            late.setblocking(False)
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(late, 1), 30) == b""
        await node.stop()

    run(work)


def test_a_listener_closed_during_a_shortage_stays_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(env: RealEnv) -> None:
        (name,) = addresses(1)
        node = Node(env, name)
        await node.net.start()
        listener = node.net._listeners[0]
        listener._pause(listener._sockets[0], OSError(24, "Too many open files"))  # type: ignore[attr-defined]
        await node.stop()
        turned = asyncio.get_running_loop().create_future()
        env.call_later(0.3, turned.set_result, None)
        await turned
        with pytest.raises(OSError, match=r"[Rr]efused|Connect call failed"):
            await open_client(env, Address.parse(name), client(), [SECRET], 30.0)

    run(work)
