"""Under random faults, the rules of the stores stay safe and keep granting leases."""

from __future__ import annotations

import pytest

from tests.simulation.runner import run_seeds
from tests.simulation.stores.run import PROFILES
from tests.support.seeds import seed_factor, seeds


@pytest.mark.parametrize(
    "profile", [pytest.param(name, marks=[pytest.mark.quick] * (name == "lost-writes")) for name in PROFILES]
)
def test_fixed_seeds(profile: str) -> None:
    assert run_seeds("stores", profile, range(2))["grants"] > 6


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("stores", profile, seeds(25 * seed_factor()))


@pytest.mark.shows("V41")
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("count", [2, pytest.param(10 * seed_factor(), marks=pytest.mark.campaign)])
@pytest.mark.parametrize("profile", PROFILES)
def test_seeds_with_renewals_in_shared_tasks(profile: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure.stores.holding.MANY_LEASES", 0)
    run_seeds("stores", profile, seeds(count))
