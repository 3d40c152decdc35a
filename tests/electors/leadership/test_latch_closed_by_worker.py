"""Tests that there is no deadlock when a worker closes its latch while ``on_lost`` is waiting for that worker."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from typing import Any

import pytest

import tenure
from tenure import LeaderLatch
from tenure.electors.leadership.latch import AsyncLeaderLatch
from tests.support import eventually

WITHIN_S = 10.0


@pytest.mark.shows("D3")
def test_on_lost_can_await_task_that_closes_latch() -> None:
    async def main(coordinator: Any) -> None:
        elected, over = asyncio.Event(), asyncio.Event()
        working: list[asyncio.Task[None]] = []

        async def work() -> None:
            await elected.wait()
            await latch.close()

        async def lost(_: Any) -> None:
            await working[0]
            over.set()

        latch = AsyncLeaderLatch(
            coordinator, "job", on_elected=lambda _: working.append(asyncio.create_task(work())), on_lost=lost
        )
        latch.start()
        assert await latch.wait(WITHIN_S)
        await asyncio.to_thread(eventually, lambda: working, WITHIN_S)
        elected.set()
        await asyncio.wait_for(over.wait(), WITHIN_S)
        await latch.close()

    with tenure.local() as coordinator:
        asyncio.run(main(coordinator))
        assert coordinator.state("job", consistent=True).leader is None


@pytest.mark.shows("D3")
def test_on_lost_can_join_thread_that_closes_latch() -> None:
    elected = threading.Event()
    working: list[threading.Thread] = []

    def work() -> None:
        elected.wait(WITHIN_S)
        latch.close()

    def begin(_: Any) -> None:
        working.append(threading.Thread(target=contextvars.copy_context().run, args=(work,), daemon=True))
        working[0].start()

    with tenure.local() as coordinator:
        latch = LeaderLatch(coordinator, "job", on_elected=begin, on_lost=lambda _: working[0].join())
        latch.start()
        assert latch.wait(WITHIN_S)
        eventually(lambda: working, WITHIN_S)
        elected.set()
        eventually(lambda: coordinator.state("job", consistent=True).leader is None, WITHIN_S)
        latch.close()
