"""Which events on a Redis server start a new epoch, and which start time is recorded for it."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator

import pytest

from tenure.stores import Store
from tests.stores.support_redis import PATIENCE_S, TIMEOUT_S, await_replica, download_backup, follow, info, opened, put
from tests.stores.support_servers import Redis
from tests.support import eventually


@pytest.fixture(params=["redis-server", "valkey-server"])
def server(request: pytest.FixtureRequest) -> Iterator[Redis]:
    with Redis(name=request.param).running() as started:
        yield started


@pytest.fixture
def other(server: Redis) -> Iterator[Redis]:
    with Redis(name=server.command[0].rpartition("/")[2]).running() as started:
        yield started


def current(url: str) -> tuple[str, float]:
    """Return the current epoch and its start time, as a new process would see them."""
    with opened(url) as store:
        described = store.describe_epoch(TIMEOUT_S)
        assert described is not None
        assert described.began is not None
        assert described.epoch == store.read("root", TIMEOUT_S).epoch
        return described.epoch, described.began


def free_backlog(server: Redis) -> None:
    server.execute("CONFIG", "SET", "repl-backlog-ttl", 1)
    eventually(lambda: info(server, "replication")["repl_backlog_active"] == "0", PATIENCE_S, "the backlog is freed")


def await_uptime(server: Redis, seconds: int) -> None:
    eventually(lambda: int(info(server, "server")["uptime_in_seconds"]) >= seconds, PATIENCE_S, "the uptime is reached")


def test_backups_keep_the_epoch(server: Redis) -> None:
    before, replid = current(server.url), info(server, "replication")["master_replid"]
    download_backup(server)
    assert info(server, "replication")["master_replid"] != replid
    for command in (("BGSAVE", "SCHEDULE"), ("BGREWRITEAOF",), ("SCRIPT", "FLUSH"), ("CONFIG", "RESETSTAT")):
        assert current(server.url) == before
        server.execute(*command)
    assert current(server.url) == before


def test_attaching_and_detaching_a_replica_keep_the_epoch(server: Redis, other: Redis) -> None:
    before = current(server.url)
    follow(other, server)
    assert current(server.url) == before
    other.stop()
    assert current(server.url) == before


def test_promoted_server_keeps_its_epoch_when_its_backlog_expires(server: Redis, other: Redis) -> None:
    follow(server, other)
    server.execute("REPLICAOF", "NO", "ONE")
    before = current(server.url)
    free_backlog(server)
    assert current(server.url) == before
    server.execute("CONFIG", "RESETSTAT")
    download_backup(server)
    assert current(server.url) == before


def flush(server: Redis, other: Redis) -> Redis:
    server.execute("FLUSHALL")
    return server


def restart(server: Redis, other: Redis) -> Redis:
    server.restart()
    return server


def restore(server: Redis, other: Redis) -> Redis:
    server.execute("SAVE")
    other.stop()
    shutil.copy(f"{server.home}/dump.rdb", other.home)
    other.start()
    return other


def fail_over(server: Redis, other: Redis) -> Redis:
    follow(other, server)
    other.execute("REPLICAOF", "NO", "ONE")
    return other


def fail_over_and_back(server: Redis, other: Redis) -> Redis:
    return fail_over(fail_over(server, other), server)


def fail_over_and_back_long_ago(server: Redis, other: Redis) -> Redis:
    free_backlog(fail_over_and_back(server, other))
    return server


@pytest.mark.parametrize(
    "event",
    [
        flush,
        restart,
        restore,
        fail_over,
        fail_over_and_back,
        fail_over_and_back_long_ago,
    ],
)
def test_possible_loss_starts_new_epoch(server: Redis, other: Redis, event: Callable[[Redis, Redis], Redis]) -> None:
    old, _ = current(server.url)
    before = time.time()
    primary = event(server, other)
    new, began = current(primary.url)
    assert new != old
    assert before <= began <= time.time()
    assert current(primary.url) == (new, began)


def test_restoring_one_backup_twice_starts_two_epochs(server: Redis) -> None:
    epochs = {current(server.url)[0]}
    server.execute("SAVE")
    for _ in range(2):
        server.restart()
        epochs.add(current(server.url)[0])
    assert len(epochs) == 3


def test_restart_time_is_accurate(server: Redis) -> None:
    current(server.url)
    server.execute("SAVE")
    before = time.time()
    server.restart()
    after = time.time()
    await_uptime(server, 3)
    assert before <= current(server.url)[1] <= after + 2


def test_failover_is_not_dated_by_the_uptime_of_the_replica(server: Redis, other: Redis) -> None:
    current(server.url)
    follow(other, server)
    await_uptime(other, 3)
    with opened(server.url) as store:
        last_write = put(store, "n/a").now
    await_replica(other, server)
    other.execute("REPLICAOF", "NO", "ONE")
    free_backlog(other)
    assert last_write is not None
    assert current(other.url)[1] >= last_write


def test_warnings_follow_the_settings(server: Redis) -> None:
    def warns_of_eviction(store: Store) -> bool:
        promises = store.refresh(TIMEOUT_S)
        assert promises is not None
        return any("Eviction" in warning for warning in promises.warnings)

    with opened(server.url) as store:
        assert not warns_of_eviction(store)
        server.execute("CONFIG", "SET", "maxmemory", "64mb", "maxmemory-policy", "allkeys-lru")
        assert warns_of_eviction(store)
        server.execute("CONFIG", "SET", "maxmemory-policy", "noeviction")
        assert not warns_of_eviction(store)
