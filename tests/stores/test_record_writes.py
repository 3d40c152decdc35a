"""Record writes without a lease on a store: their cost, purging, and the notifications that they send."""

from __future__ import annotations

import queue
import time
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.errors import Indeterminate, VersionConflictError
from tenure.stores import Seen, lookup
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules import record_cache
from tenure.stores.rules.bodies import RecordBody
from tenure.stores.rules.documents import Documents
from tenure.stores.runner import StoreLoop
from tenure.stores.store import Read, Swap
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import held, lose_next_response
from tests.stores.support_memory import url as url
from tests.stores.support_servers import Postgres, Redis
from tests.support import eventually


@pytest.fixture
def other(url: str) -> Iterator[tenure.Coordinator]:
    with tenure.connect(url) as opened:
        yield opened


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[type]:
    """A list that collects the type of every request that is sent for a record."""
    sent: list[type] = []
    original = StoreLoop._execute

    def counted(loop: StoreLoop, request: Any, timeout_s: float) -> object:
        if getattr(request, "key", "").startswith("r/"):
            sent.append(type(request))
        return original(loop, request, timeout_s)

    monkeypatch.setattr(StoreLoop, "_execute", counted)
    return sent


def write(coordinator: tenure.Coordinator, value: bytes | None, expected: int | None = None, **options: Any) -> Any:
    backend = coordinator._backend
    return backend.run(backend.write_record(Write(b"key", value, None, expected, **options), 5.0))


def subscribe(coordinator: tenure.Coordinator) -> tuple[queue.SimpleQueue[str], Any]:
    backend, messages, ends = coordinator._backend, queue.SimpleQueue[str](), queue.SimpleQueue[Any]()
    backend.loop.post(lambda: ends.put(backend.subscribe(lambda _: None, messages.put)))
    return messages, ends.get(timeout=10)


def stored(url: str) -> list[str]:
    return list(MemoryStore(url, lookup.NAMESPACE).scan("r/", None, 1.0)[0])


def test_creating_updating_and_purging_cost_one_swap_each(
    coordinator: tenure.Coordinator, url: str, requests: list[type]
) -> None:
    coordinator.records.get("reads-the-clock")
    requests.clear()
    created = write(coordinator, b"one", 0)
    updated = write(coordinator, b"two", created.version)
    assert write(coordinator, None, purge=True) is True
    assert (requests, stored(url)) == ([Swap] * 3, [])
    assert updated.version > created.version


@pytest.mark.parametrize("listed", [False, True])
def test_write_after_a_read_costs_one_swap(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, requests: list[type], listed: bool
) -> None:
    version = write(other, b"one").version
    assert list(coordinator.records.list()) if listed else coordinator.records.get("key")
    requests.clear()
    write(coordinator, b"two", version)
    assert requests == [Swap]


