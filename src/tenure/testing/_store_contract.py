"""The contract tests that every ``Store`` implementation must pass."""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import queue
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from tenure.core.index import INDEXED_PREFIX, NUMBER_MAX, RESERVATION_S, Position, QueueSize, Want
from tenure.runtime.errors import Unavailable
from tenure.runtime.threads import DaemonThread
from tenure.stores import lookup
from tenure.stores.rules.bodies import RecordBody, StoredPosition, encode
from tenure.stores.store import (
    BATCH_MAX_REQUESTS,
    DOCUMENT_MAX_BYTES,
    KEY_MAX_BYTES,
    RECORDS,
    WAITING_LIST,
    Document,
    Read,
    Seen,
    Store,
    Swap,
)

TIMEOUT_S: Final = 10.0
_JOBS: Final = RECORDS + INDEXED_PREFIX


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


def _many(store: Store, requests: Sequence[Read | Swap]) -> list[Any]:
    answers = store.many(requests, TIMEOUT_S)
    assert len(answers) == len(requests)
    return answers


def _place(store: Store, name: str, position: Position | None) -> Seen:
    """Write a job record over whatever is there."""
    key = _JOBS + name
    written = os.urandom(8).hex()
    body = RecordBody(value="", position=StoredPosition(*position[:3]) if position else None)
    new = Document(written, encode(body, written), position=position)
    swapped, seen = store.swap(key, store.read(key, TIMEOUT_S).version, new, TIMEOUT_S)
    assert swapped, f"the swap of {key} was refused"
    return seen


def _listed(store: Store, prefix: str = "") -> list[tuple[str, int, str]]:
    page = store.indexed(prefix, (prefix, 0, ""), 100, TIMEOUT_S)
    return [(each.queue, each.time, each.key.removeprefix(_JOBS)) for each in page]


def _take(store: Store, *wants: Want) -> list[tuple[list[str], float]]:
    answers = store.take(wants, TIMEOUT_S)
    return [([key.removeprefix(_JOBS) for key in each.documents], each.next_in_s) for each in answers]


