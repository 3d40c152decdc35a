"""A stranger's TLS handshakes depose no Raft leader, cost no lease, and keep nobody out, with the default timeouts."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster.platform.sockets import allow_descriptors
from tenure.runtime.address import Address
from tenure.testing import eventually
from tests.cluster.net import crafted
from tests.cluster.net.attackers import tls_hello
from tests.support.certificates import HOST, Authority, options
from tests.support.nodes import NodeGroup, NodeProcess

pytestmark = pytest.mark.shows("Q24")

HANDSHAKES = 1000
BURSTS = 10
CONNECT_WITHIN_S = 5.0
OTHER_HOST = "127.0.0.2"
ATTACK_S = 60.0
# Nearly as many as the limit on the size of a handshake allows.
CHAIN_LENGTH = 60


@pytest.fixture(params=["a secret", "certificates"])
def group(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeGroup]:
    allow_descriptors(4 * HANDSHAKES)
    (tmp_path / "secret").write_text("s" * 32)
    arguments = ["--secret-file", str(tmp_path / "secret")]
    access: dict[str, Any] = {"secret": "s" * 32}
    if request.param == "certificates":
        access["tls"] = Authority(tmp_path).issue("node", HOST)
        arguments += options(access["tls"])
    with NodeGroup(tmp_path, options=arguments, **access) as started:
        yield started


def call(node: NodeProcess, source: str) -> socket.socket:
    at = Address.parse(node.address)
    return socket.create_connection((at.host, at.port), timeout=30, source_address=(source, 0))


def term_of(node: NodeProcess) -> int:
    eventually(node.status, 30, "the node answers")
    status = node.status()
    assert status is not None
    return int(status.term)


def assert_a_new_client_is_served(leader: NodeProcess) -> None:
    began = time.monotonic()
    with tenure.connect(leader.address, **leader.access) as coordinator, tenure.Lock(coordinator, "new"):
        assert time.monotonic() - began < CONNECT_WITHIN_S


def test_bursts_depose_no_leader_and_cost_no_lease(group: NodeGroup) -> None:
    leader = group.leader()
    term = term_of(leader)
    hello = tls_hello()
    with tenure.connect(group.endpoints, **leader.access) as holder:
        lease = holder.acquire("held", auto_extend=True)
        assert lease is not None
        for _ in range(BURSTS):
            with ExitStack() as stack:
                flood = [stack.enter_context(call(leader, HOST)) for _ in range(HANDSHAKES)]
                for each in flood:
                    with suppress(ConnectionError):
                        each.sendall(hello)
                assert_a_new_client_is_served(leader)
                # Each one is answered or closed. Then they all leave at once, which is work for the node too.
                for each in flood:
                    poll = select.poll()
                    poll.register(each, select.POLLIN)
                    assert poll.poll(30_000)
        lease.check()
    assert [term_of(node) for node in group.nodes] == [term] * 3


@contextmanager
def flooded(node: NodeProcess) -> Iterator[None]:
    """Begin handshakes as fast as one thread can, and keep the newest ones open."""
    stopped = threading.Event()
    full = threading.Event()
    hello = tls_hello()

    def flood() -> None:
        kept: deque[socket.socket] = deque()
        while not stopped.is_set():
            with suppress(OSError):
                kept.append(call(node, OTHER_HOST))
                kept[-1].sendall(hello)
            if len(kept) > 2 * HANDSHAKES:
                full.set()
                kept.popleft().close()
        for each in kept:
            each.close()

    thread = threading.Thread(target=flood)
    thread.start()
    try:
        assert full.wait(60)
        yield
    finally:
        stopped.set()
        thread.join()


def test_clients_and_peers_connect_during_an_endless_flood_from_another_host(group: NodeGroup) -> None:
    leader = group.leader()
    follower = group.followers()[0]
    term = term_of(leader)
    with flooded(leader):
        for _ in range(10):
            assert_a_new_client_is_served(leader)
        follower.kill()
        connections = leader.log().count("peer.connected")
        follower.start()
        term_of(follower)
        eventually(lambda: leader.log().count("peer.connected") > connections, CONNECT_WITHIN_S, "the peer connects")
    assert term_of(leader) == term


@contextmanager
def repeated(attack: Callable[[], None]) -> Iterator[list[None]]:
    """Repeat an attack on another thread. The list has an element for each one that was carried out."""
    stopped = threading.Event()
    carried_out: list[None] = []

    def repeat() -> None:
        while not stopped.is_set():
            with suppress(OSError):
                attack()
                carried_out.append(None)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield carried_out
    finally:
        stopped.set()
        thread.join()


def read_briefly(connection: socket.socket) -> None:
    connection.settimeout(0.1)
    with suppress(OSError):
        while connection.recv(65536):
            pass


@pytest.mark.shows("S2")
def test_crafted_chains_depose_no_leader_and_cost_no_lease(group: NodeGroup) -> None:
    """The stranger dials the Raft leader, and also waits at a stopped node's address, which everybody dials."""
    chain = [crafted.slow_certificate()] * CHAIN_LENGTH
    leader = group.leader()
    stopped, follower = group.followers()
    term = term_of(leader)

    def dial() -> None:
        for in_first_record in (False, True):
            with call(leader, OTHER_HOST) as node:
                node.sendall(crafted.as_dialer(chain, in_first_record=in_first_record))
                read_briefly(node)

    def answer() -> None:
        with server.accept()[0] as dialer:
            dialer.settimeout(1)
            if hello := dialer.recv(65536):
                dialer.sendall(crafted.as_acceptor(chain, hello))
                read_briefly(dialer)

    with tenure.connect(group.endpoints, **leader.access) as holder:
        lease = holder.acquire("held", auto_extend=True)
        assert lease is not None
        stopped.kill()
        with socket.create_server((HOST, Address.parse(stopped.address).port)) as server:
            server.settimeout(1)
            with repeated(dial) as dialed, repeated(answer) as answered:
                until = time.monotonic() + ATTACK_S
                while time.monotonic() < until:
                    assert_a_new_client_is_served(leader)
                    lease.check()
                    time.sleep(0.5)
    assert dialed
    assert answered
    assert [term_of(leader), term_of(follower)] == [term] * 2