def test_busy_record_is_not_read_again_after_a_check_for_priority(
    coordinator: tenure.Coordinator, requests: list[type], monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = []
    check = Documents._check_priority

    def counted(documents: Documents, key: str, tick: float) -> Any:
        checks.append(tick)
        return check(documents, key, tick)

    monkeypatch.setattr(Documents, "_check_priority", counted)
    version = write(coordinator, b"").version
    requests.clear()
    while len(checks) < 2:
        version = write(coordinator, b"", version).version
    assert set(requests) == {Swap}


def test_first_write_of_a_process_reads_the_clock(coordinator: tenure.Coordinator, other: tenure.Coordinator) -> None:
    earlier = other.records.put("earlier", b"")
    assert earlier.version <= write(coordinator, b"", 0).version + 2**21
    assert coordinator._backend.server_wall() == pytest.approx(time.time(), abs=5)


def test_creating_an_existing_record_is_refused_with_one_swap(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, requests: list[type]
) -> None:
    write(other, b"one")
    coordinator.records.get("reads-the-clock")
    requests.clear()
    with pytest.raises(VersionConflictError):
        write(coordinator, b"two", 0)
    assert requests == [Swap]


def test_stale_cache_does_not_affect_results(coordinator: tenure.Coordinator, other: tenure.Coordinator) -> None:
    first = write(coordinator, b"one")
    write(other, b"two")
    with pytest.raises(VersionConflictError):
        write(coordinator, b"late", first.version)
    assert write(coordinator, b"four", write(other, b"three").version).value == b"four"
    write(coordinator, None)
    write(other, b"five")
    assert write(coordinator, None) is True
    write(coordinator, b"six")
    with held(other) as lease:
        other.records.put("key", b"bound", lease=lease)
        with pytest.raises(tenure.FencedError):
            write(coordinator, None, purge=True)


def test_store_that_reuses_versions_reads_before_an_update(
    url: str, monkeypatch: pytest.MonkeyPatch, requests: list[type]
) -> None:
    monkeypatch.setattr(MemoryStore, "reuses_versions", True)
    with tenure.connect(url) as coordinator:
        version = write(coordinator, b"one").version
        requests.clear()
        write(coordinator, None, version, purge=True)
    assert (requests, stored(url)) == ([Read, Swap], [])


def test_cache_is_bounded_in_bytes() -> None:
    cache, value = record_cache.RecordCache(enabled=True), bytes(record_cache.BYTES_MAX // 4)
    for key in "abcde":
        cache.remember(key, Seen(value, 1, None), RecordBody())
    assert [key for key in "abcde" if cache.take(key)] == list("bcde")


def test_create_with_lost_response_is_applied_once(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator.records.get("reads-the-clock")
    lose_next_response(monkeypatch, "r/", lambda: write(other, b"later"))
    created, found = write(coordinator, b"one", 0), other.records.get("key")
    assert found is not None
    assert (found.value, found.version > created.version) == (b"later", True)


def test_lost_response_is_indeterminate_after_purge(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    version = write(coordinator, b"one").version
    lose_next_response(monkeypatch, "r/", lambda: write(other, None, purge=True))
    with pytest.raises(Indeterminate):
        write(coordinator, b"two", version)


def test_retried_purge_keeps_newer_record(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(coordinator, b"one")
    lose_next_response(monkeypatch, "r/", lambda: write(other, b"newer"))
    assert write(coordinator, None, purge=True) is True
    assert other.records.get("key") is not None


def test_subscribers_receive_only_record_messages(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, url: str
) -> None:
    messages, _ = subscribe(coordinator)
    assert messages.get(timeout=10) == ""
    assert coordinator._backend.is_woken_remotely()
    held(other)
    other.revoke("job", force=True)
    write(other, b"", message="theirs")
    with pytest.raises(VersionConflictError):
        write(other, b"", 0, message="refused")
    write(coordinator, b"", message="*")
    write(other, None, message="purged", purge=True)
    assert [messages.get(timeout=10) for _ in range(3)] == ["theirs", "*", "purged"]
    assert stored(url) == []


def test_own_messages_are_delivered_without_listener(url: str) -> None:
    with tenure.connect(f"{url}?max_connections=2") as coordinator:
        (messages, end), (others, _) = subscribe(coordinator), subscribe(coordinator)
        write(coordinator, b"", message="first")
        assert messages.get(timeout=10) == "first"
        assert not coordinator._backend.is_woken_remotely()
        coordinator._backend.loop.post(end)
        write(coordinator, b"", message="second")
        eventually(lambda: others.qsize() == 2, 10.0, "the remaining subscriber has both messages")
        assert messages.empty()


@pytest.mark.parametrize("kind", [Redis, Postgres])
def test_messages_reach_other_processes_and_a_reconnection_is_reported(kind: type[Redis | Postgres]) -> None:
    with (
        kind().running() as server,
        tenure.connect(server.url, wait=False) as listener,
        tenure.connect(server.url) as writer,
    ):
        messages, _ = subscribe(listener)
        assert messages.get(timeout=30) == ""
        assert listener._backend.is_woken_remotely()
        write(writer, b"", 0, message="ready:job/1")
        write(writer, None, message="cancelled", purge=True)
        assert [messages.get(timeout=30) for _ in range(2)] == ["ready:job/1", "cancelled"]
        assert list(listener.records.list()) == []
        server.stop()
        assert messages.get(timeout=30) == ""
        assert not listener._backend.is_woken_remotely()
        server.start()
        assert messages.get(timeout=30) == ""
        assert listener._backend.is_woken_remotely()


def test_lost_write_to_a_deleted_record_is_retried(
    coordinator: tenure.Coordinator, other: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_request(*_: object) -> None:
        monkeypatch.undo()
        write(other, b"first")
        raise ConnectionResetError

    for value in [b"old"] * 20 + [None]:
        write(coordinator, value)
    monkeypatch.setattr(MemoryStore, "swap", lose_request)
    assert write(coordinator, b"second") == other.records.get("key")
