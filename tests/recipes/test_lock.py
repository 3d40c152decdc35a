"""``Lock``, apart from what ``test_lock_cpython.py`` covers."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import gc
import pickle
import warnings
import weakref
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.long_waits import LONG_WAIT_S
from tenure.electors.reports.status import read_elections
from tenure.observe import ElectionEvent, ElectionListener
from tenure.runtime import logs
from tenure.runtime.steps import settled, without_loop
from tenure.testing import FakeCoordinator, eventually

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


@pytest.mark.shows("T8")
@pytest.mark.parametrize("as_block", [True, False])
def test_released_lock_does_not_keep_its_coordinator(tmp_path: Path, as_block: bool) -> None:
    def handle_request() -> weakref.ref[tenure.Coordinator]:
        coordinator = tenure.connect(f"sqlite:///{tmp_path}/tenure.db", timeout=30)
        lock = tenure.Lock(coordinator, "order")
        if as_block:
            with lock:
                pass
        else:
            lock.acquire()
            lock.release()
        return weakref.ref(coordinator)

    def are_all_freed() -> bool:
        gc.collect()
        return not any(coordinator() for coordinator in coordinators)

    with warnings.catch_warnings():
        # They are never closed.
        warnings.simplefilter("ignore", ResourceWarning)
        coordinators = [handle_request() for _ in range(3)]
        eventually(are_all_freed, 30)


def test_lock_raises_if_another_has_it(tenure_fake: FakeCoordinator) -> None:
    with tenure.LeaderElector(tenure_fake).leading("order"), pytest.raises(tenure.LockTimeout):
        reentrant(tenure_fake).__enter__()


@pytest.mark.parametrize("kind", [tenure.Lock, tenure.aio.Lock])
@pytest.mark.shows("O3")
def test_acquire_returns_false_only_if_its_arguments_limit_the_wait(tenure_fake: FakeCoordinator, kind: Any) -> None:
    lock = kind(tenure_fake, "order", wait_time=0)

    async def main() -> None:
        with pytest.raises(tenure.LockTimeout):
            await settled(lock.acquire())
        assert await settled(lock.acquire(blocking=False)) is False
        assert await settled(lock.acquire(timeout=0)) is False

    with tenure.Lock(tenure_fake, "order"):
        asyncio.run(main())


@pytest.mark.parametrize("kind", [tenure.Lock, tenure.aio.Lock])
def test_only_a_long_wait_is_logged_and_only_once(
    tenure_fake: FakeCoordinator, kind: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tenure")
    lock = kind(tenure_fake, "order", wait_time=None)

    async def use() -> None:
        await settled(lock.acquire())
        await settled(lock.release())

    def logged_after(seconds: float) -> list[str]:
        tenure_fake.clock.advance(seconds)
        logs.flush(30)
        return [each for each in caplog.messages if each.startswith("lock.waiting")]

    with ThreadPoolExecutor(1) as pool, tenure.Lock(tenure_fake, "order"):
        tenure_fake.clock.advance(2)
        used = pool.submit(asyncio.run, use())
        eventually(lambda: tenure_fake.state("order").waiters, 30)
        assert logged_after(LONG_WAIT_S - 1) == []
        assert logged_after(60) == ["lock.waiting name=order waited_s=5"]
    used.result()


@pytest.mark.shows("M17")
def test_nesting_a_plain_lock_names_the_option(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.Lock(tenure_fake, "order")
    with lock:
        with pytest.raises(tenure.LockTimeout, match="reentrant=True"), lock:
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
        with pytest.raises(tenure.LockTimeout):
            pool.submit(contextvars.copy_context().run, lock(print)).result()
        with pytest.raises(tenure.LockTimeout):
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
            with pytest.raises(tenure.LockTimeout):
                await asyncio.create_task(token())
        assert await asyncio.create_task(token()) > lease.token

    asyncio.run(main())


def test_timeout_is_a_standard_error_that_can_be_pickled() -> None:
    error = pickle.loads(pickle.dumps(tenure.LockTimeout("busy", "wait")))
    assert isinstance(error, TimeoutError)
    assert isinstance(error, tenure.NotLeaderError)
    assert str(error) == "busy; wait"


def test_wait_without_limit_outlasts_the_longest_request(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.recipes.lock_hold.WAIT_MAX_S", 40)
    lock = tenure.Lock(tenure_fake, "order", wait_time=None, lease_time=20)
    with ThreadPoolExecutor() as pool:
        with lock:
            waiting = pool.submit(lock(lambda: tenure.assert_leader().lease_time))
            for _ in range(3):
                eventually(lambda: tenure_fake.state("order").waiters)
                tenure_fake.clock.advance(41)
        assert waiting.result() == 20


def test_acquired_lock_outlives_its_object(tenure_fake: FakeCoordinator) -> None:
    assert contextvars.Context().run(tenure.Lock(tenure_fake, "order").acquire)
    gc.collect()
    tenure_fake.clock.advance(60)
    assert is_held(tenure_fake)


def test_holder_that_lost_the_lock_does_not_release_its_successor(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.Lock(tenure_fake, "order")
    assert lock.acquire()
    tenure_fake.lose("order")
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
        with pytest.raises(tenure.LeaseLostError):
            lock.release()
        assert lock.locked()
        pool.submit(lock.release).result()
    assert not lock.locked()


def test_loss_cancels_an_asyncio_block_but_not_a_task_that_called_acquire(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.aio.Lock(tenure_fake, "order")

    @lock
    async def block() -> None:
        tenure_fake.lose("order")
        await asyncio.create_task(asyncio.Event().wait())

    async def main() -> None:
        with pytest.raises(tenure.LeaseLostError):
            await block()
        assert await lock.acquire()
        assert not await lock.acquire(blocking=False)
        tenure_fake.lose("order")
        assert not await lock.locked()
        with pytest.raises(tenure.LeaseLostError):
            await lock.release()

    asyncio.run(main())


@pytest.mark.shows("N3")
def test_lock_does_not_hide_a_lost_election(tenure_fake: FakeCoordinator) -> None:
    @tenure.Lock(tenure_fake, "order")
    def helper() -> None:
        assert tenure.assert_leader("order").name == "order"
        tenure.assert_leader()

    def lead() -> None:
        tenure_fake.lose("leader")
        helper()

    result = tenure.LeaderElector(tenure_fake).run_if_leader_result("leader", lead)
    assert isinstance(result, tenure.LeaseLost)
    assert isinstance(result.cause, tenure.NotLeaderError)
    assert "'leader'" in str(result.cause)


@pytest.mark.shows("N4")
def test_lock_is_no_election(tenure_fake: FakeCoordinator) -> None:
    elector = tenure.LeaderElector(tenure_fake)
    for _ in range(3):
        with contextlib.suppress(ValueError), tenure.Lock(tenure_fake, "order"), elector.leading("report"):
            tenure_fake.clock.advance(30)
            raise ValueError("a customer's address")
    eventually(lambda: without_loop(read_elections(tenure_fake)))
    assert [election.name for election in without_loop(read_elections(tenure_fake))] == ["report"]


def test_listeners_hear_of_each_use(tenure_fake: FakeCoordinator) -> None:
    heard: list[str | None] = []

    class Listener(ElectionListener):
        def on_skipped(self, event: ElectionEvent) -> None:
            heard.append(event.reason)

        def on_ended(self, event: ElectionEvent) -> None:
            heard.append(event.outcome)

    lock = tenure.Lock(tenure_fake, "order", listeners=[Listener()])
    with lock:
        lock.acquire(blocking=False)
    with contextlib.suppress(ValueError), lock:
        raise ValueError
    with contextlib.suppress(tenure.LeaseLostError), lock:
        tenure_fake.lose("order")
    eventually(lambda: heard == ["held", "completed", "failed", "lost"])


async def coroutine() -> None:
    pass


def generator() -> Iterator[None]:
    yield


async def async_generator() -> AsyncIterator[None]:
    yield


def wrapped(function: Any) -> Any:
    return functools.wraps(function)(lambda *args: function(*args))  # noqa: PLW0108 - the wrapper hides the kind.


@pytest.mark.shows("N5")
@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (coroutine, "tenure.aio.Lock"),
        (wrapped(coroutine), "tenure.aio.Lock"),
        (generator, "with lock:"),
        (wrapped(generator), "with lock:"),
        (wrapped(async_generator), "with lock:"),
        (contextlib.contextmanager(generator), "with lock:"),
        (contextlib.asynccontextmanager(async_generator), "with lock:"),
        (staticmethod(print), "below @staticmethod"),
        (dict, "the function itself"),
    ],
)
def test_decorator_refuses_what_it_cannot_cover(tenure_fake: FakeCoordinator, function: Any, advice: str) -> None:
    with pytest.raises(tenure.UsageError, match=advice):
        tenure.Lock(tenure_fake, "order")(function)()
    assert not is_held(tenure_fake)


def test_stray_release_does_not_free_the_block_of_another_thread(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.Lock(tenure_fake, "order")
    with lock as lease, ThreadPoolExecutor() as pool:
        with pytest.raises(RuntimeError, match="another thread"):
            pool.submit(lock.release).result()
        lease.check()


def test_block_waits_for_a_release_by_another_thread(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.Lock(tenure_fake, "order")

    def release() -> None:
        eventually(lambda: tenure_fake.state("order").waiters)
        lock.release()

    assert lock.acquire()
    with ThreadPoolExecutor() as pool:
        released = pool.submit(release)
        with lock:
            released.result()


def test_reentrant_lock_that_a_finished_task_acquired_can_be_released(tenure_fake: FakeCoordinator) -> None:
    lock = tenure.aio.Lock(tenure_fake, "order", reentrant=True)

    async def main() -> None:
        assert await asyncio.create_task(lock.acquire())
        await lock.release()

    asyncio.run(main())
    assert not is_held(tenure_fake)
