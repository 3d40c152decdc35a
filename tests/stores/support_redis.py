"""Redis servers with replicas, with Sentinels or in a Cluster, and shortcuts for calling a store."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from typing import Any

from tenure.stores import Document, Seen, Store, lookup
from tests.stores.support_servers import Redis
from tests.support import eventually
from tests.support.nodes import free_ports

TIMEOUT_S = 10.0
PATIENCE_S = 30.0


@contextlib.contextmanager
def opened(url: str, namespace: str = "default") -> Iterator[Store]:
    with contextlib.closing(lookup.find(url, namespace).store()) as store:
        store.open(TIMEOUT_S)
        yield store


def document(wake: str = "") -> Document:
    return Document(os.urandom(8).hex(), b"{}", wake=wake)


def put(store: Store, key: str) -> Seen:
    """Create a document."""
    swapped, seen = store.swap(key, None, document(), TIMEOUT_S)
    assert swapped
    return seen


def info(server: Redis, section: str) -> dict[str, str]:
    return dict(line.partition(":")[::2] for line in server.execute("INFO", section).splitlines())


def download_backup(server: Redis) -> None:
    """Do what ``redis-cli --rdb`` does."""
    with socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S) as connection:
        connection.sendall(b"REPLCONF rdb-only 1\r\n")
        assert connection.recv(5) == b"+OK\r\n"
        connection.sendall(b"SYNC\r\n")
        with connection.makefile("rb") as reply:
            assert any(line.startswith(b"$") for line in reply)


def follow(replica: Redis, primary: Redis) -> None:
    replica.execute("REPLICAOF", "127.0.0.1", primary.port)
    await_replica(replica, primary)


def await_replica(replica: Redis, primary: Redis) -> None:
    """Wait until the replica has everything that the primary has now."""
    marker = os.urandom(8).hex()
    primary.execute("SET", "marker", marker)
    eventually(
        lambda: replica.answers() and replica.execute("GET", "marker") == marker, PATIENCE_S, "the replica follows"
    )
    online = f"port={replica.port},state=online"
    eventually(lambda: online in primary.execute("INFO", "replication"), PATIENCE_S, "the replica is online")


@contextlib.contextmanager
def watched(sentinels: int = 1) -> Iterator[list[Redis]]:
    """Start a primary, a replica, and Sentinels that monitor them as the service ``shop``."""
    with contextlib.ExitStack() as stack:
        primary, replica = (stack.enter_context(Redis().running()) for _ in range(2))
        follow(replica, primary)
        monitor = f"sentinel monitor shop 127.0.0.1 {primary.port} 1"
        watchers = [stack.enter_context(Redis(monitor, sentinel=True).running()) for _ in range(sentinels)]
        eventually(
            lambda: all(
                f"'master-port', '{primary.port}'" in str(each.execute("SENTINEL", "replicas", "shop"))
                for each in watchers
            ),
            PATIENCE_S,
            "the Sentinels know the replica",
        )
        yield [primary, replica, *watchers]


def sentinel_url(*sentinels: Redis) -> str:
    return f"redis+sentinel://{','.join(f'127.0.0.1:{each.port}' for each in sentinels)}/shop"


@contextlib.contextmanager
def cluster() -> Iterator[tuple[Any, Any]]:
    """Start a Cluster of two primaries. The first has no slots, and the second has all of them."""
    buses = free_ports(2)
    with contextlib.ExitStack() as stack:
        empty, full = (
            stack.enter_context(Redis("cluster-enabled yes", f"cluster-port {bus}").running()) for bus in buses
        )
        full.execute("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        empty.execute("CLUSTER", "MEET", "127.0.0.1", full.port, buses[1])
        eventually(
            lambda: (
                all("state:ok" in each.execute("CLUSTER", "INFO") for each in (empty, full))
                and f":{empty.port}@" in full.execute("CLUSTER", "NODES")
                and "handshake" not in full.execute("CLUSTER", "NODES")
            ),
            PATIENCE_S,
            "the Cluster is formed",
        )
        yield empty, full
