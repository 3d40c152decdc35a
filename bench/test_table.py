"""The speed of the lease table alone on one core, compared with a Python dictionary that does the same work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.report import columns
from bench.table import OPERATIONS, ROUNDS, Bench, grants, new_bench, releases, renewals

MANY = 1_000_000

Results = dict[tuple[str, int, str], float]


def measure(benchmark: BenchmarkFixture, bench: Bench, ready: Callable[[], list[bytes]]) -> None:
    """Time ``apply`` over the batches that ``ready`` makes for each round."""
    fixture: Any = benchmark
    fixture.pedantic(bench.run, setup=lambda: ((ready(),), {}), rounds=ROUNDS, warmup_rounds=ROUNDS // 10)
    if benchmark.stats is not None:
        per_operation_ns = benchmark.stats.stats.median / OPERATIONS * 1e9
        benchmark.extra_info.update(operations_per_round=OPERATIONS, ns_per_operation=per_operation_ns)


@pytest.fixture(scope="module")
def results(show: Callable[[str, list[str]], None]) -> Iterator[Results]:
    found: Results = {}
    yield found
    rows = []
    for what, size in dict.fromkeys(case[:2] for case in found):
        table_ns, dict_ns = found.get((what, size, "table")), found.get((what, size, "dict"))
        rates = [f"{1e9 / ns:,.0f}" if ns else "-" for ns in (table_ns, dict_ns)]
        speedup = f"{dict_ns / table_ns:.1f}x" if table_ns and dict_ns else "-"
        rows.append([f"{what}, batches of {size:,}", *rates, speedup])
    show("the lease table alone, operations per second", columns(("", "Cython", "Python dict", "speedup"), rows))


implementations = pytest.mark.parametrize("implementation", ["table", "dict"])
batch_sizes = pytest.mark.parametrize("batch_size", [1, pytest.param(1024, marks=pytest.mark.summary)])


@implementations
@batch_sizes
@pytest.mark.benchmark(group="table")
def test_grant(benchmark: BenchmarkFixture, results: Results, batch_size: int, implementation: str) -> None:
    bench = new_bench(implementation, batch_size)
    measure(benchmark, bench, lambda: grants(bench))
    results["acquire", batch_size, implementation] = benchmark.extra_info["ns_per_operation"]


@implementations
@batch_sizes
@pytest.mark.benchmark(group="table")
def test_renew(benchmark: BenchmarkFixture, results: Results, batch_size: int, implementation: str) -> None:
    bench = new_bench(implementation, batch_size)
    measure(benchmark, bench, lambda: renewals(bench))
    results["renew", batch_size, implementation] = benchmark.extra_info["ns_per_operation"]


@implementations
@batch_sizes
@pytest.mark.benchmark(group="table")
def test_release(benchmark: BenchmarkFixture, results: Results, batch_size: int, implementation: str) -> None:
    bench = new_bench(implementation, batch_size)
    measure(benchmark, bench, lambda: releases(bench))
    results["release", batch_size, implementation] = benchmark.extra_info["ns_per_operation"]


@pytest.mark.parametrize("what", [grants, renewals, releases], ids=["grant", "renew", "release"])
@pytest.mark.benchmark(group="table")
def test_among_a_million_leases(
    benchmark: BenchmarkFixture, results: Results, what: Callable[[Bench], list[bytes]]
) -> None:
    bench = new_bench("table", 1024, MANY)
    measure(benchmark, bench, lambda: what(bench))
    results[f"{what.__name__} among {MANY:,} leases", 1024, "table"] = benchmark.extra_info["ns_per_operation"]
