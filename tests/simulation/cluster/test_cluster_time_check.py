"""``ClusterTimeCheck`` detects cluster time that falls behind or runs ahead (B4, I8)."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.cluster_time_check import ClusterTimeCheck, Stamp
from tests.simulation.violation import Violation


class Timeline:
    """Feeds the check with batches from Raft leaders that have exact clocks. Times are in seconds."""

    def __init__(self) -> None:
        self.time_check = ClusterTimeCheck()
        self.index = 0

    def batch(self, node: str, epoch: int, time_s: float, at: float, known_at: float = 0.0) -> None:
        self.index += 1
        self.time_check.accepted(self.index, Stamp(node, epoch, round(time_s * 1000), at, at, known_at))


@pytest.mark.parametrize(("time_s", "good"), [(4.0, True), (3.984, True), (3.982, False), (2.0, False)])
@pytest.mark.shows("B4")
def test_new_leader_counts_from_last_applied_batch(time_s: float, good: bool) -> None:
    """A batch with cluster time 1 s is proposed at 11 s. The next leader applies it at 12 s and proposes at 15 s."""
    timeline = Timeline()
    timeline.batch("n1", 1, 1.0, 11.0, 10.0)
    if good:
        timeline.batch("n2", 4, time_s, 15.0, 12.0)
    else:
        with pytest.raises(
            Violation,
            match=r"from epoch 1 to epoch 4, but n2 applied .* 3000\.0 ms ago: the failover lost cluster time",
        ):
            timeline.batch("n2", 4, time_s, 15.0, 12.0)


@pytest.mark.shows("B4")
def test_leader_that_applied_late_may_lose_time() -> None:
    timeline = Timeline()
    timeline.batch("n1", 1, 1.0, 11.0)
    timeline.batch("n2", 2, 1.01, 15.0, 14.99)


def test_stalled_time_within_epoch_is_detected() -> None:
    timeline = Timeline()
    timeline.batch("n1", 1, 1.0, 11.0)
    with pytest.raises(Violation, match="time stands still under load"):
        timeline.batch("n1", 1, 1.99, 12.0)


@pytest.mark.shows("I8")
def test_time_running_ahead_is_detected() -> None:
    timeline = Timeline()
    timeline.batch("n1", 1, 1.0, 11.0)
    with pytest.raises(Violation, match="faster than real time"):
        timeline.batch("n2", 2, 2.1, 12.0, 11.0)


def test_known_at_returns_latest_time_per_node() -> None:
    time_check = ClusterTimeCheck()
    time_check.reached("n1", 1.0)
    time_check.reached("n2", 2.0)
    time_check.reached("n1", 3.0)
    assert (time_check.known_at("n1"), time_check.known_at("n2")) == (3.0, 2.0)
