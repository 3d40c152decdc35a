"""Under random faults, no acknowledged entry is lost and the group recovers."""

from __future__ import annotations

import pytest

from tests.simulation.raft.profiles import PROFILES
from tests.simulation.raft.world import Simulation
from tests.simulation.runner import rotating_seeds, run_seeds

QUICK = ("base", "storm", "wipe", "slowdisk", "members", "pieces")


@pytest.mark.parametrize(
    "profile", [pytest.param(name, marks=[pytest.mark.quick] * (name in QUICK)) for name in PROFILES]
)
@pytest.mark.shows("I9")
def test_fixed_seeds(profile: str) -> None:
    # The "quiet" profile commits so few entries that it needs more runs to be meaningful.
    seeds = range(100, 108 if profile == "quiet" else 102)
    counts = run_seeds("raft", profile, seeds)
    assert counts["acknowledged"] > len(seeds)
    assert counts["elections"] >= len(seeds)


@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.shows("I9")
def test_rotating_seeds(profile: str) -> None:
    run_seeds("raft", profile, rotating_seeds(6))


def test_simulation_is_deterministic() -> None:
    one, other = (Simulation(7, PROFILES["storm"]) for _ in range(2))
    one.run()
    other.run()
    assert one.checker.applied == other.checker.applied
    assert one.now == other.now
    assert {name: node.drive.log for name, node in one.nodes.items()} == {
        name: node.drive.log for name, node in other.nodes.items()
    }


def test_node_readded_on_old_connection_reports_its_log_again() -> None:
    run_seeds("raft", "members", [1351])


def test_votes_sent_before_restart_do_not_elect_node() -> None:
    run_seeds("raft", "pieces", [1194])


def test_removed_node_with_unapplied_addition_is_not_readded() -> None:
    run_seeds("raft", "members", [1433])
