"""Measure how long two workers hold the same lock after a fault of the store.

``python -m tests.system.harm`` prints the table for bench/README.md. Worker A holds a 6-second lease and renews it.
After the fault, worker B tries to acquire it ten times per second. The holder of the conventional lock stops when a
renewal is refused or its own deadline passes.

This needs PostgreSQL, PgBouncer, Redis, libfaketime and the test dependencies.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, Protocol

import psycopg
import redis

import tenure
from tenure.stores import connect, lookup
from tests.stores.support_servers import PgBouncer, Postgres, Redis
from tests.support import eventually

LEASE_S = 6.0
GRACE_S = 4.0
WATCHED_S = 9.0
TICK_S = 0.1


class Worker(Protocol):
    def take(self) -> bool: ...
    def works(self) -> bool: ...


class Usual:
    """A conventional expiring lock that is renewed after each third of its lifetime."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.deadline = 0.0

    def ask(self, renewal: bool) -> bool:
        if self.url.startswith("redis"):
            with redis.Redis.from_url(self.url, socket_timeout=0.2, retry=None) as client:
                lock = client.lock("job", timeout=LEASE_S)
                lock.local.token = str(id(self)).encode()
                try:
                    return bool(lock.reacquire() if renewal else lock.acquire(blocking=False, token=lock.local.token))
                except redis.exceptions.LockNotOwnedError:
                    return False
        free = "holder = %(me)s" if renewal else "until < clock_timestamp()"
        with psycopg.connect(self.url) as connection:
            sql = f"UPDATE locks SET holder = %(me)s, until = clock_timestamp() + interval '{LEASE_S} s' WHERE {free}"
            return connection.execute(sql, {"me": id(self)}).rowcount == 1

    def take(self, renewal: bool = False) -> bool:
        sent = time.monotonic()
        with contextlib.suppress(redis.RedisError, psycopg.OperationalError):
            self.deadline = sent + LEASE_S if self.ask(renewal) else 0.0
        return time.monotonic() < self.deadline

    def works(self) -> bool:
        left_s = self.deadline - time.monotonic()
        return left_s > 0 and (left_s > LEASE_S * 2 / 3 or self.take(renewal=True))


class Advisory:
    def __init__(self, url: str) -> None:
        self.connection = psycopg.connect(url, autocommit=True, prepare_threshold=None)

    def take(self) -> bool:
        return self.connection.execute("SELECT pg_try_advisory_lock(1)").fetchone() == (True,)

    def works(self) -> bool:
        return not self.connection.closed


class Tenure:
    def __init__(self, url: str) -> None:
        self.coordinator = tenure.connect(f"{url}?grace={GRACE_S}", wait=False)
        self.lease: tenure.Lease | None = None

    def take(self) -> bool:
        with contextlib.suppress(tenure.Unavailable, tenure.Indeterminate):
            self.lease = self.coordinator.acquire("job", lease_time=LEASE_S, auto_extend=True, timeout=0.5)
        return self.lease is not None

    def works(self) -> bool:
        return self.lease is not None and self.lease.remaining() > 0


class Scene(NamedTuple):
    """The URLs that the two workers connect to, and the function that injects the fault."""

    first: str
    second: str
    fault: Callable[[], object]


def _prepared(server: Redis | Postgres) -> str:
    connect.prepare(lookup.find(f"{server.url}?grace={GRACE_S}"), 10.0)
    if isinstance(server, Postgres):
        server.execute("CREATE TABLE locks AS SELECT 0::bigint AS holder, '-infinity'::timestamptz AS until")
    return server.url


@contextlib.contextmanager
def _redis(fault: str) -> Iterator[Scene]:
    with Redis().running() as server:

        def evict() -> None:
            server.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
            eventually(lambda: server.execute("DBSIZE") == 0, 5.0, "the keys are evicted")
            server.execute("CONFIG", "SET", "maxmemory", 0)

        faults = {"restart": server.restart, "flush": lambda: server.execute("FLUSHALL"), "evict": evict}
        yield Scene(_prepared(server), server.url, faults[fault])


