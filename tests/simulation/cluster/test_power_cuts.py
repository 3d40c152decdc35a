"""What each `durability` setting guarantees when all nodes lose power at the same time under load."""

from __future__ import annotations

from functools import partial

import pytest

from tenure.cluster.storage import StorageDamaged
from tests.simulation.cluster.faults_power import PowerCuts
from tests.simulation.cluster.run import run
from tests.simulation.runner import run_seeds
from tests.simulation.violation import Violation

SECONDS = 12.0
SEEDS = 8


@pytest.mark.shows("I9", "I2")
def test_no_acknowledged_grant_is_lost_to_power_cuts_of_all_nodes() -> None:
    counts = run_seeds("cluster", "power-cuts", range(SEEDS))
    cut = sum(number for what, number in counts.items() if what.startswith("fault power cut everywhere"))
    assert cut > SEEDS * 3
    assert counts["granted"] > SEEDS * 20


def test_in_process_mode_power_cuts_can_lose_what_was_acknowledged() -> None:
    """The same seeds fail without fsync, which shows that the previous test can detect a loss."""
    lost = []
    for seed in range(SEEDS):
        try:
            run(seed, SECONDS, durability="process", injector=partial(PowerCuts, written_back=True))
        except (Violation, StorageDamaged) as what:
            lost.append(str(what))
    assert any("applies a different command at" in what or "which no node had applied" in what for what in lost), lost
