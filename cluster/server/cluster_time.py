"""Cluster time: the stamp of each batch. It never runs faster than real time (docs/architecture.md, Time)."""

from __future__ import annotations

from collections.abc import Callable

from tenure.cluster._wire import ClusterClockFields


class ClusterClock(ClusterClockFields):
    """Stamps batches while this node is the raft leader.

    After its own epoch entry a leader stamps with ``T_B + (now - a)``. ``B`` is the last accepted batch before that entry, and ``a`` is
    when this node applied ``B``. A batch is stamped before it is applied, so ``a`` is not too early, and cluster time cannot run ahead.
    The base stays for the whole epoch: to renew it would lose the commit delay each time.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last_ms = 0
        self._last_at = clock()
        self._base_ms = 0
        self._base_at = 0.0
        self.leading = False

    def applied(self, time_ms: int) -> None:
        """Cluster time is now ``time_ms``: a batch was accepted and applied, or a snapshot loaded. Not for epoch entries."""
        self._last_ms = time_ms
        self._last_at = self._clock()

    def idle_s(self) -> float:
        """Seconds since the last accepted batch was applied, or a snapshot loaded."""
        return self._clock() - self._last_at

    def begin(self) -> None:
        """This node has applied its own epoch entry and leads."""
        self._base_ms = self._last_ms
        self._base_at = self._last_at
        self.leading = True

    def end(self) -> None:
        """This node no longer leads."""
        self.leading = False

    def stamp(self) -> int:
        """The present cluster time in milliseconds. Only while leading."""
        return self._base_ms + int((self._clock() - self._base_at) * 1000.0)

    def reached(self) -> int:
        """An estimate for people. A follower learns the time only from batches."""
        return self.stamp() if self.leading else self._last_ms + int(self.idle_s() * 1000.0)

    def delay_s(self, time_ms: int) -> float:
        """Seconds until cluster time reaches ``time_ms``; 0 or less if it has."""
        return (time_ms - self._base_ms) / 1000.0 - (self._clock() - self._base_at)
