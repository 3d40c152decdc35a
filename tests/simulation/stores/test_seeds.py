"""Under random faults, the rules of the stores stay safe and keep granting leases."""

from __future__ import annotations

import pytest

from tests.simulation.runner import rotating_seeds, run_seeds
from tests.simulation.stores.run import PROFILES


@pytest.mark.quick
@pytest.mark.parametrize("profile", PROFILES)
def test_fixed_seeds(profile: str) -> None:
    assert run_seeds("stores", profile, range(2))["grants"] > 6


@pytest.mark.parametrize("profile", PROFILES)
def test_rotating_seeds(profile: str) -> None:
    run_seeds("stores", profile, rotating_seeds(10))
