"""Locks per second from Python on three nodes, compared with PySyncObj's ``ReplLockManager``.

A caller acquires and releases a lock, and waits for both to be confirmed. The systems take turns in each round. As in
``test_cluster.py``, the "time" that pytest-benchmark reports is the inverse of the measured rate.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product
from statistics import median

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.group import running_group
from bench.peers.with_pysyncobj import SETTINGS, running_nodes
from bench.report import ROOT, columns
from bench.test_cluster import measured_seconds, replay_rates

SYSTEMS = {
    "tenure": "tenure, with fsync",
    "tenure-process": "tenure, without fsync",
    "pysyncobj": "PySyncObj in memory, defaults",
    "pysyncobj-tuned": "PySyncObj in memory, tuned",
}
THREADS = (1, 16)
ROUNDS = 3
SECONDS = 1.0

Rates = dict[tuple[str, int], list[float]]

pytestmark = pytest.mark.timeout(600)


def locks_per_s(system: str, address: str, threads: int) -> float:
    command = [sys.executable, "-m", "bench.peers.users", system, address, "threads", str(threads), str(SECONDS)]
    return float(json.loads(subprocess.check_output(command, cwd=ROOT))["per_s"])


@pytest.fixture(scope="module")
def rates(show: Callable[[str, list[str]], None]) -> Rates:
    found: Rates = {}
    with ExitStack() as stack:
        addresses = {system: stack.enter_context(running_nodes(system)) for system in SETTINGS}
        for system, durability in (("tenure", "fsync"), ("tenure-process", "process")):
            addresses[system] = stack.enter_context(running_group(durability=durability)).leader()
        for _, threads, system in product(range(ROUNDS), THREADS, SYSTEMS):
            found.setdefault((system, threads), []).append(locks_per_s(system, addresses[system], threads))
    rows = [[name, *(f"{median(found[system, count]):,.1f}" for count in THREADS)] for system, name in SYSTEMS.items()]
    show(f"locks per second from Python, medians of {ROUNDS} rounds", columns(["threads", *map(str, THREADS)], rows))
    return found


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("threads", THREADS)
@pytest.mark.benchmark(timer=measured_seconds)
def test_lock_and_unlock(benchmark: BenchmarkFixture, rates: Rates, threads: int, system: str) -> None:
    benchmark.group = f"locks, threads={threads}"
    replay_rates(benchmark, rates[system, threads])
