"""An in-memory store for tests: ``memory:`` or ``memory://NAME``.

Coordinators in the same process share the store if they use the same URL.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from tenure.core.index import QueueSize, Want
from tenure.core.promises import Promises
from tenure.runtime.errors import UsageError
from tenure.runtime.forks import this_process
from tenure.stores.index import MemoryIndex, MemoryWaitingLists
from tenure.stores.providers._urls import parts
from tenure.stores.store import WAITING_LIST, Document, Listed, Reserved, Seen, Store


class _Table:
    def __init__(self) -> None:
        self.process = this_process()
        self.lock = threading.RLock()
        self.documents: dict[str, Document] = {}
        self.index = MemoryIndex()
        self.waiting = MemoryWaitingLists()
        self.listeners: dict[object, Callable[[str, str], None]] = {}

    def wake(self, client: object | None, name: str) -> None:
        if client in self.listeners:
            self.listeners[client](WAITING_LIST, name)


_tables: Final[dict[tuple[str, str], _Table]] = {}


class MemoryStore(Store):
    """Stores documents in a dictionary."""

    scans_in_order = True
    delivers_wake = True
    keeps_waiting_lists = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        parts(url)
        self._table = _tables.setdefault((url, namespace), _Table())
        self._closed = threading.Event()

    def open(self, timeout: float) -> Promises:
        if self._table.process is not this_process():
            raise UsageError(
                "the memory: store works only within one process, but this is a forked child",
                "use sqlite:///FILE to share leases between processes",
            )
        return Promises("memory", wakes="push", poll_interval=0.05)

    def read(self, key: str, timeout: float) -> Seen:
        found = self._table.documents.get(key)
        return Seen(None, None, time.time()) if found is None else Seen(found.value, found.id, time.time())

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        table = self._table
        with table.lock:
            if (seen := self.read(key, timeout)).version != version:
                return False, seen
            table.index.place(key, position := new.position if new else None)
            if new is None:
                del table.documents[key]
            else:
                table.documents[key] = new
                for woken in table.listeners.values() if new.wake else ():
                    woken(key, new.wake)
                if position is not None and position.wakes:
                    table.wake(table.waiting.pop(position.wakes, position.level, time.monotonic()), position.wakes)
            return True, self.read(key, timeout)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        with self._table.lock:
            keys = sorted(key for key in self._table.documents if key.startswith(prefix))
            return {key: self.read(key, timeout) for key in keys}, None

    def take(self, wants: Sequence[Want], timeout: float) -> list[Reserved]:
        table = self._table
        answers = []
        with table.lock:
            now = time.monotonic()
            for want in wants:
                keys, next_in_s = table.index.take(want, now)
                table.wake(table.waiting.after_take(self, want, len(keys), next_in_s, now), want.name)
                answers.append(Reserved({key: self.read(key, timeout) for key in keys}, next_in_s))
        return answers

    def indexed(self, prefix: str, after: tuple[str, int, str], limit: int, timeout: float) -> list[Listed]:
        with self._table.lock:
            entries = self._table.index.listed(prefix, after, limit)
            return [Listed(each.queue, each.time, each.key, self.read(each.key, timeout)) for each in entries]

    def queue_sizes(self, prefix: str, timeout: float) -> dict[str, QueueSize]:
        with self._table.lock:
            return self._table.index.sizes(prefix)

    def listen(self, woken: Callable[[str, str], None]) -> None:
        with self._table.lock:
            self._table.listeners[self] = woken
        woken("", "")
        self._closed.wait()
        with self._table.lock:
            del self._table.listeners[self]

    def close(self) -> None:
        self._closed.set()
