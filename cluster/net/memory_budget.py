"""Limits the total buffer memory of a node's connections."""

from __future__ import annotations

from typing import Final, Protocol

from tenure.runtime import logs

logger = logs.Logger(__name__)

# Buffers up to this size are not tracked, because their total stays small even at the connection limit.
SMALL_BYTES: Final = 4096


class BufferOwner(Protocol):
    """An object whose buffers count toward a budget. Owners are compared by identity."""

    def held(self) -> int:
        """Return the number of bytes currently buffered."""

    def shed(self, reason: str) -> None:
        """Close the connection and free its buffers."""


class MemoryBudget:
    """A memory limit shared by several connections.

    When the total exceeds the limit, the connections with the largest buffers are closed until usage drops to 75% of
    it. The recorded sizes may be too high, because connections do not report when their buffers drain, so all buffers
    are measured again before any connection is closed.
    """

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self._notes: dict[BufferOwner, int] = {}
        self._total = 0

    def note(self, owner: BufferOwner, size: int) -> None:
        """Record that ``owner`` now buffers ``size`` bytes. This is cheap, so call it whenever the size may grow."""
        before = self._notes.get(owner, 0)
        if size <= SMALL_BYTES:
            if before:
                self._total -= self._notes.pop(owner)
            return
        self._notes[owner] = size
        self._total += size - before
        if self._total > self._limit:
            self._enforce()

    def forget(self, owner: BufferOwner) -> None:
        """Remove an owner that has been closed."""
        self._total -= self._notes.pop(owner, 0)

    def _enforce(self) -> None:
        self._notes = {owner: size for owner in self._notes if (size := owner.held()) > SMALL_BYTES}
        self._total = total = sum(self._notes.values())
        if total <= self._limit:
            return
        closed = 0
        for owner in sorted(self._notes, key=lambda owner: self._notes[owner], reverse=True):
            self.forget(owner)
            owner.shed(
                f"this node's connections use {total} bytes for {self._what}, more than the limit of {self._limit}"
            )
            closed += 1
            if self._total <= self._limit - self._limit // 4:
                break
        logger.warning("net.memory_exceeded what=%s held=%d limit=%d closed=%d", self._what, total, self._limit, closed)
