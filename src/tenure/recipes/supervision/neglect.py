"""Finds the keys that nobody calls, whatever the cause. This module does no I/O.

For example, an overloaded process may lose each lease before the key's turn has come. No call then fails or hangs.
"""

from __future__ import annotations

from collections.abc import Iterable, Set


class Neglect:
    """Keeps the time at which each listed key was last called here, or seen with another holder."""

    def __init__(self) -> None:
        self._attended_at: dict[str, float] = {}

    def set_listed(self, keys: Iterable[str], now: float) -> None:
        self._attended_at = {key: self._attended_at.get(key, now) for key in keys}

    def attend(self, keys: Iterable[str], now: float) -> None:
        self._attended_at.update((key, now) for key in keys if key in self._attended_at)

    def neglected(self, share: Set[str], since: float) -> list[str]:
        return [key for key, at in self._attended_at.items() if at < since and key in share]
