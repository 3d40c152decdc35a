"""Acquires thousands of leases in batches."""

from __future__ import annotations

import asyncio
from typing import Any

import tenure

BATCH_SIZE = 500


async def acquire_many(coordinator: tenure.Coordinator, count: int, lease_s: float) -> list[Any]:
    leases: list[Any] = []
    for first in range(0, count, BATCH_SIZE):
        names = [f"many/{number}" for number in range(first, min(count, first + BATCH_SIZE))]
        asking = [coordinator.aio.acquire(name, lease_time=lease_s, auto_extend=True) for name in names]
        leases += await asyncio.gather(*asking)
    return leases
