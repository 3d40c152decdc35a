"""What each `durability` setting guarantees when all nodes lose power at the same time under load."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

import pytest

from tenure.cluster.storage import Durability, StorageDamaged
from tests.simulation.cluster.faults_power import PowerCuts
from tests.simulation.cluster.run import SimulationResult, run
from tests.simulation.violation import Violation

SECONDS = 12.0
SEEDS = 8
CAMPAIGN_SEEDS = 300


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def cuts(seed: int, durability: Durability) -> SimulationResult:
    """Run a seed with power cuts. Only in process mode does the kernel flush its page cache by itself."""
    injector = partial(PowerCuts, written_back=durability == "process")
    return run(seed, SECONDS, durability=durability, injector=injector)


def in_fsync_mode(seeds: range) -> tuple[int, int]:
    """Return the number of power cuts and of confirmed grants. Raises if a grant is lost or a token is reused."""
    cut = granted = 0
    for seed in seeds:
        counts = cuts(seed, "fsync").counts
        cut += sum(number for what, number in counts.items() if what.startswith("fault power cut everywhere"))
        granted += counts["granted"]
    return cut, granted


@pytest.mark.timeout(300)
@pytest.mark.shows("I9", "I2")
def test_no_acknowledged_grant_is_lost_to_power_cuts_of_all_nodes() -> None:
    cut, granted = in_fsync_mode(range(SEEDS))
    assert cut > SEEDS * 3
    assert granted > SEEDS * 20


@pytest.mark.timeout(300)
def test_in_process_mode_power_cuts_can_lose_what_was_acknowledged() -> None:
    """The same seeds fail without fsync, which shows that the previous test can detect a loss."""
    lost = []
    for seed in range(SEEDS):
        try:
            cuts(seed, "process")
        except (Violation, StorageDamaged) as what:
            lost.append(str(what))
    assert any("applies a different command at" in what or "which no node had applied" in what for what in lost), lost


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.shows("I9", "I2")
def test_many_power_cuts_of_all_nodes() -> None:
    cut, granted = in_fsync_mode(range(SEEDS, CAMPAIGN_SEEDS))
    assert cut > CAMPAIGN_SEEDS * 3
    assert granted > CAMPAIGN_SEEDS * 20
