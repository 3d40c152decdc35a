"""Under random faults, one group forms, loses nothing, and returns to its number of voters."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.simulation.group.run import PROFILES, play
from tests.simulation.runner import run_seeds
from tests.support.seeds import seed_factor, seeds


@pytest.mark.parametrize(
    "profile", ["forming", "faults", pytest.param("platform", marks=pytest.mark.quick), "recovery"]
)
def test_fixed_seed(profile: str) -> None:
    assert run_seeds("group", profile, [0])["grants"] > 0


@pytest.mark.shows("N34")
def test_planned_operations_log_no_warning() -> None:
    run_seeds("group", "planned", [1])


@pytest.mark.parametrize("profile", PROFILES)
def test_each_profile(profile: str) -> None:
    run_seeds("group", profile, seeds(1))


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("group", profile, seeds(6 * seed_factor()))


@pytest.mark.shows("G6")
def test_pysyncobj_unpickles_nothing() -> None:
    """On its own, pysyncobj unpickles messages, log entries and snapshots."""
    with patch("pickle.loads") as loads, patch("pickle.load") as load:
        play("reboot", 0)
    assert not loads.mock_calls + load.mock_calls


def test_a_seed_always_gives_the_same_run() -> None:
    assert play("faults", 1) == play("faults", 1)
