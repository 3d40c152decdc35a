"""Recent record writes, kept for watchers.

Only the Raft leader keeps this history, starting when it is elected, and it is not replicated. After a leader change or
too many writes, a watcher is told that it missed changes and lists the records again.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Any, Final

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.limits import EVENTS_PAGE_MAX, RECORD_CHANGES_KEPT, RECORDS_PAGE_MAX_BYTES
from tenure.cluster.server.watches.events import SCAN_MAX, Page

KEPT_AFTER_TRIM: Final = RECORD_CHANGES_KEPT // 2


class RecordChanges:
    """The keys of recently written records, ordered by version. ``WatchHandler`` uses versions as event numbers.

    Attributes:
        first: the history is complete from this version on.
        next: one more than the version of the latest write.
    """

    def __init__(self, table: LeaseTable) -> None:
        self._table = table
        self._versions: list[int] = []
        self._keys: list[bytes] = []
        self.first = self.next = 0

    def restart(self) -> None:
        """Start an empty history when this node becomes the leader."""
        self._versions.clear()
        self._keys.clear()
        self.first = self.next = self._table.next_token

    def add(self, version: int, key: bytes) -> None:
        """Record a write. A retried write that returns an earlier version is ignored."""
        if version < self.next:
            return
        self._versions.append(version)
        self._keys.append(key)
        self.next = version + 1
        if len(self._versions) > RECORD_CHANGES_KEPT:
            self.first = self._versions[-KEPT_AFTER_TRIM - 1] + 1
            del self._versions[:-KEPT_AFTER_TRIM], self._keys[:-KEPT_AFTER_TRIM]

    def page(self, after: int, prefix: bytes, *, extended: bool) -> Page:
        """Return the current values of records written after version ``after``. Deleted ones are ``[version, key]``."""
        start = max(after + 1, self.first)
        rows: list[list[Any]] = []
        size = 0
        at = bisect_right(self._versions, after)
        end = min(len(self._versions), at + SCAN_MAX)
        for version, key in zip(self._versions[at:end], self._keys[at:end], strict=True):
            if not key.startswith(prefix):
                continue
            found = self._table.record(key)
            if found is None:
                rows.append([version, key])
            elif found[1] == version:
                # A record with a different version was overwritten, and appears again later in the history.
                name, _, token, value = found
                rows.append([version, key, token, value, name])
                size += len(value)
            if len(rows) == EVENTS_PAGE_MAX or size >= RECORDS_PAGE_MAX_BYTES:
                return Page(start, version, rows)
        return Page(start, self.next - 1 if end == len(self._versions) else self._versions[end - 1], rows)
