"""The Redis adapter follows Sentinel failovers and Cluster redirections."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

import tenure
from tenure.errors import Unavailable
from tenure.stores import Store
from tests.stores.support_providers import frozen
from tests.stores.support_redis import (
    PATIENCE_S,
    TIMEOUT_S,
    await_replica,
    cluster,
    document,
    info,
    opened,
    put,
    sentinel_url,
    watched,
)
from tests.stores.support_servers import Redis
from tests.support import eventually

KEY = "tenure:default"


def holds(server: Redis, key: str) -> bool:
    return bool(server.execute("ZLEXCOUNT", KEY, f"[{key} ", f"({key}!"))


def promote(replica: Redis, primary: Redis) -> None:
    """Promote the replica as a failover would, but without any Sentinel knowing about it yet."""
    replica.execute("REPLICAOF", "NO", "ONE")
    eventually(lambda: info(primary, "replication")["connected_slaves"] == "0", PATIENCE_S, "the replica has left")


def announce(sentinel: Redis, primary: Redis) -> None:
    sentinel.execute("SENTINEL", "remove", "shop")
    sentinel.execute("SENTINEL", "monitor", "shop", "127.0.0.1", primary.port, 1)


@contextlib.contextmanager
def listening(store: Store) -> Iterator[tuple[Future[None], queue.SimpleQueue[str]]]:
    notified_keys: queue.SimpleQueue[str] = queue.SimpleQueue()
    with ThreadPoolExecutor(1) as thread, contextlib.closing(store):
        listener = thread.submit(store.listen, lambda key, _: notified_keys.put(key))
        assert notified_keys.get(timeout=TIMEOUT_S) == ""
        yield listener, notified_keys


def test_old_primary_is_not_used_between_the_promotion_and_its_announcement() -> None:
    with watched() as (primary, replica, sentinel), opened(sentinel_url(sentinel)) as store:
        old = put(store, "n/before").epoch
        await_replica(replica, primary)
        promote(replica, primary)
        with pytest.raises(Unavailable, match="failover"):
            put(store, "n/during")
        with pytest.raises(Unavailable, match="failover"), opened(sentinel_url(sentinel)):
            pass
        announce(sentinel, replica)
        assert put(store, "n/during").epoch != old
        assert (holds(primary, "n/during"), holds(replica, "n/during")) == (False, True)


def test_lagging_and_dead_sentinels_are_skipped() -> None:
    with watched(3) as (primary, replica, lagging, dead, informed):
        with opened(sentinel_url(lagging, dead, informed)) as store:
            dead.stop()
            promote(replica, primary)
            announce(informed, replica)
            put(store, "n/a")
        assert (holds(primary, "n/a"), holds(replica, "n/a")) == (False, True)


def test_primary_is_still_used_when_its_replica_and_all_sentinels_die() -> None:
    with watched() as (primary, replica, sentinel), opened(sentinel_url(sentinel)) as store:
        epoch = put(store, "n/a").epoch
        sentinel.stop()
        replica.stop()
        eventually(lambda: info(primary, "replication")["connected_slaves"] == "0", PATIENCE_S, "the replica is gone")
        assert put(store, "n/b").epoch == epoch


def test_calls_and_listener_follow_a_failover_that_the_old_primary_cannot_see(monkeypatch: pytest.MonkeyPatch) -> None:
    with watched() as (primary, _, sentinel), Redis().running() as successor, opened(sentinel_url(sentinel)) as store:
        with listening(store) as (listener, _):
            announce(sentinel, successor)
            monkeypatch.setattr("tenure.stores.providers.redis.CONFIRMATION_S", 0.0)
            put(store, "n/a")
            assert isinstance(listener.exception(PATIENCE_S), Unavailable)
        assert (holds(primary, "n/a"), holds(successor, "n/a")) == (False, True)


def test_failover_back_to_a_primary_that_was_never_demoted_starts_an_epoch() -> None:
    """Two failovers within ten seconds leave no trace on the first primary, only in Sentinel's configuration epoch."""
    with watched() as (primary, _, lagging), opened(sentinel_url(lagging)) as earlier:
        old = put(earlier, "n/a").epoch
        settings = (f"sentinel monitor shop 127.0.0.1 {primary.port} 1", "sentinel config-epoch shop 2")
        with Redis(*settings, sentinel=True).running() as informed, opened(sentinel_url(informed)) as later:
            new = put(later, "n/b").epoch
            assert new != old
            assert put(earlier, "n/c").epoch == put(later, "n/d").epoch == new


