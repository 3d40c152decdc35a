"""A blocking lock for each system. ``SERVER/CLIENT`` selects a client other than the server's usual one."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial
from typing import Any, NamedTuple

import tenure
import tenure.cluster

SECRET = "the secret of this benchmark"
WAIT_S = 60
# The polling interval while waiting for a row lock, chosen to match the default of redis-py's Lock.
ROW_POLL_S = 0.1
# The shorter polling interval of ``redis/eager``.
EAGER_POLL_S = 0.001
ROW_TABLE = "CREATE TABLE locks (name text PRIMARY KEY, holder text NOT NULL, expires timestamptz NOT NULL)"
ROW_ACQUIRE = """
    INSERT INTO locks VALUES (%s, %s, now() + make_interval(secs => %s))
    ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, expires = excluded.expires
    WHERE locks.expires < now() OR locks.holder = excluded.holder
"""

Locks = Callable[[str], AbstractContextManager[Any]]
"""Returns one client's lock for a name. Entering the lock blocks until it is acquired."""


class Terms(NamedTuple):
    """The lock's settings. With ``renewed``, the holder renews the lease three times per ``lease_s``."""

    lease_s: int = 60
    renewed: bool = False

    def keep(self, renew: Callable[[], object]) -> None:
        """If renewal is enabled, call ``renew`` periodically until the process exits."""

        def loop() -> None:
            while True:
                time.sleep(self.lease_s / 3)
                renew()

        if self.renewed:
            threading.Thread(target=loop, daemon=True).start()


def url(system: str, address: str) -> str:
    """Return the URL or address of this system's server."""
    urls = {
        "redis": f"redis://{address}",
        "postgresql": f"postgresql://shop@{address}/postgres",
        "etcd": f"etcd://{address}",
    }
    return urls.get(system.partition("/")[0], address)


def secret_of(system: str) -> str | None:
    return SECRET if system.startswith("tenure-secret") else None


def connect(system: str, address: str) -> tenure.Coordinator:
    return tenure.connect(url(system, address), secret=secret_of(system))


def _tenure(system: str, address: str, terms: Terms) -> Locks:
    return partial(tenure.Lock, connect(system, address), lease_time=terms.lease_s, wait_time=WAIT_S)


def _redis(system: str, address: str, terms: Terms) -> Locks:
    import redis

    # A single connection saves the pool's checks. The durable variant needs it, because WAIT only covers the writes of
    # its own connection.
    server: Any = redis.Redis.from_url(f"redis://{address}", single_connection_client=True)
    polling = {"sleep": EAGER_POLL_S} if system == "redis/eager" else {}

    @contextmanager
    def lock(name: str) -> Iterator[None]:
        with server.lock(name, timeout=terms.lease_s, thread_local=False, **polling) as held:
            if system == "redis-durable":
                # The replica syncs before it acknowledges. WAITAOF guarantees the same, but often took a second.
                server.wait(1, 0)
            terms.keep(held.reacquire)
            yield

    return lock


def _advisory(system: str, address: str, terms: Terms) -> Locks:
    import psycopg

    connection = psycopg.connect(url(system, address), autocommit=True)

    @contextmanager
    def lock(name: str) -> Iterator[None]:
        connection.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        yield
        connection.execute("SELECT pg_advisory_unlock(hashtext(%s))", [name])

    return lock


def _row(system: str, address: str, terms: Terms) -> Locks:
    """A lease in a table row, as applications often implement it. Acquire and release are durable commits."""
    import psycopg

    connection, holder = psycopg.connect(url(system, address), autocommit=True), os.urandom(8).hex()

    def acquire_or_renew(name: str) -> bool:
        return connection.execute(ROW_ACQUIRE, [name, holder, terms.lease_s]).rowcount == 1

    @contextmanager
    def lock(name: str) -> Iterator[None]:
        while not acquire_or_renew(name):
            time.sleep(ROW_POLL_S)
        terms.keep(lambda: acquire_or_renew(name))
        yield
        connection.execute("DELETE FROM locks WHERE name = %s AND holder = %s", [name, holder])

    return lock


def _etcd(system: str, address: str, terms: Terms) -> Locks:
    from bench.peers.with_etcd import Session

    session = Session(address, terms.lease_s)
    terms.keep(session.renew)
    return session.service_lock if system == "etcd/service" else session.transaction_lock


def _zookeeper(system: str, address: str, terms: Terms) -> Locks:
    from kazoo.client import KazooClient

    client = KazooClient(address, timeout=terms.lease_s)
    client.start()
    # A new Lock would first check that its parent node exists.
    return cache(lambda name: client.Lock(f"/{name}"))


def _pysyncobj(system: str, address: str, terms: Terms) -> Locks:
    from bench.peers.with_pysyncobj import LEASE_S, Node

    assert not terms.renewed or terms.lease_s == LEASE_S
    return Node(system, None, address).lock


def _tooz(system: str, address: str, terms: Terms) -> Locks:
    from tooz import coordination

    at = url(system, address).replace("etcd:", "etcd3+http:")
    coordinator = coordination.get_coordinator(f"{at}?lock_timeout={terms.lease_s}", os.urandom(8).hex().encode())
    coordinator.start()
    terms.keep(coordinator.heartbeat)
    return cache(lambda name: coordinator.get_lock(name.encode()))


def is_tenure(system: str) -> bool:
    return "tenure" in system


def locks_of(system: str, address: str, terms: Terms) -> Locks:
    """Connect to a system as one client, and return its lock factory."""
    others = {"redis": _redis, "durable": _redis, "postgresql": _advisory, "etcd": _etcd, "zookeeper": _zookeeper}
    others |= {"row": _row, "tooz": _tooz, "pysyncobj": _pysyncobj, "tuned": _pysyncobj}
    others |= {"eager": _redis, "service": _etcd}
    client = system.replace("-", "/").rpartition("/")[2]
    return (_tenure if is_tenure(system) else others[client])(system, address, terms)
