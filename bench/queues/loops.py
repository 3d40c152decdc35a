"""Measure one tenure loop with concurrent items. Each item has one step, which sleeps to simulate a remote call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import tenure
from tenure.jobs import AsyncRun, Run

LATENCY_S = 0.1
PAGE = 200
RATES = (10, 100, 200)
# Each rate is measured for ``items / ITEMS_PER_SECOND_OF_RATE`` seconds.
ITEMS_PER_SECOND_OF_RATE = 600


def _call_times(coordinator: tenure.Coordinator, form: str, items: int, **options: Any) -> tuple[list[float], float]:
    """Run one loop. Returns when each call began, and how long the whole run took."""
    times: list[float] = []
    name = f"{form}-{options.get('item_rate')}"

    def page(run: object, after: int | None) -> range:
        return range(0 if after is None else after + 1, items)[:PAGE]

    def call(key: str) -> None:
        times.append(time.monotonic())
        time.sleep(LATENCY_S)

    async def call_async(key: str) -> None:
        times.append(time.monotonic())
        await asyncio.sleep(LATENCY_S)

    def blocking(run: Run, item: int) -> None:
        run.step("call", call, key_ttl=3600)

    async def awaiting(run: AsyncRun, item: int) -> None:
        await run.step("call", call_async, key_ttl=3600)

    began = time.monotonic()
    if form == "asyncio":
        state = asyncio.run(
            tenure.aio.job(coordinator, name, each=page, once_per="run", **options)(awaiting).run("loop")
        )
    else:
        state = tenure.job(coordinator, name, each=page, once_per="run", **options)(blocking).run("loop")
    if (state.state, len(times)) != ("done", items):
        raise SystemExit(f"the loop has made {len(times)} of {items} calls: {state}")
    return sorted(times), time.monotonic() - began


def measure_loops(url: str, items: int, concurrency: int) -> Iterator[str]:
    """Yields a line for each measurement. A rate that this concurrency cannot reach is skipped."""
    ideal = concurrency / LATENCY_S
    with tenure.connect(url) as coordinator:
        # The first request creates the tables.
        coordinator.jobs.names()
        for form in ("blocking", "asyncio"):
            rate = items / _call_times(coordinator, form, items, item_concurrency=concurrency)[1]
            yield (
                f"{form}, item_concurrency={concurrency}: {rate:.0f} items/s, "
                f"{rate / ideal:.0%} of the ideal {ideal:.0f}"
            )
            for wanted in (each for each in RATES if each < ideal):
                count = max(2, items * wanted // ITEMS_PER_SECOND_OF_RATE)
                times, _ = _call_times(coordinator, form, count, item_concurrency=concurrency, item_rate=wanted)
                rate = (count - 1) / (times[-1] - times[0])
                yield f"{form}, item_rate={wanted}: {rate:.1f} items/s, {rate / wanted - 1:+.1%}"