def test_listener_survives_silence_and_notices_a_dead_server(monkeypatch: pytest.MonkeyPatch) -> None:
    with Redis().running() as server, opened(server.url) as store, listening(store) as (listener, notified_keys):
        server.execute("CONFIG", "RESETSTAT")
        monkeypatch.setattr("tenure.stores.providers.redis.LISTENER_PING_S", 0.0)
        eventually(lambda: "cmdstat_ping" in info(server, "commandstats"), PATIENCE_S, "the listener pings")
        monkeypatch.undo()
        store.swap("n/a", None, document(wake="waiter"), TIMEOUT_S)
        assert notified_keys.get(timeout=TIMEOUT_S) == "n/a"
        with frozen(server):
            monkeypatch.setattr("tenure.stores.providers.redis.LISTENER_PING_S", 0.0)
            assert isinstance(listener.exception(PATIENCE_S), TimeoutError)


def test_every_call_succeeds_at_each_stage_of_a_slot_migration() -> None:
    with cluster() as (target, source), opened(source.url) as store:
        slot = source.execute("CLUSTER", "KEYSLOT", KEY)
        source_id, target_id = source.execute("CLUSTER", "MYID"), target.execute("CLUSTER", "MYID")
        stages: list[tuple[Any, ...]] = [
            (target, "CLUSTER", "SETSLOT", slot, "IMPORTING", source_id),
            (source, "CLUSTER", "SETSLOT", slot, "MIGRATING", target_id),
            (source, "MIGRATE", "127.0.0.1", target.port, KEY, 0, 5000),
            (target, "CLUSTER", "SETSLOT", slot, "NODE", target_id),
            (source, "CLUSTER", "SETSLOT", slot, "NODE", target_id),
        ]
        for number, (node, *command) in enumerate(stages):
            node.execute(*command)
            put(store, f"n/{number}")
            with opened(target.url) as newcomer:
                assert len(newcomer.scan("n/", None, TIMEOUT_S)[0]) == number + 1
        assert holds(target, "n/0")


def _replicate(replica: Redis, primary: Redis) -> None:
    replica.execute("CLUSTER", "REPLICATE", primary.execute("CLUSTER", "MYID"))
    eventually(
        lambda: (
            info(replica, "replication").get("master_link_status") == "up"
            and "slave" in primary.execute("CLUSTER", "NODES")
        ),
        PATIENCE_S,
        "the replica follows",
    )


def test_cluster_failover_is_followed_and_starts_an_epoch() -> None:
    with cluster() as (replica, primary), opened(primary.url) as store:
        before = put(store, "n/a")
        _replicate(replica, primary)
        replica.execute("CLUSTER", "FAILOVER")
        eventually(lambda: info(primary, "replication")["role"] == "slave", PATIENCE_S, "the nodes have swapped roles")
        after = store.read("n/a", TIMEOUT_S)
        assert (after.version, after.epoch != before.epoch) == (before.version, True)


def test_cluster_is_found_again_after_the_only_host_of_the_url_has_died() -> None:
    with cluster() as (replica, primary):
        _replicate(replica, primary)
        with tenure.connect(f"{primary.url}?grace=0", timeout=PATIENCE_S) as coordinator:
            coordinator.records.get("key")
            primary.stop()
            replica.execute("CLUSTER", "FAILOVER", "TAKEOVER")
            coordinator.records.put("key", b"")
