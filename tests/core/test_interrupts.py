"""Tests that Ctrl-C at any point in a blocking elector leaves no lease held.

A trace function raises ``KeyboardInterrupt`` before a chosen bytecode instruction. The elector must survive this at
every instruction. The client uses locks, so it is only tested at the instructions where Python really checks for
signals.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import sys
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure import LeaderElector
from tenure._connect_raft import raft_of
from tenure.core.api.lease import begin_release
from tenure.core.values import Outcome
from tenure.runtime.env import new_loop
from tenure.runtime.waiters import TaskWaiter
from tests.core.support_interrupts import (
    CORE,
    TENURE,
    TimeLimitError,
    interrupted_at,
    is_free,
)
from tests.electors.stub_coordinator import StubCoordinator
from tests.support import eventually
from tests.support.nodes import NodeGroup


def plainly(coordinator: Any, calls: list[int]) -> None:
    LeaderElector(coordinator).run_if_leader("job", calls.append, 1)


def failing(coordinator: Any, calls: list[int]) -> None:
    def action() -> None:
        calls.append(1)
        raise ValueError

    LeaderElector(coordinator).run_if_leader_result("job", action)


def within(coordinator: Any, calls: list[int]) -> None:
    with LeaderElector(coordinator).leading("job"):
        calls.append(1)


def within_a_generator(coordinator: Any, calls: list[int]) -> None:
    def steps() -> Generator[int, None, None]:
        with LeaderElector(coordinator).leading("job"):
            calls.append(1)
            yield 1

    made = steps()
    next(made)
    made.close()


def auto_extended(coordinator: Any, calls: list[int]) -> None:
    LeaderElector(coordinator, tenure.ElectionOptions(auto_extend=True)).run_if_leader("job", calls.append, 1)


SCENARIOS = [plainly, failing, within, within_a_generator]


@pytest.fixture
def _no_collector() -> Iterator[None]:
    """Disable the garbage collector, so that it cannot hide a leak by releasing the lease."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", SCENARIOS)
@pytest.mark.shows("D1")
def test_interrupt_at_any_elector_instruction_leaves_no_lease(run: Callable[[Any, list[int]], None]) -> None:
    for at in range(1, 2000):
        coordinator, calls = StubCoordinator(), list[int]()
        # Python 3.14 adds instructions between the last call and the release, but real signals cannot arrive there.
        anywhere = sys.version_info < (3, 14)
        where = interrupted_at(at, functools.partial(run, coordinator, calls), anywhere=anywhere)
        if not where:
            break
        assert not coordinator.held, f"instruction {at}, {where}"
        assert len(coordinator.acquired) <= 1
        assert len(calls) <= len(coordinator.acquired)
        if not calls and coordinator.outcomes:
            # The action never ran, so the name must not stay occupied for ``min_lease_time``.
            assert list(coordinator.outcomes.values()) in ([Outcome.NOT_STARTED], [Outcome.CANCELLED])
        assert tenure.current_lease() is None, f"instruction {at}, {where}"
    assert at > 100


@pytest.fixture(params=["local", "connected"])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    """Provide a local coordinator, which does its I/O on the I/O thread, and a TCP client, which uses the calling
    thread.
    """
    with contextlib.ExitStack() as stack:
        if request.param == "local":
            yield stack.enter_context(tenure.local())
        else:
            group = stack.enter_context(NodeGroup(tmp_path, size=1))
            yield stack.enter_context(tenure.connect(group.endpoints))


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", [*SCENARIOS, auto_extended])
@pytest.mark.shows("D1")
def test_interrupt_anywhere_in_client_leaves_no_lease(
    client: tenure.Coordinator, run: Callable[[Any, list[int]], None]
) -> None:
    with client as coordinator:
        for at in range(1, 2000):
            calls: list[int] = []
            where = interrupted_at(at, functools.partial(run, coordinator, calls), (TENURE,), anywhere=False)
            if not where:
                break
            eventually(functools.partial(is_free, coordinator), what=f"the lock is free, point {at}, {where}")
            assert len(calls) <= 1
            assert not raft_of(coordinator).held.leases
            eventually(
                lambda: not raft_of(coordinator).dispatcher.live, what=f"no request is left, point {at}, {where}"
            )
            eventually(
                lambda: not any(each.renewing for each in raft_of(coordinator).sessions.all()),
                what=f"no renewal, {where}",
            )
    assert at > 50


def with_records(coordinator: Any, calls: list[int]) -> None:
    with coordinator.acquire("job", metadata={"a": 1}) or contextlib.nullcontext() as lease:
        if lease is not None:
            lease.extend()
            coordinator.records.put("key", b"value", lease=lease)
            coordinator.acquire("job")


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("run", [plainly, auto_extended, with_records])
@pytest.mark.shows("J10")
def test_exception_from_signal_handler_propagates(
    client: tenure.Coordinator, run: Callable[[Any, list[int]], None]
) -> None:
    for at in range(1, 2000):
        if not interrupted_at(at, functools.partial(run, client, []), anywhere=False, error=TimeLimitError):
            break
        # Clean up the lease in case the exception came after ``acquire`` but before the ``with`` block was entered.
        for lease in list(raft_of(client).held.leases.values()):
            begin_release(raft_of(client), lease, Outcome.CANCELLED, None)
        eventually(functools.partial(is_free, client))
    assert at > 50


@pytest.mark.parametrize("operation", ["acquire", "acquire_all"])
def test_task_interrupted_right_after_grant_leaves_no_lease(operation: str) -> None:
    with tenure.local() as coordinator:
        what: object = ["job", "other"] if operation == "acquire_all" else "job"
        assert interrupted_at(
            1, lambda: asyncio.run(getattr(coordinator.aio, operation)(what)), (f"{TENURE}/core/api/lease.py",)
        )
        eventually(functools.partial(is_free, coordinator), what="the lock is free")


@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, new_loop])
def test_results_are_delivered_after_event_loop_is_interrupted(
    make_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    """After an interrupt, ``asyncio.run`` restarts the loop to wait for the cancelled tasks, which need
    these results.
    """

    async def make_waiters() -> list[TaskWaiter]:
        return [TaskWaiter(), TaskWaiter()]

    for at in range(1, 100):
        with contextlib.closing(make_loop()) as loop, ThreadPoolExecutor(1) as io_thread:
            waiters = loop.run_until_complete(make_waiters())
            for waiter in waiters:
                io_thread.submit(waiter.finish, 1).result()
            arrived = functools.partial(loop.run_until_complete, loop.create_task(asyncio.sleep(0)))
            where = interrupted_at(at, arrived, CORE, anywhere=False)
            arrived()
            assert all(waiter.future.done() for waiter in waiters), where
        if not where:
            break
    assert at > 5
