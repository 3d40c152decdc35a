"""The ordered index and the waiting lists as data structures in memory. See ``tenure.core.index`` for their rules.

This module does no I/O and is not thread-safe.
"""

from __future__ import annotations

import bisect
import itertools
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from tenure.core.codec import MALFORMED
from tenure.core.index import RESERVATION_S, WAITING_S, WAKE_AHEAD_S, Position, QueueSize, Want

TICKS_PER_S: Final = 1_000_000
"""The unit of ``Position.time``."""
LISTING_SKIPS_MAX: Final = 10_000
"""A server returns entries of any level once a page has passed this many, so that one request never takes long."""


class IndexEntry(NamedTuple):
    """A document's place in the index. Entries sort in the order of a listing."""

    queue: str
    time: int
    key: str
    level: int = 0


def first_due(want: Want, heads: Iterable[IndexEntry]) -> tuple[list[IndexEntry], float]:
    """Return the entries that ``want`` reserves, and ``Taken.next_in_s``.

    ``heads`` must contain the first ``want.limit + 1`` entries of each queue that ``want`` could take, due or not.
    """
    latest = dict(want.queues)
    chosen = list[IndexEntry]()
    next_in_s = math.inf
    for entry in sorted(heads, key=lambda each: (each.time, each.key)):
        if entry.time <= latest[entry.queue] and len(chosen) < want.limit:
            chosen.append(entry)
        else:
            next_in_s = min(next_in_s, max(0, entry.time - latest[entry.queue]) / TICKS_PER_S)
    return chosen, next_in_s


class MemoryIndex:
    """The positions and reservations of one namespace."""

    def __init__(self) -> None:
        self._entries: dict[str, IndexEntry] = {}
        self._queues: dict[str, list[IndexEntry]] = {}
        self._reserved_until: dict[str, float] = {}

    def place(self, key: str, position: Position | None) -> None:
        """Record a write or a deletion, which also ends the key's reservation."""
        self._reserved_until.pop(key, None)
        if (old := self._entries.pop(key, None)) is not None:
            entries = self._queues[old.queue]
            del entries[bisect.bisect_left(entries, old)]
            if not entries:
                del self._queues[old.queue]
        if position is not None:
            new = self._entries[key] = IndexEntry(position.queue, position.time, key, position.level)
            bisect.insort(self._queues.setdefault(new.queue, []), new)

    def take(self, want: Want, now: float) -> tuple[list[str], float]:
        """Return the reserved keys and ``Taken.next_in_s``. ``now`` is a monotonic time."""
        heads = (itertools.islice(self._free(queue, want.level, now), want.limit + 1) for queue in dict(want.queues))
        chosen, next_in_s = first_due(want, itertools.chain.from_iterable(heads))
        keys = [entry.key for entry in chosen]
        self._reserved_until.update(dict.fromkeys(keys, now + RESERVATION_S))
        return keys, next_in_s

    def _free(self, queue: str, level: int, now: float) -> Iterator[IndexEntry]:
        for entry in self._queues.get(queue, ()):
            if entry.level <= level and self._reserved_until.get(entry.key, now) <= now:
                yield entry

    def listed(self, prefix: str, after: tuple[str, int, str], limit: int) -> list[IndexEntry]:
        found: list[IndexEntry] = []
        for queue in sorted(name for name in self._queues if name.startswith(prefix)):
            start = bisect.bisect_right(self._queues[queue], after, key=lambda entry: entry[:3])
            found += self._queues[queue][start : start + limit - len(found)]
        return found

    def sizes(self, prefix: str) -> dict[str, QueueSize]:
        return {
            queue: QueueSize(len(entries), entries[0].time)
            for queue, entries in self._queues.items()
            if queue.startswith(prefix)
        }


class ScannedIndex(MemoryIndex):
    """One process's copy of the index, for a store that has none of its own."""

    def __init__(self) -> None:
        super().__init__()
        self._hashes: dict[str, int] = {}

    def update(self, documents: Mapping[str, bytes]) -> None:
        """Apply the result of a complete scan. Documents that have not changed keep their reservations."""
        before, self._hashes = self._hashes, {key: hash(value) for key, value in documents.items()}
        for key in before.keys() - documents.keys():
            self.place(key, None)
        for key, value in documents.items():
            if before.get(key) != self._hashes[key]:
                self.place(key, _position_in(value))


def _position_in(document: bytes) -> Position | None:
    try:
        stored = json.loads(document)["body"]["position"]
        return Position(str(stored["queue"]), int(stored["time"]), int(stored.get("level", 0)))
    except MALFORMED:
        return None


class _Waiter(NamedTuple):
    level: int
    until: float


class MemoryWaitingLists:
    """The clients that wait for records, in the order in which they joined. Times are monotonic."""

    def __init__(self) -> None:
        self._lists: dict[str, dict[object, _Waiter]] = {}

    def after_take(self, client: object, want: Want, taken: int, next_in_s: float, now: float) -> object | None:
        """Add the client to the list of ``want`` or remove it. Return the client to wake, if any."""
        if not want.name:
            return None
        waiters = self._lists.setdefault(want.name, {})
        waiters.pop(client, None)
        if want.wait and not 0 < want.limit == taken:
            waiters[client] = _Waiter(want.level, now + WAITING_S)
            return None
        return self.pop(want.name, 0, now) if next_in_s <= WAKE_AHEAD_S else None

    def newest(self, name: str, level: int, now: float) -> object | None:
        """Return the client that joined last among those with at least this level, or None."""
        waiters = self._lists.get(name, {})
        for client in [client for client, waiter in waiters.items() if waiter.until <= now]:
            del waiters[client]
        return next((client for client in reversed(waiters) if waiters[client].level >= level), None)

    def pop(self, name: str, level: int, now: float) -> object | None:
        """Like ``newest``, but also remove the client from the list."""
        if (client := self.newest(name, level, now)) is not None:
            del self._lists[name][client]
        return client
