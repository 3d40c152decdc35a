"""Under random faults, whole nodes and their clients keep every invariant and recover."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation.cluster.fault_coverage import not_covered
from tests.simulation.cluster.run import PROFILES, run
from tests.simulation.runner import run_seeds
from tests.simulation.virtual.python_only import in_python
from tests.support.seeds import seed_factor, seeds

SHOWS = {"records": ["I10"], "electors": ["I8"], "impatient": ["C4", "C10"], "deaths": ["I8"]}
ROOT = Path(__file__).resolve().parents[3]
_FINGERPRINTS = (
    "from tests.simulation.cluster.run import run; print(*[run(seed, 6.0).fingerprint for seed in ({seeds})])"
)


@pytest.mark.parametrize(
    ("profile", "seed"),
    [pytest.param("all", 0, marks=pytest.mark.quick), ("all", 1), ("all", 2), ("electors", 0), ("deaths", 0)],
)
def test_fixed_seeds(profile: str, seed: int) -> None:
    assert run_seeds("cluster", profile, [seed])["granted"] > 0


@pytest.mark.parametrize(
    "profile", [pytest.param(name, marks=pytest.mark.shows(*SHOWS.get(name, ()))) for name in PROFILES]
)
def test_each_profile(profile: str) -> None:
    run_seeds("cluster", profile, seeds(3 if profile == "all" else 1))


@pytest.mark.campaign
@pytest.mark.timeout(600 * seed_factor())
@pytest.mark.parametrize("profile", PROFILES)
def test_new_seeds(profile: str) -> None:
    run_seeds("cluster", profile, seeds(6 * seed_factor()))


@pytest.mark.campaign
@pytest.mark.timeout(1800)
def test_seeds_cover_every_fault() -> None:
    counts: Counter[str] = Counter()
    for seed in range(500):
        counts += run_seeds("cluster", "all", [seed])
        if not not_covered(counts):
            break
    assert not_covered(counts) == []


def _fingerprints(hash_seed: int, *order: int) -> list[str]:
    code = _FINGERPRINTS.format(seeds="".join(f"{seed}," for seed in order))
    env = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    played = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    return played.stdout.split()


def test_seed_is_deterministic_across_processes() -> None:
    one = _fingerprints(1, 5, 6)
    other = _fingerprints(2, 6, 5)
    assert len(set(one)) == 2
    assert other == one[::-1]


def test_compiled_code_matches_python_code() -> None:
    for seed in range(20, 24):
        compiled = run(seed, 6.0)
        with in_python():
            assert run(seed, 6.0) == compiled
