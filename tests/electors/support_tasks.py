"""Small coroutines for asyncio tests."""

from __future__ import annotations

import asyncio


async def spin_loop(count: int) -> None:
    """Yield to the event loop ``count`` times, so that other ready tasks can run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def waiting() -> None:
    await asyncio.Event().wait()


async def raising(error: BaseException) -> None:
    await asyncio.sleep(0)
    raise error
