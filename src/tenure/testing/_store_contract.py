"""The tests that every provider of a store must pass."""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tenure.stores import lookup
from tenure.stores.store import DOCUMENT_MAX_BYTES, KEY_MAX_BYTES, Document, Store

TIMEOUT_S: Final = 10.0


def _document(text: str = "", wake: str = "") -> Document:
    written = os.urandom(8).hex()
    return Document(written, f'{{"id":"{written}","text":"{text}"}}'.encode(), 1, wake)


def _put(store: Store, key: str, version: object | None = None, text: str = "") -> object:
    swapped, seen = store.swap(key, version, _document(text), TIMEOUT_S)
    assert swapped, f"the swap of {key} was refused"
    assert seen.version is not None
    return seen.version


def _scan(store: Store, prefix: str) -> dict[str, tuple[bytes | None, object]]:
    found: dict[str, tuple[bytes | None, object]] = {}
    cursor = None
    while True:
        page, cursor = store.scan(prefix, cursor, TIMEOUT_S)
        found.update({key: (seen.value, seen.version) for key, seen in page.items()})
        if cursor is None:
            return found


class StoreContract:
    """Inherit from this in a pytest class, and give it a fixture ``store_url`` with the URL of a running server.

    Each test uses a new namespace, and leaves its documents behind.

    .. code-block:: python

        class TestMyStore(StoreContract):
            @pytest.fixture
            def store_url(self):
                return "mystore://127.0.0.1:4000"
    """

    @contextlib.contextmanager
    def opened(self, url: str, namespace: str | None = None) -> Iterator[Store]:
        """An open store. ``namespace`` None: a new one."""
        with contextlib.closing(lookup.find(url, namespace or f"test-{os.urandom(6).hex()}").store()) as store:
            store.open(TIMEOUT_S)
            yield store

    def test_absent_key_has_no_value_and_no_version(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            assert store.read("n/a", TIMEOUT_S)[:2] == (None, None)

    def test_read_tells_the_time(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            _put(store, "n/present")
            for key in ("n/absent", "n/present"):
                before, now, after = time.time(), store.read(key, TIMEOUT_S).now, time.time()
                assert now is not None
                assert before - store.clock_step - 0.25 <= now <= after + 0.25

    def test_another_client_reads_what_was_written(self, store_url: str) -> None:
        with self.opened(store_url) as store, self.opened(store_url, store.namespace) as other:
            version = None
            for text in ("first", r"quotes \" ' % \\ \u0000"):
                new = _document(text)
                swapped, seen = store.swap("n/a", version, new, TIMEOUT_S)
                assert (swapped, seen.value) == (True, new.value)
                assert seen.version not in (None, version)
                version = seen.version
                found = other.read("n/a", TIMEOUT_S)
                assert (found.value, found.version, found.epoch) == (new.value, version, seen.epoch)

    def test_refused_swap_changes_nothing_and_returns_what_is_there(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            old = _put(store, "n/a")
            _put(store, "n/a", old)
            there = store.read("n/a", TIMEOUT_S)
            for version, new in ((None, _document()), (old, _document()), (old, None)):
                swapped, seen = store.swap("n/a", version, new, TIMEOUT_S)
                assert (swapped, seen[:2], seen.epoch) == (False, there[:2], there.epoch)
            assert store.read("n/a", TIMEOUT_S)[:2] == there[:2]

    def test_version_of_a_deleted_key_never_works_again(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            if store.reuses_versions:
                return
            old = _put(store, "n/a")
            swapped, seen = store.swap("n/a", old, None, TIMEOUT_S)
            assert (swapped, seen[:2]) == (True, (None, None))
            swapped, seen = store.swap("n/a", old, _document(), TIMEOUT_S)
            assert (swapped, seen[:2]) == (False, (None, None))
            assert _scan(store, "") == {}
            _put(store, "n/a")
            assert not store.swap("n/a", old, _document(), TIMEOUT_S)[0]

    def test_one_of_several_swaps_with_one_version_wins(self, store_url: str) -> None:
        with (
            self.opened(store_url) as store,
            self.opened(store_url, store.namespace) as other,
            ThreadPoolExecutor(6) as threads,
        ):
            version = None
            for _ in range(10):
                swaps = [
                    threads.submit(each.swap, "n/a", version, _document(), TIMEOUT_S) for each in (store, other) * 3
                ]
                (won,) = [seen for swapped, seen in (swap.result() for swap in swaps) if swapped]
                assert store.read("n/a", TIMEOUT_S)[:2] == won[:2]
                version = won.version

    def test_similar_keys_stay_apart(self, store_url: str) -> None:
        longest = "n/".ljust(KEY_MAX_BYTES - 1, "x")
        keys = [
            "root",
            "n/a",
            "n/A",
            "n/a/",
            "n/a//b",
            "n/a/b",
            "n/a/../b",
            "n/a/.",
            "n/b",
            "n/a.b",
            "n/a_b",
            "n/a-b",
            "n/a:b",
            "r/a",
        ]
        with self.opened(store_url) as store:
            versions = {key: _put(store, key, text=key) for key in (*keys, longest + "1", longest + "2")}
            assert {key: store.read(key, TIMEOUT_S).version for key in versions} == versions
            assert _scan(store, "").keys() == versions.keys()
            assert _scan(store, "n/a_").keys() == {"n/a_b"}
            assert _scan(store, "n/A").keys() == {"n/A"}

    def test_namespaces_stay_apart(self, store_url: str) -> None:
        with self.opened(store_url) as store, self.opened(store_url, store.namespace + "-2") as other:
            _put(other, "n/a")
            assert store.read("n/a", TIMEOUT_S).value is None
            assert _scan(store, "") == {}

    def test_clear_empties_its_own_namespace_only(self, store_url: str) -> None:
        with self.opened(store_url) as store, self.opened(store_url, store.namespace + "-2") as other:
            for key in ("root", "n/a", "r/a"):
                _put(store, key)
            _put(other, "n/a")
            store.clear(TIMEOUT_S)
            assert (_scan(store, ""), list(_scan(other, ""))) == ({}, ["n/a"])

    def test_largest_document_fits(self, store_url: str) -> None:
        new = _document("x" * (DOCUMENT_MAX_BYTES - len(_document().value)))
        with self.opened(store_url) as store:
            assert store.swap("r/a", None, new, TIMEOUT_S)[0]
            assert store.read("r/a", TIMEOUT_S).value == new.value

    def test_scan_finds_every_key_with_its_value_and_version(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            written = {f"r/{number}": _document() for number in range(520)}
            expected = {key: store.swap(key, None, new, TIMEOUT_S)[1][:2] for key, new in written.items()}
            _put(store, "n/1")
            assert _scan(store, "r/") == expected

    def test_listener_is_woken_and_ends_at_close(self, store_url: str) -> None:
        heard: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        with self.opened(store_url) as store, self.opened(store_url, store.namespace) as other:
            if store.open(TIMEOUT_S).wakes != "push":
                return
            listener = threading.Thread(
                target=store.listen, args=(lambda key, wake: heard.put((key, wake)),), daemon=True
            )
            listener.start()
            assert heard.get(timeout=TIMEOUT_S) == ("", "")
            assert other.swap("n/a", None, _document(wake="waiter"), TIMEOUT_S)[0]
            assert heard.get(timeout=TIMEOUT_S) in (("n/a", "waiter"), ("n/a", ""))
            store.close()
            listener.join(3.0)
            assert not listener.is_alive()
