"""``tenure bench``: measure lease throughput and latency from this process."""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from bisect import bisect_left
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from tenure._options import CLIENT, JSON, Option, Parser, open_coordinator_async
from tenure.cli.output import background_stderr, emit, emit_json, table

if TYPE_CHECKING:
    from tenure.core.coordinator import AsyncCoordinator

DESCRIPTION = """
Measure how fast one client process can acquire and release leases. This takes about 15 seconds.

The benchmark uses names that start with 'tenure-bench/', and releases them even if you interrupt
it. The first stage is limited to 50 leases per second. Because the later stages slow down other
clients, they run only on an idle Raft group, or if you pass --in-use.
"""
EXAMPLE = """
examples:
  {prog} bench --connect 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  {prog} bench --connect 127.0.0.1:7101 --json
"""

IDLE_CHECK_S: Final = 1.0
STAGE_S: Final = 4.0
FIRST_STAGE_PER_S: Final = 50
CALLERS: Final = (1, 16, 256)
# A Raft group whose log grows no faster than this is considered idle.
IDLE_ENTRIES_PER_S: Final = 2.0
# If the benchmark is killed, its leases expire within this time.
LEASE_S: Final = 5.0
BOUNDS_MS: Final = (0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)


@dataclass(slots=True)
class Stage:
    """The settings and measurements of one benchmark stage.

    Attributes:
        callers: the number of concurrent tasks, each of which uses its own lease name.
        rate: the maximum number of leases per second, or 0 for no limit.
    """

    callers: int
    rate: int = 0
    took_s: float = 0.0
    acquire_s: list[float] = field(default_factory=list)
    release_s: list[float] = field(default_factory=list)

    @property
    def title(self) -> str:
        callers = f"{self.callers} task{'' if self.callers == 1 else 's'}"
        return f"{callers}, {self.rate} per second" if self.rate else callers

    def counts(self) -> list[int]:
        """Return a histogram of acquire latencies: one bucket per entry of ``BOUNDS_MS``, plus an overflow bucket."""
        found = [0] * (len(BOUNDS_MS) + 1)
        for took in self.acquire_s:
            found[bisect_left(BOUNDS_MS, took * 1000)] += 1
        return found

    def result(self) -> dict[str, Any]:
        return {
            "callers": self.callers,
            "limit_per_s": self.rate or None,
            "names_per_s": round(len(self.release_s) / self.took_s, 1),
            "acquire_ms": _summary(self.acquire_s),
            "release_ms": _summary(self.release_s),
            "acquire_histogram": [
                [bound, count] for bound, count in zip((*BOUNDS_MS, None), self.counts(), strict=True)
            ],
        }


def _summary(seconds: list[float]) -> dict[str, float]:
    ordered = sorted(seconds)
    places = {"p50": len(ordered) // 2, "p99": len(ordered) * 99 // 100, "max": -1}
    return {name: round(ordered[place] * 1000, 3) for name, place in places.items()}


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            *CLIENT,
            Option(
                "--in-use", "run all stages even if other clients are using the backend", named="TENURE_BENCH_IN_USE"
            ),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    others, stages = asyncio.run(_measure(args))
    results = [stage.result() for stage in stages]
    if args.json:
        emit_json({"others_entries_per_s": others, "stages": results})
        return 0
    rows = [
        (
            stage.title,
            found["names_per_s"],
            *(found[operation][key] for operation in ("acquire_ms", "release_ms") for key in ("p50", "p99", "max")),
        )
        for stage, found in zip(stages, results, strict=True)
    ]
    emit(table(("", "names/s", "acquire p50", "p99", "max", "release p50", "p99", "max, ms"), rows) + "\n")
    emit(table(("acquire took", *(stage.title for stage in stages)), _histogram(stages)))
    return 0


def _histogram(stages: list[Stage]) -> list[tuple[str, ...]]:
    """Return one table row per non-empty latency bucket, with each stage's percentage in that bucket."""
    columns = [stage.counts() for stage in stages]
    titles = [*(f"up to {bound:g} ms" for bound in BOUNDS_MS), "longer"]
    rows = []
    for title, counts in zip(titles, zip(*columns, strict=True), strict=True):
        if any(counts):
            shares = [count / sum(column) for count, column in zip(counts, columns, strict=True)]
            rows.append((title, *(f"{share:6.1%} {'#' * round(share * 20)}" for share in shares)))
    return rows


async def _measure(args: argparse.Namespace) -> tuple[float, list[Stage]]:
    """Run the benchmark. Return the background load from other clients (log entries per second), and the stages."""
    async with await open_coordinator_async(args) as coordinator:
        raft, others = coordinator.promises.raft_group, 0.0
        if raft:
            background_stderr.write("tenure: checking whether other clients are using this Raft group\n")
            before = (await coordinator.status()).commit_index
            await asyncio.sleep(IDLE_CHECK_S)
            others = ((await coordinator.status()).commit_index - before) / IDLE_CHECK_S
        stages = [Stage(1, FIRST_STAGE_PER_S)]
        if (raft and others <= IDLE_ENTRIES_PER_S) or args.in_use:
            stages += map(Stage, CALLERS)
        for number, stage in enumerate(stages, 1):
            background_stderr.write(f"tenure: stage {number} of {len(stages)}: {stage.title}, for {STAGE_S:g} s\n")
            await _run(coordinator, stage)
        if len(stages) == 1:
            why = (
                f"other clients are using this Raft group ({others:.0f} log entries per second)"
                if raft
                else "other clients may be using this backend"
            )
            background_stderr.write(f"tenure: {why}, so only the first stage ran. Pass --in-use to run all stages\n")
        return others, stages


async def _run(coordinator: AsyncCoordinator, stage: Stage) -> None:
    began = time.perf_counter()
    prefix = f"tenure-bench/{os.urandom(4).hex()}/"
    callers = [
        asyncio.ensure_future(_call(coordinator, stage, f"{prefix}{number}", began + STAGE_S))
        for number in range(stage.callers)
    ]
    try:
        await asyncio.gather(*callers)
    finally:
        # After an error or an interrupt, let the remaining tasks release their leases before the connection closes.
        for caller in callers:
            caller.cancel()
        await asyncio.gather(*callers, return_exceptions=True)
    stage.took_s = time.perf_counter() - began


async def _call(coordinator: AsyncCoordinator, stage: Stage, name: str, until: float) -> None:
    clock = time.perf_counter
    while (began := clock()) < until:
        lease = await coordinator.acquire(name, lease_time=LEASE_S)
        granted = clock()
        assert lease is not None, "the name is random, so no other client can hold it"
        async with lease:
            release_started = clock()
        stage.acquire_s.append(granted - began)
        stage.release_s.append(clock() - release_started)
        if stage.rate:
            await asyncio.sleep(max(0.0, began + 1 / stage.rate - clock()))
