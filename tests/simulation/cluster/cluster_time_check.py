"""Check that cluster time keeps up with real time and never runs faster."""

from __future__ import annotations

from dataclasses import dataclass

from tests.simulation.violation import Violation

DRIFT = 0.005
"""The maximum relative error of a simulated clock's rate."""
ROUNDING_MS = 2.0


@dataclass(frozen=True)
class Stamp:
    """The timing of a proposed batch.

    Attributes:
        time_ms: the cluster time in the batch.
        clock_s: when the batch was proposed, by the proposer's clock.
        real_s: when the batch was proposed, in real time.
        known_s: when the proposer applied its most recent accepted batch, in real time.
    """

    node: str
    epoch: int
    time_ms: int
    clock_s: float
    real_s: float
    known_s: float = 0.0


class ClusterTimeCheck:
    """Checks the stamps of accepted batches, which it must receive in log order.

    Attributes:
        last: the stamp of the most recent accepted batch.
    """

    def __init__(self) -> None:
        self.last: Stamp | None = None
        self._known_at: dict[str, float] = {}
        self._first: Stamp | None = None
        self._slow_ms = 0.0
        self._real_s = 0.0

    def reached(self, node: str, real_s: float) -> None:
        """Record that a node applied an accepted batch or loaded a snapshot.

        If the node becomes the Raft leader, it must count cluster time from this moment at the latest.
        """
        self._known_at[node] = real_s

    def known_at(self, node: str) -> float:
        """Return the real time at which ``node`` reached its current state."""
        return self._known_at[node]

    def accepted(self, index: int, stamp: Stamp) -> None:
        """Check a batch of the current epoch when it is first applied.

        Raises:
            Violation: cluster time ran faster than real time, fell behind within an epoch, or lost more in a failover
                than the time it took the new Raft leader to apply the previous batch.
        """
        before, self.last = self.last, stamp
        if before is not None and before.epoch != stamp.epoch:
            self._across(index, before, stamp)
        first = self._first
        if first is None or first.epoch != stamp.epoch:
            self._first = first = stamp
        passed_ms, real_ms = stamp.time_ms - first.time_ms, (stamp.clock_s - first.clock_s) * 1000
        if passed_ms < real_ms - ROUNDING_MS:
            raise Violation(
                f"index {index}: {passed_ms} ms of cluster time passed in epoch {stamp.epoch} while its leader's "
                f"clock advanced {real_ms:.1f} ms: time stands still under load"
            )
        # Apart from clock drift, the lag of cluster time behind real time must never shrink.
        slow_ms = stamp.real_s * 1000 - stamp.time_ms
        allowed_ms = self._slow_ms - DRIFT * (stamp.real_s - self._real_s) * 1000 - ROUNDING_MS
        if self._real_s and slow_ms < allowed_ms:
            raise Violation(f"index {index}: cluster time ran {allowed_ms - slow_ms:.1f} ms faster than real time (I8)")
        self._slow_ms = max(slow_ms, allowed_ms + ROUNDING_MS) if self._real_s else slow_ms
        self._real_s = stamp.real_s

    def _across(self, index: int, before: Stamp, stamp: Stamp) -> None:
        """Check the first batch of an epoch.

        The new Raft leader must count from the moment it applied the previous batch. Epoch entries since then must not
        reset that starting point, because otherwise repeated elections would prolong leases.
        """
        passed_ms, known_ms = stamp.time_ms - before.time_ms, (stamp.real_s - stamp.known_s) * 1000
        if passed_ms < known_ms * (1 - DRIFT) - ROUNDING_MS:
            raise Violation(
                f"index {index}: {passed_ms} ms of cluster time passed from epoch {before.epoch} to epoch "
                f"{stamp.epoch}, but {stamp.node} applied the previous batch {known_ms:.1f} ms ago: "
                "the failover lost cluster time"
            )
