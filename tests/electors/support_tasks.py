"""Small coroutines for tests of tasks."""

from __future__ import annotations

import asyncio


async def turns(count: int) -> None:
    """Let the event loop run some turns: enough for everything that does not wait."""
    for _ in range(count):
        await asyncio.sleep(0)


async def waiting() -> None:
    await asyncio.Event().wait()


async def raising(error: BaseException) -> None:
    await asyncio.sleep(0)
    raise error
