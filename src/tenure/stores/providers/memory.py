"""An in-memory store for tests: ``memory:`` or ``memory://NAME``.

Coordinators in the same process share the store if they use the same URL.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from tenure.core.errors import UsageError
from tenure.core.promises import Promises
from tenure.core.runtime.forks import this_process
from tenure.stores.store import Document, Seen, Store


class _Table:
    def __init__(self) -> None:
        self.process = this_process()
        self.lock = threading.RLock()
        self.documents: dict[str, Document] = {}
        self.listeners: list[Callable[[str, str], None]] = []


_tables: Final[dict[tuple[str, str], _Table]] = {}


class MemoryStore(Store):
    """Stores documents in a dictionary."""

    between_processes = False
    scans_in_order = True
    delivers_wake = True

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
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
            if new is None:
                del table.documents[key]
            else:
                table.documents[key] = new
                for woken in table.listeners if new.wake else ():
                    woken(key, new.wake)
            return True, self.read(key, timeout)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        with self._table.lock:
            keys = sorted(key for key in self._table.documents if key.startswith(prefix))
            return {key: self.read(key, timeout) for key in keys}, None

    def listen(self, woken: Callable[[str, str], None]) -> None:
        with self._table.lock:
            self._table.listeners.append(woken)
        woken("", "")
        self._closed.wait()
        with self._table.lock:
            self._table.listeners.remove(woken)

    def close(self) -> None:
        self._closed.set()
