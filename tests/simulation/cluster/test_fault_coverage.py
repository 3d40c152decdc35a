"""A campaign reports the faults that it never injected at a moment when they could do harm."""

from __future__ import annotations

from collections import Counter

from tests.simulation.cluster import fault_coverage


def test_fault_counts_only_if_it_could_do_harm() -> None:
    everything = fault_coverage.not_covered(Counter())
    assert {"crash of a leader", "wall clock step", "pause during election", "member removed of a leader"} <= set(
        everything
    )
    assert not {"wall clock step of a leader", "member added of a leader", "member removed"} & set(everything)
    idle = Counter({"fault crash: leader": 5, "fault wall clock step: ": 5, "fault power cut: leader held": 1})
    missing = fault_coverage.not_covered(idle)
    assert set(everything) - set(missing) == {"power cut of a leader"}, (
        "a fault does not count if no client held a lease"
    )
    met = Counter(
        {"fault crash: leader held": 1, "fault wall clock step: held": 1, "fault pause: follower election": 1}
    )
    assert set(everything) - set(fault_coverage.not_covered(met)) == {
        "crash of a leader",
        "wall clock step",
        "pause during election",
    }
