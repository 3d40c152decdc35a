"""Remembers the writes that may be visible on the primary although no synchronous standby has them.

Cancelling a commit that waits for a standby does not undo it. tenure treats a write that it finds later as successful, so the
provider must not show it such a write until a later commit has been replicated, which also replicates everything before it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from typing import Final

from tenure.stores.store import Swap

# No statement that was cancelled this long ago is still expected to commit.
_FORGET_AFTER_S: Final = 600.0


class Unconfirmed:
    """The durable swaps that are in progress or had an unknown outcome. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By key and call: the version that the swap expected, and when it was sent.
        self._swaps: dict[str, dict[object, tuple[object, float]]] = {}

    def add(self, call: object, swaps: Iterable[Swap]) -> None:
        """Note swaps before they are sent, because another thread may read their keys before this one learns the outcome."""
        with self._lock:
            for swap in swaps:
                self._swaps.setdefault(swap.key, {})[call] = (swap.version, time.monotonic())

    def remove(self, entries: Iterable[tuple[str, object]]) -> None:
        """Forget the swaps with these keys and calls, because their outcome is settled."""
        with self._lock:
            for key, call in entries:
                calls = self._swaps.get(key, {})
                calls.pop(call, None)
                if not calls:
                    self._swaps.pop(key, None)

    def possibly_visible(self, versions: Iterable[tuple[str, object]]) -> list[tuple[str, object]]:
        """Return the key and call of each swap that may have happened, given the versions that were just seen."""
        with self._lock:
            return [
                (key, call)
                for key, version in versions
                for call, (expected, _) in self._swaps.get(key, {}).items()
                if version != expected
            ]

    def old(self) -> list[tuple[str, object]]:
        """Return the key and call of each swap that the next replicated commit settles, even if nobody reads its key."""
        limit = time.monotonic() - _FORGET_AFTER_S
        with self._lock:
            return [(key, call) for key, calls in self._swaps.items() for call in calls if calls[call][1] < limit]
