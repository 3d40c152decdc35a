"""Under random faults, no step is repeated without being reported, and all work finishes."""

from __future__ import annotations

import pytest

from tests.simulation.jobs.run import PROFILES
from tests.simulation.jobs.world import WORLDS, World
from tests.simulation.runner import run_seeds
from tests.support.seeds import seed_factor, seeds


@pytest.mark.parametrize(
    "profile",
    [
        pytest.param("store-store-crash", marks=pytest.mark.quick),
        "store-lost-writes",
        "local-common",
        "local-no-workers",
        "transactions",
    ],
)
def test_fixed_seeds(profile: str) -> None:
    assert run_seeds("jobs", profile, [0])["ended"] > 0


@pytest.mark.parametrize("profile", PROFILES)
def test_each_profile(profile: str) -> None:
    run_seeds("jobs", profile, seeds(len(WORLDS) if profile == "transactions" else 1))


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("jobs", profile, seeds(6 * seed_factor()))


@pytest.mark.parametrize("backend", ["store", "local"])
def test_same_seed_gives_same_trace(backend: str) -> None:
    worlds = [World(backend, "store crash", 1, ["mailing", "digest"], faults_s=20) for _ in range(2)]
    for world in worlds:
        world.run()
    assert worlds[0].timeline.trace == worlds[1].timeline.trace
