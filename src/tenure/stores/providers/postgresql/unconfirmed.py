"""Remembers the writes that may be visible on the primary although no synchronous standby has them.

Cancelling a commit that waits for a standby does not undo it. tenure treats a write that it finds later as successful, so the
provider must not show it such a write until a later commit has been replicated, which also replicates everything before it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tenure.stores.store import Swap

# No statement that was sent this long ago is still expected to commit.
_FORGET_AFTER_S: Final = 600.0


@dataclass(frozen=True, slots=True, eq=False)
class UnconfirmedWrite:
    """A durable swap: its key, the version that it expected, and when it was sent, by the monotonic clock."""

    key: str
    expected: object
    sent: float


class Unconfirmed:
    """The writes that are in progress or had an unknown outcome. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_key: dict[str, set[UnconfirmedWrite]] = {}

    def add(self, swaps: Iterable[Swap]) -> list[UnconfirmedWrite]:
        """Note swaps before they are sent, because another thread may read their keys before this one learns the outcome."""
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
        """Return the writes that may have happened, given the keys and versions that were just seen."""
        with self._lock:
            return [write for key, seen in versions for write in self._by_key.get(key, ()) if write.expected != seen]

    def replicated(self, visible: list[UnconfirmedWrite], read_at: float) -> None:
        """Note a synchronous commit after the read that found ``visible``, which was sent at ``read_at``."""
        with self._lock:
            old = [each for key in self._by_key.values() for each in key if each.sent < read_at - _FORGET_AFTER_S]
        # A write that was sent after the read may expect a newer version than the read saw, so it can still happen.
        self.remove(old + [write for write in visible if write.sent < read_at])
