"""The throughput and latency of a three-node Raft group, compared with a bare echo server.

All measurements are taken first, alternating between the echo server and the group. Each benchmark then replays its
rounds to pytest-benchmark, so the reported "time" is the inverse of the measured rate and not the duration of a Python
call.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.build import NoLoadGenerator, Phase, load_generator, run_load
from bench.group import BenchGroup, running_echo, running_group
from bench.replay import measured_seconds, replay_rates
from bench.report import columns

# Connections x requests in flight on each.
SHAPES = ((1, 1), (1, 16), (1, 256), (256, 1), (16, 625))
ROUNDS = 5
PHASE_MS = 500
WARMUP_MS = 150
LOST_MAX = 4

ACQUIRE_TO_ECHO_MIN = 0.3
LATENCY_IN_ECHOES_MAX = 6.0
RENEWALS_PER_S_MIN = 500_000

pytestmark = pytest.mark.timeout(600)


def shape_name(shape: tuple[int, int]) -> str:
    return f"{shape[0]}x{shape[1]}"


@dataclass
class Measured:
    """The measured phases by kind and shape, with one entry per round.

    ``lost`` lists the errors of the runs that had to be repeated, for example because the Raft leader changed.
    """

    loop: str
    lost: list[str] = field(default_factory=list)
    phases: dict[tuple[str, tuple[int, int]], list[Phase]] = field(default_factory=dict)

    def add(self, shape: tuple[int, int], phases: list[Phase]) -> None:
        for phase in phases:
            self.phases.setdefault((phase.kind, shape), []).append(phase)

    def rounds(self, kind: str, shape: tuple[int, int]) -> list[Phase]:
        return self.phases[kind, shape]

    def figure(self, kind: str, shape: tuple[int, int], of: Callable[[Phase], float]) -> float:
        """Median of one figure over the rounds."""
        return median(of(phase) for phase in self.rounds(kind, shape))

    def to_echo(self, kind: str, shape: tuple[int, int], of: Callable[[Phase], float]) -> float:
        """Return the median over all rounds of a figure divided by the echo server's figure in the same round."""
        pairs = zip(self.rounds(kind, shape), self.rounds("echo", shape), strict=True)
        return median(of(phase) / of(echo) for phase, echo in pairs)


def rate(phase: Phase) -> float:
    return phase.ops_per_s


def typical_us(phase: Phase) -> float:
    return phase.p50_us


@pytest.fixture(scope="module")
def measured(show: Callable[[str, list[str]], None]) -> Measured:
    try:
        load_generator()
    except NoLoadGenerator as reason:
        pytest.skip(str(reason))
    with running_echo() as (echo, loop), running_group() as group:
        result = Measured(loop)
        for _ in range(ROUNDS):
            for shape in SHAPES:
                result.add(shape, run_load(echo, *shape, [("echo", PHASE_MS)], warmup_ms=WARMUP_MS))
                result.add(shape, load_group(group, shape, result.lost))
    show(
        f"three nodes (process durability) and the load on this machine, echo on {loop}, medians of {ROUNDS} rounds",
        [*table(result), *(f"repeated: {reason}" for reason in result.lost)],
    )
    return result


def load_group(group: BenchGroup, shape: tuple[int, int], lost: list[str]) -> list[Phase]:
    phases = [("acquire", PHASE_MS), ("renew", PHASE_MS), ("release", 60_000)]
    for _ in range(LOST_MAX):
        try:
            return run_load(group.leader(), *shape, phases, warmup_ms=WARMUP_MS)
        except RuntimeError as reason:
            lost.append(str(reason))
    raise AssertionError(f"all {LOST_MAX} runs of {shape_name(shape)} failed: {lost}\n{group.logs()}")


