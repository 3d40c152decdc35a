"""A limit for the memory that all connections of a node use together."""

from __future__ import annotations

import logging
from typing import Final, Protocol

logger = logging.getLogger(__name__)

# Smaller buffers do not count. Even all connections of a node together stay small then.
SMALL_BYTES: Final = 4096


class BufferOwner(Protocol):
    """An owner of buffers, compared by identity."""

    def held(self) -> int:
        """Return the bytes that it uses now."""

    def shed(self, reason: str) -> None:
        """Close it and free its memory."""


class MemoryBudget:
    """Closes the owners of the largest buffers when all together exceed the limit, until a quarter of it is free.

    The noted sizes may be too high, because owners do not report what they have sent since. So all of them are asked again before one is
    closed.
    """

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self._notes: dict[BufferOwner, int] = {}
        self._total = 0

    def note(self, owner: BufferOwner, size: int) -> None:
        """Note that an owner uses ``size`` bytes now. This is cheap: call it whenever the size may have grown."""
        before = self._notes.get(owner, 0)
        if size <= SMALL_BYTES:
            if before:
                self._total -= self._notes.pop(owner)
            return
        self._notes[owner] = size
        self._total += size - before
        if self._total > self._limit:
            self._relieve()

    def forget(self, owner: BufferOwner) -> None:
        """Remove an owner that has been closed."""
        self._total -= self._notes.pop(owner, 0)

    def _relieve(self) -> None:
        self._notes = {owner: size for owner in self._notes if (size := owner.held()) > SMALL_BYTES}
        self._total = total = sum(self._notes.values())
        if total <= self._limit:
            return
        closed = 0
        for owner in sorted(self._notes, key=lambda owner: self._notes[owner], reverse=True):
            self.forget(owner)
            owner.shed(
                f"the connections of this node use {total} bytes of {self._what} together, more than {self._limit}"
            )
            closed += 1
            if self._total <= self._limit - self._limit // 4:
                break
        logger.warning("budget.exceeded what=%s held=%d limit=%d closed=%d", self._what, total, self._limit, closed)
