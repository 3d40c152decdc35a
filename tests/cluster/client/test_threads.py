"""Tests sharing a coordinator between threads and event loops, including interrupts and lost wake-ups."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure._connect_raft import raft_of
from tenure._coordinator import Coordinator
from tenure.core.api.lease import Lease
from tenure.core.values import Extended
from tenure.runtime.errors import LeaseLostError, UsageError
from tests.cluster.client.support import counts
from tests.support import eventually


@pytest.fixture
def coordinator(tenure_local: Coordinator) -> Iterator[Coordinator]:
    yield tenure_local
    eventually(lambda: not counts(tenure_local), 20, f"something is left: {counts(tenure_local)}")


def run_all(works: list[Callable[[], None]]) -> None:
    errors: list[BaseException] = []

    def run(work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(work,)) for work in works]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    if errors:
        raise errors[0]


@pytest.mark.shows("D5")
def test_ten_threads_and_a_hundred_tasks_share_one_coordinator(coordinator: Coordinator) -> None:
    tokens: dict[str, list[int]] = {}

    def blocking(thread: int) -> None:
        name = f"thread/{thread}"
        for _ in range(40):
            lease = coordinator.acquire(name, lease_time=30)
            assert lease is not None
            assert lease.name == name
            assert coordinator.acquire(name) is None
            tokens.setdefault(name, []).append(lease.token)
            assert lease.release() is True

    async def one(task: str) -> None:
        for _ in range(5):
            lease = await coordinator.aio.acquire(task, lease_time=30)
            assert lease is not None
            assert lease.name == task
            state = await coordinator.aio.state(task)
            assert state.leader is not None
            assert state.leader.token == lease.token
            tokens.setdefault(task, []).append(lease.token)
            assert await lease.release() is True

    def tasks(thread: int) -> None:
        async def many() -> None:
            await asyncio.gather(*(one(f"task/{thread}/{n}") for n in range(50)))

        asyncio.run(many())

    run_all([*(lambda n=n: blocking(n) for n in range(10)), *(lambda n=n: tasks(n) for n in range(2))])
    assert len(tokens) == 110
    for found in tokens.values():
        assert found == sorted(set(found))
    every = [token for found in tokens.values() for token in found]
    assert len(set(every)) == len(every)


@pytest.mark.shows("I1")
def test_contending_threads_never_overlap(coordinator: Coordinator) -> None:
    inside = 0
    most = 0
    done = 0

    def contend() -> None:
        nonlocal inside, most, done
        for _ in range(30):
            with _taken(coordinator):
                inside += 1
                most = max(most, inside)
                inside -= 1
                done += 1

    run_all([contend] * 8)
    assert (most, done) == (1, 240)


def _taken(coordinator: Coordinator) -> Lease:
    lease = coordinator.acquire("one", lease_time=30, wait_time=30)
    assert lease is not None
    return lease


def test_a_blocking_call_on_the_io_thread_is_refused(coordinator: Coordinator) -> None:
    lease = coordinator.acquire("job")
    assert lease is not None
    found: list[str] = []

    def on_io_thread() -> None:
        for call in (
            lambda: coordinator.acquire("x"),
            lambda: coordinator.state("x"),
            lease.release,
            lease.extend,
            coordinator.close,
        ):
            with pytest.raises(UsageError, match="I/O thread"):
                call()
            found.append("refused")

    lease.lost.on_set(on_io_thread)
    coordinator.revoke("job", force=True)
    eventually(lambda: len(found) == 5, 20, "all five calls are refused")


@pytest.mark.shows("A2")
def test_threads_and_tasks_wait_for_the_loss(coordinator: Coordinator) -> None:
    lease = coordinator.acquire("job", lease_time=0.4)
    assert lease is not None
    deadline = time.monotonic() + lease.remaining()
    seen: list[tuple[bool, float]] = []

    def wait() -> None:
        seen.append((lease.lost.wait(), time.monotonic()))

    def wait_in_loop() -> None:
        seen.append((asyncio.run(lease.lost.wait_async()), time.monotonic()))

    run_all([wait, wait, wait_in_loop])
    assert all(lost for lost, _ in seen)
    assert all(at >= deadline - 0.01 for _, at in seen)
    with pytest.raises(LeaseLostError):
        lease.check()


def test_waiting_for_the_loss_has_a_timeout_and_ends_with_the_release(coordinator: Coordinator) -> None:
    lease = coordinator.acquire("job", lease_time=30)
    assert lease is not None
    assert lease.lost.wait(0.05) is False
    seen: list[bool] = []
    thread = threading.Thread(target=lambda: seen.append(lease.lost.wait()))
    thread.start()
    assert isinstance(lease.extend(), Extended)
    lease.release()
    thread.join(20)
    assert seen == [False]


@pytest.mark.shows("D1")
def test_an_interrupt_while_waiting_for_a_grant_leaves_nothing(coordinator: Coordinator) -> None:
    blocker = coordinator.acquire("job", lease_time=600)
    assert blocker is not None

    def interrupt() -> None:
        eventually(lambda: coordinator.state("job").waiters, 20, "the request is queued")
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    interrupting = threading.Thread(target=interrupt)
    interrupting.start()
    with pytest.raises(KeyboardInterrupt):
        coordinator.acquire("job", wait_time=600)
    interrupting.join()
    eventually(lambda: not coordinator.state("job").waiters, 20, "the waiter is gone")
    blocker.release()
    assert coordinator.state("job").leader is None


@pytest.mark.shows("D1")
def test_signals_are_handled_while_a_thread_waits(coordinator: Coordinator) -> None:
    blocker = coordinator.acquire("job", lease_time=30)
    assert blocker is not None
    seen: list[int] = []
    before = signal.signal(signal.SIGUSR1, lambda number, frame: seen.append(number))
    try:
        timer = threading.Timer(0.1, lambda: signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1))
        timer.start()
        assert coordinator.acquire("job", wait_time=0.4) is None
        timer.join()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert seen == [signal.SIGUSR1]
    blocker.release()


@pytest.mark.shows("D1")
def test_an_interrupt_while_waking_the_io_thread_blocks_no_other_caller(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = coordinator.acquire("job")
    assert lease is not None
    env = raft_of(coordinator).dispatcher._env
    wake = env.call_from_thread
    freed: list[bool] = []

    def handler(*_: object) -> None:
        # Release on another thread and wait for it, like a signal handler that closes a latch or joins a worker.
        releasing = threading.Thread(target=lambda: freed.append(lease.release()), daemon=True)
        releasing.start()
        releasing.join(20)
        freed.append(not releasing.is_alive())

    def interrupted(*args: Any) -> None:
        monkeypatch.setattr(env, "call_from_thread", wake)
        signal.raise_signal(signal.SIGTERM)
        wake(*args)

    monkeypatch.setattr(env, "call_from_thread", interrupted)
    earlier = signal.signal(signal.SIGTERM, handler)
    try:
        coordinator.state("job")
    finally:
        signal.signal(signal.SIGTERM, earlier)
    assert freed == [True, True]


@pytest.mark.shows("D3")
def test_grant_for_closed_loop_is_abandoned(coordinator: Coordinator) -> None:
    loop = asyncio.new_event_loop()
    blocker = coordinator.acquire("job", lease_time=30)
    assert blocker is not None
    coroutine = coordinator.aio.acquire("job", wait_time=20)
    task = loop.create_task(coroutine)
    loop.run_until_complete(asyncio.sleep(0))
    eventually(lambda: coordinator.state("job").waiters, 20, "the request is queued")
    # Close the loop without cancelling the task.
    loop.close()
    blocker.release()
    eventually(
        lambda: not coordinator.state("job").leader and not coordinator.state("job").waiters,
        20,
        "the lease is released",
    )
    # The task will never finish, so suppress asyncio's warning about it.
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    coroutine.close()


@pytest.mark.parametrize("names", [["job"], ["job", "second"]])
@pytest.mark.shows("D3")
def test_grant_undelivered_when_loop_closes_is_abandoned(coordinator: Coordinator, names: list[str]) -> None:
    loop = asyncio.new_event_loop()
    blockers = [coordinator.acquire(name, lease_time=30) for name in names]
    coroutines = [coordinator.aio.acquire(name, lease_time=30, wait_time=20, auto_extend=True) for name in names]
    tasks = [loop.create_task(coroutine) for coroutine in coroutines]
    loop.run_until_complete(asyncio.sleep(0))
    eventually(lambda: all(coordinator.state(name).waiters for name in names), 20, "the requests are queued")
    first, *others = blockers
    assert first is not None
    first.release()
    # The result is scheduled on a loop that is not running, and that is then closed.
    eventually(lambda: counts(coordinator).get("leases") == len(names), 20, "the grant has arrived")
    loop.close()
    for blocker in others:
        assert blocker is not None
        blocker.release()
    eventually(lambda: not counts(coordinator), 20, "the leases are released")
    assert all(coordinator.state(name).leader is None for name in names)
    for task, coroutine in zip(tasks, coroutines, strict=True):
        # The task will never finish, so suppress asyncio's warning about it.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        coroutine.close()


def test_closed_event_loops_are_freed(coordinator: Coordinator) -> None:
    loops: list[weakref.ref[asyncio.AbstractEventLoop]] = []

    async def use() -> None:
        loops.append(weakref.ref(asyncio.get_running_loop()))
        lease = await coordinator.aio.acquire("job")
        assert lease is not None
        await lease.release()

    for _ in range(20):
        asyncio.run(use())
    gc.collect()
    assert sum(ref() is not None for ref in loops) <= 1


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "tenure-local"]


def test_unreferenced_coordinator_stops_when_idle() -> None:
    before = len(threads())
    lease = tenure.local().acquire("job")
    gc.collect()
    assert lease is not None
    assert lease.release()
    del lease
    eventually(lambda: len(threads()) <= before, 10, "the thread has exited")


def test_unreferenced_coordinator_keeps_renewing_leases() -> None:
    opened = tenure.local()
    dispatcher, held = raft_of(opened).dispatcher, raft_of(opened).held
    opened.acquire("job", lease_time=8, auto_extend=True)
    (lease,) = held.leases.values()
    first = lease.deadline()
    del opened
    gc.collect()
    eventually(lambda: lease.deadline() > first + 1.5, 20, "the lease is renewed")
    lease.mark_released()
    dispatcher.post(held.remove, lease)
    eventually(lambda: dispatcher.stopped, 10, "nothing is held any more")


def test_the_thread_ends_with_the_coordinator() -> None:
    before = threads()
    opened = tenure.local()
    (thread,) = [thread for thread in threads() if thread not in before]
    opened.acquire("job")
    opened.close(limit=0)
    opened.close()
    assert not thread.is_alive()
    with pytest.raises(UsageError, match="closed"):
        opened.acquire("job")


def test_many_threads_and_tasks_close_one_coordinator() -> None:
    opened = tenure.local()

    async def use() -> None:
        async with opened.aio as aio:
            lease = await aio.acquire("job")
            assert lease is not None
            await lease.release()
        await asyncio.gather(opened.aio.close(), opened.aio.close())

    asyncio.run(use())
    run_all([opened.close] * 4)


def test_many_concurrent_threads_lose_no_wakeup(coordinator: Coordinator) -> None:
    # A lost wake-up would leave a thread waiting for its timeout.
    def storm() -> None:
        for _ in range(150):
            coordinator.state("anything", timeout=600)

    run_all([storm] * 16)
