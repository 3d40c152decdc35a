"""Tests for ``with lease:`` blocks that exit in a place where waiting for the release is impossible.

The garbage collector can close a generator or coroutine on any thread, with or without a running event loop.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

from tenure._connect_raft import raft_of
from tenure._coordinator import Coordinator
from tests.cluster.client.support import counts
from tests.support import eventually

NAMES = ("a", "b")


@pytest.fixture
def coordinator(tenure_local: Coordinator) -> Iterator[Coordinator]:
    yield tenure_local
    eventually(lambda: not counts(tenure_local), 5, f"these resources are freed: {counts(tenure_local)}")


def one(coordinator: Coordinator) -> Any:
    return coordinator.acquire("a", auto_extend=True)


def many(coordinator: Coordinator) -> Any:
    return coordinator.acquire_all(NAMES, auto_extend=True)


async def one_in_a_task(coordinator: Coordinator) -> Any:
    return await coordinator.aio.acquire("a", auto_extend=True)


async def many_in_a_task(coordinator: Coordinator) -> Any:
    return await coordinator.aio.acquire_all(NAMES, auto_extend=True)


def no_name_is_held(coordinator: Coordinator) -> None:
    eventually(lambda: not list(coordinator.leases()), 5, "all locks are free")


def on_io_thread(coordinator: Coordinator, work: Callable[[], object]) -> None:
    done = threading.Event()

    def run() -> None:
        try:
            work()
        finally:
            done.set()

    assert raft_of(coordinator).dispatcher.post(run)
    assert done.wait(10)


@pytest.mark.parametrize("take", [one, many])
def test_with_block_on_io_thread_releases_without_waiting(
    coordinator: Coordinator, take: Callable[[Coordinator], Any]
) -> None:
    leases = take(coordinator)
    raised: list[BaseException] = []

    def body() -> None:
        try:
            with leases:
                pass
        except BaseException as error:
            raised.append(error)

    on_io_thread(coordinator, body)
    no_name_is_held(coordinator)
    assert raised == []


@pytest.mark.parametrize("take", [one_in_a_task, many_in_a_task])
@pytest.mark.parametrize("how", ["by hand", "its loop is closed", "its body ends in another error"])
@pytest.mark.shows("rule 4")
def test_closed_coroutine_releases_lease_without_awaiting(
    coordinator: Coordinator, take: Callable[[Coordinator], Coroutine[Any, Any, Any]], how: str
) -> None:
    entered = asyncio.Event()

    async def body() -> None:
        async with await take(coordinator):
            entered.set()
            try:
                await asyncio.get_running_loop().create_future()
            except GeneratorExit:
                if how == "its body ends in another error":
                    raise ValueError("while it was closed") from None
                raise

    async def by_hand() -> None:
        run = body()
        while not entered.is_set():
            future = run.send(None)
            if not entered.is_set():
                await asyncio.wait({future})
        run.close()

    if how == "by hand":
        asyncio.run(by_hand())
    else:
        loop = asyncio.new_event_loop()
        run = body()
        task = loop.create_task(run)
        loop.run_until_complete(entered.wait())
        loop.close()
        # The task stays pending on purpose, so suppress asyncio's warning about it.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        if how == "its loop is closed":
            run.close()
        else:
            with pytest.raises(RuntimeError, match="no running event loop") as caught:
                run.close()
            assert isinstance(caught.value.__context__, ValueError)
    no_name_is_held(coordinator)