def table(measured: Measured) -> list[str]:
    rows = []
    for shape in SHAPES:
        for kind in ("echo", "acquire", "renew", "release"):
            p50 = measured.figure(kind, shape, typical_us)
            rows.append(
                [
                    f"{kind} {shape_name(shape)}",
                    f"{measured.figure(kind, shape, rate):,.0f}",
                    f"{p50:,.0f}",
                    f"{measured.figure(kind, shape, lambda phase: phase.p99_us):,.0f}",
                    f"{measured.to_echo(kind, shape, rate):.3f}",
                    f"{measured.to_echo(kind, shape, typical_us):.1f}",
                    f"{measured.figure(kind, shape, lambda phase: phase.client_cpu):.2f}",
                ]
            )
    return columns(("", "op/s", "p50 us", "p99 us", "rate / echo", "p50 / echo", "generator's cpu"), rows)


def replay(benchmark: BenchmarkFixture, measured: Measured, kind: str, shape: tuple[int, int]) -> None:
    """Replay the measured rounds of one kind and shape to pytest-benchmark."""
    replay_rates(benchmark, list(map(rate, measured.rounds(kind, shape))))
    benchmark.extra_info.update(
        ops_per_s=measured.figure(kind, shape, rate),
        p50_us=measured.figure(kind, shape, typical_us),
        p99_us=measured.figure(kind, shape, lambda phase: phase.p99_us),
        generator_cpu=measured.figure(kind, shape, lambda phase: phase.client_cpu),
        rate_to_echo=measured.to_echo(kind, shape, rate),
        p50_to_echo=measured.to_echo(kind, shape, typical_us),
        loop=measured.loop,
    )


shapes = pytest.mark.parametrize("shape", SHAPES, ids=shape_name)


@shapes
@pytest.mark.benchmark(group="cluster", timer=measured_seconds)
def test_echo(benchmark: BenchmarkFixture, measured: Measured, shape: tuple[int, int]) -> None:
    replay(benchmark, measured, "echo", shape)


@shapes
@pytest.mark.benchmark(group="cluster", timer=measured_seconds)
def test_three_nodes_acquire(benchmark: BenchmarkFixture, measured: Measured, shape: tuple[int, int]) -> None:
    replay(benchmark, measured, "acquire", shape)


@shapes
@pytest.mark.benchmark(group="cluster", timer=measured_seconds)
def test_three_nodes_renew(benchmark: BenchmarkFixture, measured: Measured, shape: tuple[int, int]) -> None:
    replay(benchmark, measured, "renew", shape)


def test_speed_floor(measured: Measured, show: Callable[[str, list[str]], None]) -> None:
    """The minimum speeds are only enforced under ``tox -e bench``, so that a busy machine cannot fail other runs."""
    acquire_to_echo = measured.to_echo("acquire", (256, 1), rate)
    latency_in_echoes = measured.to_echo("acquire", (1, 1), typical_us)
    renewals_per_s = measured.figure("renew", (16, 625), rate)
    floors = [
        (
            "acquire 256x1: rate / echo",
            f"{acquire_to_echo:.2f}",
            f">= {ACQUIRE_TO_ECHO_MIN}",
            acquire_to_echo >= ACQUIRE_TO_ECHO_MIN,
        ),
        (
            "acquire 1x1: p50 / echo",
            f"{latency_in_echoes:.1f}",
            f"<= {LATENCY_IN_ECHOES_MAX}",
            latency_in_echoes <= LATENCY_IN_ECHOES_MAX,
        ),
        (
            "renew 16x625: op/s",
            f"{renewals_per_s:,.0f}",
            f">= {RENEWALS_PER_S_MIN:,}",
            renewals_per_s >= RENEWALS_PER_S_MIN,
        ),
    ]
    rows = [[what, found, wanted, "yes" if holds else "NO"] for what, found, wanted, holds in floors]
    show("speed floor", columns(("", "measured", "floor", "holds"), rows))
    if os.environ.get("TOX_ENV_NAME") == "bench":
        assert all(holds for *_, holds in floors), rows
