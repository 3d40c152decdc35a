"""How ``StoreBackend`` uses the index, and the defaults of ``Store``. See also ``tests/contract/test_index.py``."""

from __future__ import annotations

import contextlib
import json
from typing import Any

import pytest

import tenure
from tenure.core.index import Position, Want
from tenure.stores import Document, Seen, Store, lookup
from tenure.stores.providers.memory import MemoryStore
from tenure.stores.rules.bodies import Unsettled
from tenure.testing import StoreContract
from tests.stores.support_index import TIMEOUT_S, call, put
from tests.stores.support_memory import coordinator as coordinator
from tests.stores.support_memory import run
from tests.stores.support_memory import url as url
from tests.support import eventually

WANT = Want("", (("q", 9),), 0, 9)


@pytest.fixture
def without_index(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("take", "indexed", "queue_sizes", "keeps_waiting_lists"):
        monkeypatch.setattr(MemoryStore, name, getattr(Store, name))


@pytest.mark.usefixtures("without_index")
class TestDefaults(StoreContract):
    @pytest.fixture
    def store_url(self) -> str:
        return "memory:"


class SlowScans(MemoryStore):
    """A store without an index, whose scans take one simulated second for each document."""

    take, indexed, queue_sizes = Store.take, Store.indexed, Store.queue_sizes
    now = 0.0

    def scan(self, prefix: str, cursor: Any, timeout: float) -> tuple[dict[str, Seen], object | None]:
        self.now += 1
        page = sorted(each for each in super().scan(prefix, None, timeout)[0].items() if each[0] > (cursor or ""))
        return dict(page[:1]), page[0][0] if len(page) > 1 else None

    def add(self, time: int) -> None:
        value = json.dumps({"body": {"position": {"queue": "q", "time": time}}}).encode()
        self.swap(f"r/job/{time:02}", None, Document(str(time), value), TIMEOUT_S)


@pytest.fixture
def slow(url: str, monkeypatch: pytest.MonkeyPatch) -> SlowScans:
    store = SlowScans(url, lookup.NAMESPACE)
    monkeypatch.setattr("tenure.stores.store.boot_clock", lambda: store.now)
    for time in range(1, 13):
        store.add(time)
    return store


def test_scan_that_exceeds_the_timeout_continues_in_the_next_calls(slow: SlowScans) -> None:
    def count() -> int | None:
        with contextlib.suppress(tenure.Unavailable):
            return slow.queue_sizes("q", 10.0)["q"].records
        return None

    assert [count() for _ in range(3)] == [None, None, 12]
    slow.add(13)
    counts = [count() for _ in range(5)]
    assert (set(counts), counts[-1]) == ({12, 13}, 13)
    # An old answer must not pass for a reading of the store's clock.
    assert [seen.now for seen in slow.take([WANT._replace(limit=1)], 10.0)[0].documents.values()] == [None]
    slow.now += 3600
    assert [count() for _ in range(3)] == [None, None, 13]


def test_pages_of_a_listing_share_one_scan(slow: SlowScans) -> None:
    times, after = list[int](), ("q", 0, "")
    while len(times) < 12:
        page = slow.indexed("q", after, 3, TIMEOUT_S)
        times, after = times + [each.time for each in page], page[-1][:3]
    assert (times, slow.now) == (list(range(1, 13)), 12)


def collect(coordinator: tenure.Coordinator, callback: str) -> list[str]:
    """Subscribe with this callback, and return the list that receives everything but empty strings."""
    backend, received, subscribed = coordinator._backend, list[str](), list[object]()
    callbacks = {"on_wake": lambda _: None, callback: lambda text: received.append(text) if text else None}
    backend.loop.post(lambda: subscribed.append(backend.subscribe(**callbacks)))
    eventually(lambda: subscribed, TIMEOUT_S)
    return received


@pytest.mark.parametrize("how", ["take", "indexed"])
def test_record_from_the_index_is_claimed_without_a_read(
    url: str, coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    with tenure.connect(url) as other:
        put(other, "job/a", Position("q", 1))
    if how == "take":
        ((_, record),) = call(coordinator, "take", [WANT])[0].records
    else:
        record = call(coordinator, "indexed", "", ("", 0, ""), 1)[0].record
    loop: Any = coordinator._backend.loop
    sent, dispatch = list[str](), loop.sender._dispatch

    def recorded(batch: list[Any]) -> None:
        sent.extend(type(each.request).__name__ for each in batch if getattr(each.request, "key", "") == "r/job/a")
        dispatch(batch)

    monkeypatch.setattr(loop.sender, "_dispatch", recorded)
    put(coordinator, "job/a", Position("running", 1), expected_version=record.version)
    assert sent == ["Swap"]


def test_invalidation_keeps_the_position(coordinator: tenure.Coordinator) -> None:
    put(coordinator, "job/a", Position("q", 1))
    run(coordinator, lambda backend: backend._rules.names.invalidate((Unsettled("job/a", 1),)))
    assert [key for key, _ in call(coordinator, "take", [WANT])[0].records] == ["job/a"]


def test_unreadable_record_does_not_end_a_listing(url: str, coordinator: tenure.Coordinator) -> None:
    MemoryStore(url, lookup.NAMESPACE).swap("r/job/bad", None, Document("1", b"{}", position=Position("q", 2)), 1.0)
    for time in (1, 3, 4):
        put(coordinator, f"job/{time}", Position("q", time))
    assert [row.time for row in call(coordinator, "indexed", "q", ("", 0, ""), 2)] == [1, 3]


@pytest.mark.usefixtures("without_index")
def test_without_waiting_lists_a_write_wakes_every_client(url: str) -> None:
    with tenure.connect(url) as one, tenure.connect(url) as other:
        woken, messages = [collect(each, "on_wake") for each in (one, other)], collect(other, "on_message")
        eventually(lambda: one._backend.is_woken_remotely() and other._backend.is_woken_remotely(), TIMEOUT_S)
        put(one, "job/a", Position("q", 1), message="@first@")
        put(one, "job/b", Position("q", 1, wakes="list"), message="second")
        eventually(lambda: woken == [["list"], ["list"]] and messages == ["@first@", "second"], TIMEOUT_S)


def test_without_notifications_a_write_wakes_its_own_process(url: str) -> None:
    with tenure.connect(f"{url}?max_connections=2") as coordinator:
        woken = collect(coordinator, "on_wake")
        put(coordinator, "job/a", Position("q", 1, wakes="list"))
        eventually(lambda: woken == ["list"], TIMEOUT_S)
        assert not coordinator._backend.is_woken_remotely()
