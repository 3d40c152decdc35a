"""While a healthy replica could do the work, it gets done, and otherwise the health check names it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.elections.contract import in_form
from tests.simulation.elections.incidents import healthy, with_outage
from tests.simulation.elections.run import PROFILES, SMALL_PROFILES
from tests.simulation.elections.script import Condition
from tests.simulation.elections.world import World
from tests.simulation.runner import run_seeds
from tests.support.seeds import seed_factor, seeds


@pytest.mark.parametrize(
    ("kind", "is_blocking"), [pytest.param("weighted", False, marks=pytest.mark.quick), ("supervisor", True)]
)
def test_same_seed_gives_same_calls(kind: str, is_blocking: bool) -> None:
    service = replace(healthy(kind, (1, 1)), timeout_s=5)
    script = in_form(with_outage(service, Condition.HANGS, 10), is_endless=True, is_blocking=is_blocking)
    first, second = (World(script, 0).run().entries for _ in range(2))
    assert first
    assert first == second


@pytest.mark.shows("I1", "I2")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("profile", PROFILES)
def test_seeds(profile: str) -> None:
    run_seeds("elections", profile, seeds(2 if profile in SMALL_PROFILES else 1))


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("elections", profile, seeds(9 * seed_factor()))
