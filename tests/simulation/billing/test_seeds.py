"""The documented billing programs charge everybody once, with a truthful health check and bounded storage."""

from __future__ import annotations

import pytest

from tests.simulation.billing.run import PROFILES, play
from tests.simulation.runner import run_seeds
from tests.support.seeds import seed_factor, seeds


def test_same_seed_gives_same_months() -> None:
    first, second = (play("recipe-monthly-store", 0, days=60) for _ in range(2))
    assert first == second
    assert first["charged"] > 0


@pytest.mark.shows("M18", "M20", "M21", "N15", "N16", "N17")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "profile", ["recipe-store", pytest.param("keys-raft", marks=pytest.mark.campaign), "keys-monthly-store"]
)
def test_a_year(profile: str) -> None:
    run_seeds("billing", profile, seeds(1))


def test_two_months_of_mail() -> None:
    assert play("mail-store", 0, days=60)["charged"] >= 180


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("billing", profile, seeds(seed_factor()))