class StoreContract:
    """The contract tests for a ``Store``. Subclass this, and add a ``store_url`` fixture for a running server.

    Each test uses a new namespace, and does not delete its documents afterwards.

    .. code-block:: python

        class TestMyStore(StoreContract):
            @pytest.fixture
            def store_url(self):
                return "mystore://127.0.0.1:4000"
    """

    @contextlib.contextmanager
    def opened(self, url: str, namespace: str | None = None) -> Iterator[Store]:
        """Open the store for the duration of a ``with`` block, by default in a new random namespace."""
        with contextlib.closing(lookup.find(url, namespace or f"test-{os.urandom(6).hex()}").store()) as store:
            store.open(TIMEOUT_S)
            yield store

    @contextlib.contextmanager
    def _batching(self, url: str) -> Iterator[Store]:
        """Open a store, or skip the test if it does not implement ``many``."""
        with self.opened(url) as store:
            if not store.batches:
                importlib.import_module("pytest").skip("the store does not support batches")
            yield store

    def test_absent_key_has_no_value_and_no_version(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            assert store.read("n/a", TIMEOUT_S)[:2] == (None, None)

    def test_read_returns_server_time(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            _put(store, "n/present")
            for key in ("n/absent", "n/present"):
                before = time.time()
                now = store.read(key, TIMEOUT_S).now
                after = time.time()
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

    def test_rejected_swap_changes_nothing_and_returns_current_document(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            old = _put(store, "n/a")
            _put(store, "n/a", old)
            current = store.read("n/a", TIMEOUT_S)
            for version, new in ((None, _document()), (old, _document()), (old, None)):
                swapped, seen = store.swap("n/a", version, new, TIMEOUT_S)
                assert (swapped, seen[:2], seen.epoch) == (False, current[:2], current.epoch)
            assert store.read("n/a", TIMEOUT_S)[:2] == current[:2]

    def test_version_of_deleted_key_is_never_accepted_again(self, store_url: str) -> None:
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

    def test_concurrent_swaps_with_same_version_have_one_winner(self, store_url: str) -> None:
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
                # A store may give up on a swap that waits too long for the winner's lock.
                answers = [swap.result() for swap in swaps if not isinstance(swap.exception(), Unavailable)]
                (won,) = [seen for swapped, seen in answers if swapped]
                assert store.read("n/a", TIMEOUT_S)[:2] == won[:2]
                version = won.version

    def test_similar_keys_do_not_collide(self, store_url: str) -> None:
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

    def test_namespaces_are_isolated(self, store_url: str) -> None:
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
            found = _scan(store, "r/")
            assert found == expected
            if store.scans_in_order:
                assert list(found) == sorted(expected)

    def test_listener_is_notified_and_stops_on_close(self, store_url: str) -> None:
        notifications: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        with self.opened(store_url) as store, self.opened(store_url, store.namespace) as other:
            if store.open(TIMEOUT_S).wakes != "push":
                return
            listener = DaemonThread(
                "tenure-store-listener", store.listen, lambda key, wake: notifications.put((key, wake))
            )
            listener.start()
            assert notifications.get(timeout=TIMEOUT_S) == ("", "")
            assert other.swap("n/a", None, _document(wake="waiter"), TIMEOUT_S)[0]
            assert notifications.get(timeout=TIMEOUT_S) in (("n/a", "waiter"), ("n/a", ""))
            store.close()
            listener.join(TIMEOUT_S)
            assert not listener.is_alive()

    def test_index_is_listed_by_queue_time_and_key(self, store_url: str) -> None:
        places = [
            ("a", 0, "z"), ("a", 9, "y"), ("a", 10, "B"), ("a", 10, "a"), ("a", 10, "a-"), ("a", NUMBER_MAX, "c"),
            ("a/", 1, "d"), ("a/b", 0, "e"), ("aB", 0, "f"), ("a_", 0, "g"),
        ]  # fmt: skip
        with self.opened(store_url) as store, self.opened(store_url, store.namespace + "-2") as other:
            written = {key: _place(store, key, Position(name, at)) for name, at, key in reversed(places)}
            assert (_listed(store), _listed(other)) == (places, [])
            assert (_listed(store, "a/"), _listed(store, "a_")) == (places[6:8], places[9:])
            for index, (name, at, key) in enumerate(places, 1):
                page = store.indexed("", (name, at, _JOBS + key), 2, TIMEOUT_S)
                assert [each.seen[:2] for each in page] == [written[key][:2] for *_, key in places[index : index + 2]]

    def test_position_changes_only_with_its_document(self, store_url: str) -> None:
        with self.opened(store_url) as store:
            stays = _place(store, "stays", Position("a", 7))
            _place(store, "moves", Position("a", 5))
            assert not store.swap(_JOBS + "moves", None, _document()._replace(position=Position("c", 1)), TIMEOUT_S)[0]
            assert store.queue_sizes("", TIMEOUT_S) == {"a": QueueSize(2, 5)}
            _place(store, "moves", Position("b", 6))
            assert store.queue_sizes("", TIMEOUT_S) == {"a": QueueSize(1, 7), "b": QueueSize(1, 6)}
            assert store.queue_sizes("b", TIMEOUT_S) == {"b": QueueSize(1, 6)}
            _place(store, "moves", None)
            assert _listed(store) == [("a", 7, "stays")]
            assert store.swap(_JOBS + "stays", stays.version, None, TIMEOUT_S)[0]
            assert (_listed(store), store.queue_sizes("", TIMEOUT_S)) == ([], {})

    def test_take_returns_the_first_due_documents_for_each_want(self, store_url: str) -> None:
        places = {
            "a1": Position("a", 1), "b2": Position("b", 2, 1), "a3": Position("a", 3), "too-high": Position("a", 0, 2),
            "a-later": Position("a", 2_000_003), "b-later": Position("b", 9_000_000),
            "c1": Position("c", 1), "c2": Position("c", 2), "d1": Position("d", 1),
        }  # fmt: skip
        with self.opened(store_url) as store:
            for name, position in places.items():
                _place(store, name, position)
            assert _take(
                store,
                Want("", (("a", 3), ("b", 8_000_000), ("empty", NUMBER_MAX)), 1, 10),
                Want("", (("c", NUMBER_MAX),), 0, 1),
                Want("", (("d", 1),), 0, 0),
                Want("list", (), 0, 0),
            ) == [(["a1", "b2", "a3"], 1.0), (["c1"], 0), ([], 0), ([], math.inf)]

    def test_reservation_changes_no_version_and_ends_with_a_write_or_after_a_second(self, store_url: str) -> None:
        want = Want("", (("a", 1),), 0, 1)
        with self.opened(store_url) as store:
            for _ in range(2):
                written = _place(store, "a", Position("a", 1))
                began = time.monotonic()
                (seen,) = store.take([want], TIMEOUT_S)[0].documents.values()
                assert (seen[:2], seen.epoch) == (written[:2], written.epoch)
                assert store.read(_JOBS + "a", TIMEOUT_S)[:2] == written[:2]
                assert _listed(store) == [("a", 1, "a")]
            while not _take(store, want)[0][0]:
                assert time.monotonic() - began < TIMEOUT_S, "the reservation did not end"
                time.sleep(0.1)
            assert time.monotonic() - began > RESERVATION_S / 2, "the document was not reserved"

    def test_write_wakes_a_waiting_client_once(self, store_url: str) -> None:
        notifications: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        with (
            ThreadPoolExecutor(1) as threads,
            self.opened(store_url) as store,
            self.opened(store_url, store.namespace) as other,
        ):
            if not store.keeps_waiting_lists or store.open(TIMEOUT_S).wakes != "push":
                return
            threads.submit(store.listen, lambda key, name: notifications.put((key, name)))
            assert notifications.get(timeout=TIMEOUT_S) == ("", "")
            _take(store, *(Want(name, (), 0, 1) for name in ("first", "left", "low", "last")))
            _take(store, Want("left", (), 0, 1, wait=False))
            for name in ("first", "first", "left", "low", "unknown", "last"):
                _place(other, name, Position("a", 1, int(name == "low"), name))
            for name in ("first", "last"):
                assert notifications.get(timeout=TIMEOUT_S) == (WAITING_LIST, name)

    def test_batch_answers_each_request_separately_and_in_order(self, store_url: str) -> None:
        with self._batching(store_url) as store:
            old = {key: _put(store, key) for key in ("n/updated", "n/deleted", "n/stale", "n/taken", "n/read")}
            _put(store, "n/stale", old["n/stale"])
            before = _scan(store, "")
            update = _document()
            insert = _document()
            updated, read, stale, inserted, absent, deleted, taken, missing = _many(
                store,
                [
                    Swap("n/updated", old["n/updated"], update),
                    Read("n/read"),
                    Swap("n/stale", old["n/stale"], _document()),
                    Swap("n/inserted", None, insert),
                    Read("n/absent"),
                    Swap("n/deleted", old["n/deleted"], None),
                    Swap("n/taken", None, _document()),
                    Swap("n/missing", old["n/read"], _document()),
                ],
            )
            assert (read[:2], absent[:2]) == (before["n/read"], (None, None))
            assert None not in (read.now, absent.now)
            swaps = (updated, inserted, deleted, stale, taken, missing)
            assert [swapped for swapped, _ in swaps] == [True, True, True, False, False, False]
            assert (updated[1].value, inserted[1].value) == (update.value, insert.value)
            assert (stale[1][:2], taken[1][:2]) == (before["n/stale"], before["n/taken"])
            assert deleted[1][:2] == missing[1][:2] == (None, None)
            assert {read.epoch, *(seen.epoch for _, seen in swaps)} == {store.read("n/read", TIMEOUT_S).epoch}
            del before["n/deleted"]
            assert _scan(store, "") == {**before, "n/updated": updated[1][:2], "n/inserted": inserted[1][:2]}

    def test_batch_may_read_a_key_that_it_also_swaps(self, store_url: str) -> None:
        with self._batching(store_url) as store:
            first, (swapped, seen), last = _many(store, [Read("n/a"), Swap("n/a", None, _document()), Read("n/a")])
            assert swapped
            assert all(isinstance(read, Seen) and read[:2] in ((None, None), seen[:2]) for read in (first, last))

    def test_full_batch_with_large_documents_fits(self, store_url: str) -> None:
        largest = "x" * (DOCUMENT_MAX_BYTES - len(_document().value))
        written = {f"r/{number}": _document("" if number % 8 else largest) for number in range(BATCH_MAX_REQUESTS)}
        with self._batching(store_url) as store:
            assert all(swapped for swapped, _ in _many(store, [Swap(key, None, new) for key, new in written.items()]))
            found = _many(store, [Read(key) for key in written])
            assert [seen.value for seen in found] == [new.value for new in written.values()]

    def test_batch_applies_writes_that_need_not_be_durable(self, store_url: str) -> None:
        new = _document()._replace(durable=False)
        with self._batching(store_url) as store:
            ((swapped, seen),) = _many(store, [Swap("n/a", None, new)])
            assert (swapped, store.read("n/a", TIMEOUT_S)[:2]) == (True, (new.value, seen.version))

    def test_concurrent_batches_in_opposite_orders_have_one_winner_per_key(self, store_url: str) -> None:
        def won(store: Store, versions: list[tuple[str, object]]) -> list[tuple[str, object]]:
            answers = _many(store, [Swap(key, version, _document()) for key, version in versions])
            return [
                (key, answer[1].version)
                for (key, _), answer in zip(versions, answers, strict=True)
                if not isinstance(answer, Unavailable) and answer[0]
            ]

        with (
            self._batching(store_url) as store,
            self.opened(store_url, store.namespace) as other,
            ThreadPoolExecutor(2) as threads,
        ):
            versions: list[tuple[str, object]] = [(f"n/{number}", None) for number in range(8)]
            for _ in range(10):
                forward, backward = threads.map(won, (store, other), (versions, versions[::-1]))
                versions = sorted(forward + backward, key=lambda winner: winner[0])
                assert len(versions) == 8
                assert dict(versions) == {key: version for key, (_, version) in _scan(store, "").items()}

    def test_batch_notifies_listeners_only_of_successful_swaps(self, store_url: str) -> None:
        notifications: queue.SimpleQueue[str] = queue.SimpleQueue()
        with ThreadPoolExecutor(1) as threads, self._batching(store_url) as store:
            if store.open(TIMEOUT_S).wakes != "push":
                return
            _put(store, "n/a")
            threads.submit(store.listen, lambda key, _: notifications.put(key))
            assert notifications.get(timeout=TIMEOUT_S) == ""
            _many(store, [Swap(key, None, _document(wake="waiter")) for key in ("n/a", "n/b", "n/c")])
            assert {notifications.get(timeout=TIMEOUT_S), notifications.get(timeout=TIMEOUT_S)} == {"n/b", "n/c"}
