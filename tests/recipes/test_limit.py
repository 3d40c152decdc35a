"""Tests that overlapping ``Limit`` blocks in one thread or task each release their own lease."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import tenure
import tenure.types
from tenure import Limit
from tenure.recipes.limit import AsyncLimit

pytestmark = [pytest.mark.quick, pytest.mark.shows("J7")]


def test_generators_release_their_own_leases() -> None:
    def dependency() -> Iterator[tenure.Lease]:
        with limit.slot() as lease:
            yield lease

    with tenure.local() as coordinator:
        limit = Limit(coordinator, "api", 2)
        older, newer = dependency(), dependency()
        leases = next(older), next(newer)
        next(older, None)
        assert [lease.confidence for lease in leases] == ["lost", "held"]
        next(newer, None)


def test_async_generators_release_their_own_leases() -> None:
    async def main() -> None:
        async def dependency() -> AsyncIterator[tenure.types.AsyncLease]:
            async with limit.slot() as lease:
                yield lease

        async with tenure.aio.local() as coordinator:
            limit = AsyncLimit(coordinator, "api", 2)
            older, newer = dependency(), dependency()
            leases = await anext(older), await anext(newer)
            await anext(older, None)
            assert [lease.confidence for lease in leases] == ["lost", "held"]
            await anext(newer, None)

    asyncio.run(main())


def test_nested_blocks_release_their_own_leases() -> None:
    with tenure.local() as coordinator:
        limit = Limit(coordinator, "api", 2, wait_time=0)
        with limit as outer:
            for _ in range(3):
                inner = limit.__enter__()
                assert limit.locked()
                limit.__exit__(None, None, None)
                assert (outer.confidence, inner.confidence) == ("held", "lost")


def test_tasks_release_their_own_leases() -> None:
    async def use(limit: AsyncLimit, entered: asyncio.Event, leave: asyncio.Event) -> None:
        async with limit as lease:
            entered.set()
            await leave.wait()
            lease.check()

    async def main() -> None:
        async with tenure.aio.local() as coordinator:
            limit = AsyncLimit(coordinator, "api", 3)
            users = []
            for _ in range(3):
                entered, leave = asyncio.Event(), asyncio.Event()
                users.append((asyncio.create_task(use(limit, entered, leave)), leave))
                await entered.wait()
            for task, leave in (users[1], users[0], users[2]):
                leave.set()
                await task
            assert not (await coordinator.group_state("api")).leaders

    asyncio.run(main())


def test_another_thread_can_release_a_slot() -> None:
    with tenure.local() as coordinator, ThreadPoolExecutor() as pool:
        limit = Limit(coordinator, "api", 2, wait_time=0)
        assert [limit.acquire(blocking=False) for _ in range(3)] == [True, True, False]
        pool.submit(limit.release).result()
        assert limit.acquire()
        with pytest.raises(tenure.LockTimeout):
            limit.acquire()
        limit.release()
        limit.release()


def test_exits_that_cannot_be_paired_free_their_slots_and_advise_slot(caplog: pytest.LogCaptureFixture) -> None:
    with tenure.local() as coordinator, ThreadPoolExecutor() as pool:
        limit = Limit(coordinator, "api", 3)
        for _ in range(3):
            pool.submit(limit.__enter__).result()
        for left in (2, 1, 0):
            limit.__exit__(None, None, None)
            assert len(coordinator.group_state("api").leaders) == left
    assert caplog.text.count("use .slot()") == 1


def test_rate_limited_function_may_return_a_future() -> None:
    with tenure.local() as coordinator, ThreadPoolExecutor() as pool:
        assert Limit(coordinator, "api", 1, per=1)(pool.submit)(int, "3").result() == 3
