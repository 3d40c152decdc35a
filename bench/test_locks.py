"""``tenure.Lock`` and ``tenure.aio.Lock`` on three nodes, compared with PySyncObj's ``ReplLockManager``.

A caller creates, enters and leaves a lock. If Redis and redis-py are installed, their lock is measured too. The systems
take turns in each round. The "time" that pytest-benchmark reports is the inverse of the rate.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from importlib.util import find_spec
from statistics import median

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.peers import servers
from bench.peers.with_pysyncobj import SETTINGS
from bench.replay import measured_seconds, replay_rates
from bench.report import ROOT, columns

SYSTEMS = {
    "tenure-secret": "tenure with a secret",
    "tenure": "tenure, unencrypted",
    "tenure-process": "tenure, unencrypted, no fsync",
    "pysyncobj": "PySyncObj in memory, defaults",
    "pysyncobj-tuned": "PySyncObj in memory, tuned",
}
if shutil.which("redis-server") and find_spec("redis"):
    SYSTEMS["redis"] = "redis-py, one server"
CALLERS = ("threads=1", "threads=16", "tasks=1", "tasks=16")
# PySyncObj has no asyncio interface.
CASES = [
    (system, callers) for callers in CALLERS for system in SYSTEMS if "threads" in callers or system not in SETTINGS
]
IN_SUMMARY = [(system, callers) for system in ("tenure-secret", "pysyncobj-tuned") for callers in CALLERS[:2]]
ROUNDS = 3
SECONDS = 1.0

Rounds = dict[tuple[str, str], list[dict[str, float]]]

pytestmark = pytest.mark.timeout(600)


def measure(system: str, address: str, callers: str) -> dict[str, float]:
    command = [sys.executable, "-m", "bench.peers.users", system, address, *callers.split("="), str(SECONDS)]
    return dict(json.loads(subprocess.check_output(command, cwd=ROOT)))


def table(rounds: Rounds) -> list[str]:
    rows = []
    for (system, callers), found in rounds.items():
        rate, cpu_us = (median(each[figure] for each in found) for figure in ("per_s", "cpu_us"))
        rows.append([f"{SYSTEMS[system]}, {callers}", f"{rate:,.0f}", f"{cpu_us:,.0f} us"])
    return columns(["", "locks/s", "client's CPU per lock"], rows)


def selected_cases(session: pytest.Session) -> list[tuple[str, str]]:
    names = {item.name for item in session.items}
    return [(system, callers) for system, callers in CASES if f"test_lock_and_unlock[{system}-{callers}]" in names]


@pytest.fixture(scope="module")
def rounds(
    request: pytest.FixtureRequest, show: Callable[[str, list[str]], None], tmp_path_factory: pytest.TempPathFactory
) -> Rounds:
    found: Rounds = {case: [] for case in selected_cases(request.session)}
    with ExitStack() as stack:
        leaders = {
            system: stack.enter_context(servers.SYSTEMS[system](tmp_path_factory.mktemp(system)))
            for system in dict.fromkeys(system for system, _ in found)
        }
        for _ in range(ROUNDS):
            for (system, callers), figures in found.items():
                figures.append(measure(system, leaders[system](), callers))
    show("one Python process that acquires and releases locks", table(found))
    return found


@pytest.mark.parametrize(
    ("system", "callers"),
    [pytest.param(*case, marks=pytest.mark.summary if case in IN_SUMMARY else ()) for case in CASES],
)
@pytest.mark.benchmark(timer=measured_seconds)
def test_lock_and_unlock(benchmark: BenchmarkFixture, rounds: Rounds, system: str, callers: str) -> None:
    benchmark.group = f"locks, {callers}"
    replay_rates(benchmark, [each["per_s"] for each in rounds[system, callers]])
