"""The acquires and renewals of three nodes under a pipelined load. The groups with and without fsync take turns."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from statistics import median

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.build import NoLoadGenerator, load_generator
from bench.group import running_group
from bench.peers.load import KINDS, PIPELINED, measure
from bench.replay import measured_seconds, replay_rates
from bench.report import columns

DURABILITIES = {"fsync": "with fsync (the default)", "process": "without fsync"}
ROUNDS = 3
SECONDS = 0.75

Rounds = dict[str, list[dict[str, float]]]


def table(rounds: Rounds) -> list[str]:
    rows = []
    for durability, name in DURABILITIES.items():
        row = [name]
        for kind in KINDS:
            rate = median(each[f"{kind}_per_s"] for each in rounds[durability])
            p50_us = median(each[f"{kind}_p50_us"] for each in rounds[durability])
            row += [f"{rate:,.0f}", f"{p50_us / 1000:.1f} ms"]
        rows.append(row)
    return columns(["", "acquires/s", "p50", "renewals/s", "p50"], rows)


@pytest.fixture(scope="module")
def rounds(show: Callable[[str, list[str]], None]) -> Rounds:
    try:
        load_generator()
    except NoLoadGenerator as reason:
        pytest.skip(str(reason))
    connections, in_flight = PIPELINED
    found: Rounds = {durability: [] for durability in DURABILITIES}
    with ExitStack() as stack:
        groups = {durability: stack.enter_context(running_group(durability=durability)) for durability in found}
        for _ in range(ROUNDS):
            for durability, group in groups.items():
                found[durability].append(measure("tenure", group.leader(), connections, in_flight, SECONDS))
    show(f"three nodes, from a C client with {connections * in_flight:,} requests in flight", table(found))
    return found


@pytest.mark.summary
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.benchmark(group="throughput", timer=measured_seconds)
def test_pipelined(benchmark: BenchmarkFixture, rounds: Rounds, durability: str, kind: str) -> None:
    replay_rates(benchmark, [each[f"{kind}_per_s"] for each in rounds[durability]])
