"""The records that this process has recently read or written, so that a write without a lease need not read first."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from tenure.stores.rules.bodies import RecordBody
from tenure.stores.store import Seen

ENTRIES_MAX: Final = 2048
BYTES_MAX: Final = 4 << 20


class Cached(NamedTuple):
    """A record's document, and its decoded body."""

    seen: Seen
    body: RecordBody


class RecordCache:
    """Holds only records that are not bound to a lease. An entry may be stale, so it may lead to a swap but never to an answer.

    Args:
        enabled: False for a store that reuses versions, where a stale version may match again after the key was purged.
    """

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled
        self._entries: OrderedDict[str, Cached] = OrderedDict()
        self._bytes = 0

    def remember(self, key: str, seen: Seen, body: RecordBody) -> None:
        """Note what the store has shown under a document's key. The caller must not change ``body`` afterwards."""
        earlier = self.take(key)
        if not self._enabled or seen.value is None or body.name:
            return
        # The answer to a listing can arrive after the answer to a later write.
        entry = earlier if earlier is not None and earlier.body.version > body.version else Cached(seen, body)
        self._entries[key] = entry
        self._bytes += len(entry.seen.value or b"")
        while len(self._entries) > ENTRIES_MAX or self._bytes > BYTES_MAX:
            self.take(next(iter(self._entries)))

    def take(self, key: str) -> Cached | None:
        """Remove an entry and return it."""
        if (entry := self._entries.pop(key, None)) is not None:
            self._bytes -= len(entry.seen.value or b"")
        return entry
