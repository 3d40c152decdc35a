"""Tracks writes that may be visible on the primary without having reached a synchronous standby.

Cancelling a commit that is waiting for a standby does not roll it back. tenure treats a write as successful if it later
reads it back, so the adapter must not return such a write until it is known to be replicated. A later synchronous
commit proves that, because replication preserves the commit order.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tenure.stores.store import Swap

# A statement that was sent this long ago is assumed to have either committed or failed.
_FORGET_AFTER_S: Final = 600.0


@dataclass(frozen=True, slots=True, eq=False)
class UnconfirmedWrite:
    """A write that must survive a crash: its key, the version it expected, and when it was sent (monotonic clock)."""

    key: str
    expected: object
    sent: float


class Unconfirmed:
    """A thread-safe set of the writes that are in flight or whose outcome is unknown."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_key: dict[str, set[UnconfirmedWrite]] = {}

    def add(self, swaps: Iterable[Swap]) -> list[UnconfirmedWrite]:
        """Register swaps before sending them, because another thread may read their keys in the meantime."""
        writes = [UnconfirmedWrite(swap.key, swap.version, time.monotonic()) for swap in swaps]
        with self._lock:
            for write in writes:
                self._by_key.setdefault(write.key, set()).add(write)
        return writes

    def remove(self, writes: Iterable[UnconfirmedWrite]) -> None:
        """Forget writes whose outcome is known."""
        with self._lock:
            for write in writes:
                remaining = self._by_key.get(write.key, set())
                remaining.discard(write)
                if not remaining:
                    self._by_key.pop(write.key, None)

    def possibly_visible(self, versions: Iterable[tuple[str, object]]) -> list[UnconfirmedWrite]:
        """Return the writes that may have been applied, given the keys and versions that were just read."""
        with self._lock:
            return [write for key, seen in versions for write in self._by_key.get(key, ()) if write.expected != seen]

    def replicated(self, visible: list[UnconfirmedWrite], read_at: float) -> None:
        """Forget the writes in ``visible``, which a synchronous commit has since replicated.

        ``read_at`` is the time at which the read that found them was sent.
        """
        with self._lock:
            old = [each for key in self._by_key.values() for each in key if each.sent < read_at - _FORGET_AFTER_S]
        # Keep tracking the writes that were sent after the read. They may expect a newer version than the read
        # returned, so they can still be applied later.
        self.remove(old + [write for write in visible if write.sent < read_at])
