"""Cluster time, which timestamps each batch and never runs faster than real time.

See docs/internals/architecture.md.
"""

from __future__ import annotations

from collections.abc import Callable

from tenure.cluster._wire import ClusterClockFields


class ClusterClock(ClusterClockFields):
    """Provides the timestamps for batches while this node is the Raft leader.

    After its first batch (the epoch entry), a leader uses the timestamp ``T_B + (now - a)``, where ``T_B`` is the
    timestamp of the last accepted batch before that entry and ``a`` is when this node applied that batch. A batch is
    always timestamped before it is applied, so cluster time cannot run ahead of real time. The base stays fixed for the
    whole epoch, because each update would make cluster time fall behind by one commit latency.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last_ms = 0
        self._last_at = clock()
        self._base_ms = 0
        self._base_at = 0.0
        self.leading = False

    def applied(self, time_ms: int) -> None:
        """Record the cluster time after loading a snapshot or applying any batch but a new leader's first.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        self._last_ms = time_ms
        self._last_at = self._clock()

    def idle_s(self) -> float:
        """Return the seconds since the last accepted batch was applied or a snapshot was loaded."""
        return self._clock() - self._last_at

    def begin(self) -> None:
        """Set the reference point for timestamps, after this node has applied its first batch as the leader."""
        self._base_ms = self._last_ms
        self._base_at = self._last_at
        self.leading = True

    def end(self) -> None:
        """Record that this node is no longer the leader."""
        self.leading = False

    def stamp(self) -> int:
        """Return the current cluster time in milliseconds. Only valid on the leader.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        return self._base_ms + int((self._clock() - self._base_at) * 1000.0)

    def reached(self) -> int:
        """Estimate the current cluster time for display. A follower extrapolates from the last batch."""
        return self.stamp() if self.leading else self._last_ms + int(self.idle_s() * 1000.0)

    def delay_s(self, time_ms: int) -> float:
        """Return the seconds until cluster time reaches ``time_ms``, or 0 or less if it already has."""
        return (time_ms - self._base_ms) / 1000.0 - (self._clock() - self._base_at)