@contextlib.contextmanager
def _redis_failover(old_primary: str) -> Iterator[Scene]:
    with Redis().running() as primary, Redis(f"replicaof 127.0.0.1 {primary.port}").running() as replica:
        url = _prepared(primary)
        eventually(lambda: replica.execute("DBSIZE") == 1, 20.0, "the replica follows")
        # Stop replication, so that the replica lags.
        replica.execute("REPLICAOF", "127.0.0.1", 1)

        def promote() -> None:
            if old_primary == "dies":
                primary.stop()
            replica.execute("REPLICAOF", "NO", "ONE")

        yield Scene(url, replica.url, promote)


@contextlib.contextmanager
def _postgres(fault: str) -> Iterator[Scene]:
    server = Postgres()
    clock = Path(server.home, "clock")
    if fault == "clock":
        clock.write_text("+0")
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        variables = [
            f"LD_PRELOAD={library}",
            f"FAKETIME_TIMESTAMP_FILE={clock}",
            "FAKETIME_NO_CACHE=1",
            "DONT_FAKE_MONOTONIC=1",
        ]
        server.command[:0] = ["env", *variables]
    with server.running():
        url = _prepared(server)
        if fault == "clock":
            yield Scene(url, url, lambda: clock.write_text("+1h"))
            return
        with (PgBouncer(server) if fault == "pooler" else Postgres(server)).running() as other:
            if fault == "pooler":
                yield Scene(other.url, other.url, lambda: None)
                return

            def promote() -> None:
                server.stop()
                other.start()
                other.execute("SELECT pg_promote()")

            # Stop the replica, so that it lags.
            other.stop()
            yield Scene(url, other.url, promote)


Stage = Callable[[str], contextlib.AbstractContextManager[Scene]]
CASES: list[tuple[str, str, Callable[[str], Worker], Stage, str]] = [
    ("Redis restarts", "redis-py's", Usual, _redis, "restart"),
    ("Redis is flushed", "redis-py's", Usual, _redis, "flush"),
    ("Redis evicts", "redis-py's", Usual, _redis, "evict"),
    ("Redis fails over to a lagging standby", "redis-py's", Usual, _redis_failover, "dies"),
    ("the same, and the old primary keeps serving A", "redis-py's", Usual, _redis_failover, "serves"),
    ("PostgreSQL fails over to a lagging standby", "a row", Usual, _postgres, "failover"),
    ("PostgreSQL's clock jumps an hour ahead", "a row", Usual, _postgres, "clock"),
    ("PgBouncer in transaction mode", "advisory", Advisory, _postgres, "pooler"),
]


def both_work(worker: Callable[[str], Worker], stage: Stage, variant: str) -> str:
    with stage(variant) as scene:
        first, second = worker(scene.first), worker(scene.second)
        eventually(first.take, 20.0, "A holds the lease")
        scene.fault()
        until, began, both_s, both = time.monotonic() + WATCHED_S, 0.0, 0.0, False
        while time.monotonic() < until:
            if not began and second.take():
                began = time.monotonic()
            now = time.monotonic()
            if both := first.works() and bool(began) and second.works():
                both_s = max(now - began, TICK_S)
            time.sleep(TICK_S)
        for each in (first, second):
            if isinstance(each, Tenure):
                each.coordinator.close(limit=0)
    return (
        f"from {WATCHED_S - (until - began):.0f} s on, indefinitely"
        if both
        else f"{both_s:.1f} s"
        if both_s
        else "never"
    )


def main() -> None:
    sys.stdout.write("| fault | usual lock | its overlap | tenure's overlap |\n|---|---|---|---|\n")
    with ThreadPoolExecutor(4) as threads:
        runs = [
            [threads.submit(both_work, worker, stage, variant) for worker in (usual, Tenure)]
            for _, _, usual, stage, variant in CASES
        ]
        for (fault, lock, *_), (theirs, ours) in zip(CASES, runs, strict=True):
            sys.stdout.write(f"| {fault} | {lock} | {theirs.result()} | {ours.result()} |\n")


if __name__ == "__main__":
    main()
