"""Under random faults, no acknowledged entry is lost and the group recovers."""

from __future__ import annotations

import pytest

from tests.simulation.raft.profiles import PROFILES
from tests.simulation.raft.world import Simulation
from tests.simulation.runner import run_seeds
from tests.support.seeds import seed_factor, seeds


@pytest.mark.parametrize(
    "profile", [pytest.param(name, marks=[pytest.mark.quick] * (name == "base")) for name in PROFILES]
)
@pytest.mark.shows("I9")
def test_fixed_seeds(profile: str) -> None:
    # The "quiet" profile commits so few entries that it needs more runs to be meaningful.
    fixed = range(100, 108 if profile == "quiet" else 102)
    counts = run_seeds("raft", profile, fixed)
    assert counts["acknowledged"] > len(fixed)
    assert counts["elections"] >= len(fixed)


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("raft", profile, seeds(10 * seed_factor()))


def test_simulation_is_deterministic() -> None:
    one, other = (Simulation(7, PROFILES["storm"]) for _ in range(2))
    one.run()
    other.run()
    assert one.checker.applied == other.checker.applied
    assert one.now == other.now
    assert {name: node.drive.log for name, node in one.nodes.items()} == {
        name: node.drive.log for name, node in other.nodes.items()
    }
