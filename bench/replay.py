"""Report rates that another process has measured to pytest-benchmark, whose "time" is then their inverse."""

from __future__ import annotations

from typing import Any

from pytest_benchmark.fixture import BenchmarkFixture

_measured_s = 0.0


def measured_seconds() -> float:
    """A fake clock for pytest-benchmark that advances only by the times that the load generator measured."""
    return _measured_s


def replay_rates(benchmark: BenchmarkFixture, rates: list[float]) -> None:
    """Report each round's operations per second to a benchmark whose timer is ``measured_seconds``."""
    rounds = iter(rates)

    def one_operation() -> None:
        global _measured_s  # noqa: PLW0603 - the timer in the benchmark marker must be a module-level function
        _measured_s += 1 / next(rounds)

    fixture: Any = benchmark
    fixture.pedantic(one_operation, rounds=len(rates))
