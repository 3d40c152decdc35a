"""Run nodes and clients in virtual time under random faults. To run a single seed: `python -m tests.simulation.cluster --seed N`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from tests.simulation.cluster.campaign import SEED_LIMIT_S, command, outcomes
from tests.simulation.cluster.fault_coverage import not_covered
from tests.simulation.cluster.run import run
from tests.simulation.virtual.python_only import in_python

DEFAULT_SEEDS = 28
"""The default tier runs the first seeds in full and the others briefly, because seeds differ most at the start."""
LONG_UNTIL = 13
SHORT_S = 5.0
LONG_SEEDS = 2_000
COVERING_SEEDS = 500
"""Enough seeds to cover every fault in every relevant role. When last measured, the first 86 were sufficient."""
ONE_KIND_SEEDS = 2
ROOT = Path(__file__).resolve().parents[3]
_FINGERPRINTS = (
    "from tests.simulation.cluster.run import run; print(*[run(seed, 6.0).fingerprint for seed in ({seeds})])"
)


def play(first: int, count: int, history: Path, seconds: float = 20.0, work: str = "all") -> Counter[str]:
    """Run the seeds on all cores and return the sum of their counters."""
    counts: Counter[str] = Counter()
    written = str(history / "history-{seed}.jsonl")
    jobs = (
        {"seed": seed, "seconds": seconds, "nodes": 0, "history": written, "work": work}
        for seed in range(first, first + count)
    )
    with closing(outcomes(jobs, os.cpu_count() or 1, SEED_LIMIT_S)) as found:
        for outcome in found:
            if outcome.failure:
                again, path = command(outcome.seed, seconds, work=work), written.format(seed=outcome.seed)
                pytest.fail(
                    f"{outcome.failure}\nto reproduce: {again}\nhistory: python -m tests.simulation.history {path}"
                )
            counts += Counter(outcome.counts)
    return counts


@pytest.mark.quick
def test_three_seeds(tmp_path: Path) -> None:
    play(0, 3, tmp_path)


@pytest.mark.timeout(300)
def test_seeds(tmp_path: Path) -> None:
    play(3, LONG_UNTIL - 3, tmp_path)


@pytest.mark.timeout(300)
def test_short_seeds(tmp_path: Path) -> None:
    play(LONG_UNTIL, DEFAULT_SEEDS - LONG_UNTIL, tmp_path, SHORT_S)


@pytest.mark.timeout(300)
@pytest.mark.shows("I10")
def test_records_workload(tmp_path: Path) -> None:
    play(0, ONE_KIND_SEEDS, tmp_path, work="records")


@pytest.mark.timeout(300)
@pytest.mark.shows("I8")
def test_electors_workload(tmp_path: Path) -> None:
    play(0, 2 * ONE_KIND_SEEDS, tmp_path, SHORT_S, work="electors")


@pytest.mark.timeout(300)
@pytest.mark.shows("C4", "C10")
def test_cancellation_workload(tmp_path: Path) -> None:
    play(0, 2 * ONE_KIND_SEEDS, tmp_path, SHORT_S, work="impatient")


@pytest.mark.timeout(300)
@pytest.mark.shows("I8")
def test_killed_clients_workload(tmp_path: Path) -> None:
    play(0, 2 * ONE_KIND_SEEDS, tmp_path, SHORT_S, work="deaths")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, LONG_SEEDS // 4, 100))
@pytest.mark.shows("I8")
def test_killed_clients_workload_many_seeds(first: int, tmp_path: Path) -> None:
    play(first, 100, tmp_path, work="deaths")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, LONG_SEEDS // 4, 100))
@pytest.mark.shows("C4", "C10")
def test_cancellation_workload_many_seeds(first: int, tmp_path: Path) -> None:
    play(first, 100, tmp_path, work="impatient")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, LONG_SEEDS // 4, 100))
@pytest.mark.shows("I8")
def test_electors_workload_many_seeds(first: int, tmp_path: Path) -> None:
    play(first, 100, tmp_path, work="electors")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, LONG_SEEDS, COVERING_SEEDS))
def test_many_seeds_cover_every_fault(first: int, tmp_path: Path) -> None:
    assert not_covered(play(first, COVERING_SEEDS, tmp_path)) == []


def _fingerprints(hash_seed: int, *seeds: int) -> list[str]:
    code = _FINGERPRINTS.format(seeds="".join(f"{seed}," for seed in seeds))
    env = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    played = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    return played.stdout.split()


@pytest.mark.timeout(300)
def test_seed_is_deterministic_across_processes() -> None:
    one = _fingerprints(1, 5, 6)
    other = _fingerprints(2, 6, 5)
    assert len(set(one)) == 2
    assert other == one[::-1]


@pytest.mark.timeout(300)
def test_compiled_code_matches_python_code() -> None:
    for seed in range(20, 24):
        compiled = run(seed, 6.0)
        with in_python():
            assert run(seed, 6.0) == compiled
