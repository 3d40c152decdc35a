"""A cache of recently used records, which lets a write without a lease skip the initial read."""

from __future__ import annotations

import base64
from collections import OrderedDict
from typing import Final, NamedTuple

from tenure.core.bookkeeping import is_application_data
from tenure.core.limits import JOB_CONTROLS
from tenure.stores.rules.bodies import RecordBody
from tenure.stores.store import RECORDS, Seen

ENTRIES_MAX: Final = 2048
BYTES_MAX: Final = 4 << 20


class Cached(NamedTuple):
    """A record's document, and its decoded body."""

    seen: Seen
    body: RecordBody


class RecordCache:
    """An LRU cache of records that are not bound to a lease.

    Entries may be stale, so they may be used to attempt a conditional write, but must never be returned as a result.

    Args:
        enabled: False for a store that reuses versions, where a stale version could match again after the key is
            deleted.

    Attributes:
        has_seen_data: this process has read or written a record of the application.
        paused: the keys of the records that paused a job when this process last saw them.
    """

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled
        self._entries: OrderedDict[str, Cached] = OrderedDict()
        self._bytes = 0
        self.has_seen_data = False
        self.paused: set[str] = set()

    def notice(self, key: str, body: RecordBody) -> None:
        """Update ``has_seen_data`` and ``paused`` for a record that the store returned."""
        # A record that is missing may have been lost.
        if self.has_seen_data or body.value is None:
            return
        name = key.removeprefix(RECORDS)
        matters = is_application_data(name, base64.b64decode(body.value))
        if not name.startswith(JOB_CONTROLS):
            self.has_seen_data = matters
        elif matters:
            self.paused.add(key)
        else:
            self.paused.discard(key)

    def remember(self, key: str, seen: Seen, body: RecordBody) -> None:
        """Cache a record that the store returned. ``body`` must not be modified afterwards."""
        self.notice(key, body)
        earlier = self.take(key)
        if not self._enabled or seen.value is None or body.name:
            return
        # Keep the newer version, because the response to a scan can arrive after the response to a later write.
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
