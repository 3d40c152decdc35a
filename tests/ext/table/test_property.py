"""Random scripts: the compiled table and the model agree on replies, events and state after every batch."""

from __future__ import annotations

import random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol import limits
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, Machine, TableComparison, run_script
from tests.support.seeds import seed_factor, seeds

QUIET = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]


def play(rng: random.Random, batches: int) -> None:
    """Run one script, with limits that are small enough to be reached."""
    small = {
        "leases_max": rng.choice([4, 12, limits.LEASES_MAX]),
        "text_max": rng.choice([40, 100, limits.LEASES_TEXT_MAX_BYTES, limits.LEASES_TEXT_MAX_BYTES]),
        "sessions_max": rng.choice([2, 4, limits.SESSIONS_MAX]),
        "sweep_max": rng.choice([1, 2, 3, limits.SWEEP_MAX_PER_BATCH]),
        "records_max": rng.choice([1, 2, limits.RECORDS_MAX]),
        "records_bytes_max": rng.choice([20, 50, limits.RECORDS_MAX_BYTES, limits.RECORDS_MAX_BYTES]),
        "writes_max": rng.choice([1, 2, 4, limits.RECORD_WRITES_KEPT]),
    }
    generator = BatchGenerator(
        rng, names=rng.choice([1, 2, 3, 8]), ids=rng.choice([2, 4, 8]), ops_max=rng.choice([1, 5, 12])
    )
    generator.records = rng.choice([0, 20, 60])
    machines: list[Machine] = [LeaseTable(**small), Model(**small), LeaseTable(seed=rng.randrange(2**64), **small)]
    comparison = TableComparison(machines, small["sweep_max"])
    run_script(comparison, generator, batches)


@given(st.randoms(use_true_random=False))
@settings(max_examples=60, suppress_health_check=QUIET)
@pytest.mark.shows("I1", "I2", "I3", "I4", "I5", "I6", "I7", "I10")
def test_table_and_model_agree_on_short_scripts(rng: random.Random) -> None:
    play(rng, 10)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.shows("I1", "I2", "I3", "I4", "I5", "I6", "I7", "I10")
def test_table_and_model_agree(seed: int) -> None:
    for script in range(20):
        play(random.Random(seed * 1_000 + script), 60)


@pytest.mark.parametrize("seed", [10, *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(11, 14))])
@pytest.mark.shows("I1", "I2", "I3", "I4", "I5", "I6", "I7", "I10")
def test_table_and_model_agree_on_long_scripts(seed: int) -> None:
    for script in range(10):
        play(random.Random(seed * 1_000 + script), 400)


@pytest.mark.campaign
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds(2 * seed_factor()))
@pytest.mark.shows("I1", "I2", "I3", "I4", "I5", "I6", "I7", "I10")
def test_table_and_model_agree_on_many_scripts(seed: int) -> None:
    for script in range(300):
        play(random.Random(seed * 1_000 + script), 100)
