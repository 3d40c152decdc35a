"""``Lock``: what it adds to a ``Limit`` of one."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import tenure
from tenure.testing import FakeCoordinator

pytestmark = pytest.mark.quick


def reentrant(coordinator: tenure.Coordinator) -> tenure.Lock:
    return tenure.Lock(coordinator, "order", wait_time=0, reentrant=True)


def is_held(coordinator: tenure.Coordinator) -> bool:
    return coordinator.state("order").leader is not None


def test_lock_is_renewed_until_its_block_ends(tenure_fake: FakeCoordinator) -> None:
    with tenure.Lock(tenure_fake, "order") as lease:
        tenure_fake.clock.advance(600)
        lease.check()
        assert tenure_fake.acquire("order") is None
    assert not is_held(tenure_fake)


def test_lock_raises_if_another_has_it(tenure_fake: FakeCoordinator) -> None:
    with tenure.LeaderElector(tenure_fake).leading("order"), pytest.raises(tenure.NotLeaderError):
        reentrant(tenure_fake).__enter__()


@pytest.mark.shows("M17")
def test_nesting_a_plain_lock_names_the_option(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.Lock(tenure_fake, "order")
    with lock:
        with pytest.raises(tenure.NotLeaderError, match="reentrant=True"), lock:
            pass
        assert is_held(tenure_fake)
    assert not is_held(tenure_fake)


@pytest.mark.shows("M17")
def test_reentrant_locks_of_one_name_share_a_lease(tenure_fake: FakeCoordinator) -> None:
    lock = reentrant(tenure_fake)
    with lock as outer:
        with lock as same_object, reentrant(tenure_fake) as other_object:
            assert outer is same_object is other_object is lock(tenure.current_lease)()
        assert is_held(tenure_fake)
    assert not is_held(tenure_fake)


def test_lock_is_held_until_the_last_block_ends_in_any_order(tenure_fake: FakeCoordinator) -> None:
    def rows() -> Iterator[int]:
        with reentrant(tenure_fake):
            yield 1

    first = rows()
    next(first)
    with reentrant(tenure_fake):
        assert list(first) == []
        assert is_held(tenure_fake)
    assert not is_held(tenure_fake)


def test_neither_another_thread_nor_another_context_reenters(tenure_fake: FakeCoordinator) -> None:
    lock = reentrant(tenure_fake)
    with lock, ThreadPoolExecutor() as pool:
        with pytest.raises(tenure.NotLeaderError):
            pool.submit(contextvars.copy_context().run, lock(print)).result()
        with pytest.raises(tenure.NotLeaderError):
            contextvars.Context().run(lock(print))


def test_same_name_on_another_backend_is_another_lock(tenure_fake: FakeCoordinator) -> None:
    with tenure.local() as other, reentrant(tenure_fake), reentrant(other):
        assert is_held(other)


def test_lost_lock_cannot_be_entered_again(tenure_fake: FakeCoordinator) -> None:
    lock = reentrant(tenure_fake)

    @lock
    def work() -> None:
        tenure_fake.lose("order")
        with lock:
            pytest.fail("the block ran")

    with pytest.raises(tenure.LeaseLostError):
        work()


@pytest.mark.shows("M17")
def test_asyncio_lock_is_reentrant_only_within_its_task(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.aio.Lock(tenure_fake, "order", wait_time=0, reentrant=True)

    @lock
    async def token() -> int:
        return tenure.assert_leader().token

    async def main() -> None:
        async with lock as lease:
            assert await token() == lease.token
            with pytest.raises(tenure.NotLeaderError):
                await asyncio.create_task(token())
        assert await asyncio.create_task(token()) > lease.token

    asyncio.run(main())
