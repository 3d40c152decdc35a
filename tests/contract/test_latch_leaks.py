"""Tests that closed, failed or interrupted latches leak no leases, waiters, tasks, threads or file descriptors."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tenure.testing import FakeCoordinator
from tests.contract.support_forms import TIMEOUT_S, LoopThread
from tests.contract.support_latch import CallbackLog, Latch
from tests.contract.support_leaks import Broken, LeakCheck, batches, interrupt
from tests.support import eventually


class LatchFactory:
    """Creates blocking or asyncio latches, each with its own callback log."""

    def __init__(self, form: str, loop: asyncio.AbstractEventLoop, coordinator: Any) -> None:
        self.loop = None if form == "blocking" else loop
        self.coordinator = coordinator
        self._make = functools.partial(Latch, form, loop)

    def started(
        self, names: list[str], coordinator: Any = None, log: type[CallbackLog] = CallbackLog
    ) -> list[tuple[Latch, CallbackLog]]:
        logs = [log() for _ in names]
        latches = [
            self._make(coordinator or self.coordinator, name, each) for name, each in zip(names, logs, strict=True)
        ]
        for latch in latches:
            latch.do("start")
        return list(zip(latches, logs, strict=True))


@pytest.fixture
def coordinator() -> Iterator[FakeCoordinator]:
    coordinator = FakeCoordinator(real_time=True)
    with coordinator:
        yield coordinator


@pytest.fixture(params=["blocking", "asyncio"])
def factory(request: pytest.FixtureRequest, loop_thread: LoopThread, coordinator: FakeCoordinator) -> LatchFactory:
    return LatchFactory(request.param, loop_thread.loop, coordinator)


def has_waiter(factory: LatchFactory, name: str) -> bool:
    waiters: int = factory.coordinator.state(name).waiters
    return waiters == 1


def closed_while_waiting(factory: LatchFactory, names: list[str]) -> None:
    holders = [factory.coordinator.acquire(name) for name in names]
    made = factory.started(names)
    eventually(lambda: all(has_waiter(factory, name) for name in names), TIMEOUT_S)
    for latch, log in made:
        latch.do("close")
        assert log.calls == []
    assert [factory.coordinator.state(name, consistent=True).waiters for name in names] == [0] * len(names)
    for holder in holders:
        holder.release()


class GrantHook:
    """A coordinator proxy that closes the latch just as the lease is granted."""

    def __init__(self, coordinator: Any) -> None:
        self._coordinator = coordinator
        self._backends = coordinator._backends
        self.monotonic = coordinator.blocking.monotonic
        self.close: Callable[[], object] = lambda: None

    @property
    def aio(self) -> Any:
        return self

    @property
    def blocking(self) -> Any:
        return self

    async def acquire(self, name: str, **options: Any) -> Any:
        lease = await self._coordinator.aio.acquire(name, **options)
        self.close()
        return lease


def closed_at_grant(factory: LatchFactory, names: list[str]) -> None:
    for name in names:
        holder = factory.coordinator.acquire(name)
        granting = GrantHook(factory.coordinator)
        ((latch, log),) = factory.started([name], granting)
        inner = latch.latch._service
        granting.close = inner.stop
        holder.release()
        eventually(inner.task.done, TIMEOUT_S, "the latch is closed")
        latch.do("close")
        assert log.calls == []


def closed_while_leader(factory: LatchFactory, names: list[str]) -> None:
    for latch, log in factory.started(names):
        assert latch.leads()
        latch.do("close")
        assert log.calls == ["elected", "lost"]


class Raising(CallbackLog):
    """A callback log that raises an exception after recording each callback."""

    def elected(self, lease: Any) -> None:
        super().elected(lease)
        raise Broken

    def lost(self, lease: Any) -> None:
        super().lost(lease)
        raise Broken


def callbacks_raise(factory: LatchFactory, names: list[str]) -> None:
    for latch, log in factory.started(names, log=Raising):
        eventually(functools.partial(log.calls.__contains__, "lost"), TIMEOUT_S, "the handover")
        latch.do("close")
        # The latch competes again after each failure, so it may have had several terms.
        assert log.calls == ["elected", "lost"] * (len(log.calls) // 2)


def lease_lost(factory: LatchFactory, names: list[str]) -> None:
    for (latch, log), name in zip(factory.started(names), names, strict=True):
        assert latch.leads()
        assert factory.coordinator.lose(name) == 1
        eventually(functools.partial(log.calls.__eq__, ["elected", "lost", "elected"]), TIMEOUT_S, "re-election")
        assert log.leases[1].token > log.leases[0].token
        latch.do("close")


def wait_for(latch: Latch, about_to: threading.Event) -> None:
    about_to.set()
    latch.do("wait")


def wait_cancelled(factory: LatchFactory, names: list[str]) -> None:
    """Cancel a call to ``wait``, which must leave the latch running."""
    for name in names:
        holder = factory.coordinator.acquire(name)
        ((latch, _),) = factory.started([name])
        if factory.loop is None:
            about_to = threading.Event()
            sender = interrupt(about_to.is_set)
            with pytest.raises(KeyboardInterrupt):
                wait_for(latch, about_to)
            sender.join()
        else:
            waiting = asyncio.run_coroutine_threadsafe(latch.latch.wait(), factory.loop)
            eventually(functools.partial(has_waiter, factory, name), TIMEOUT_S)
            waiting.cancel()
        holder.release()
        assert latch.leads()
        latch.do("close")


SCENARIOS = [
    closed_while_waiting,
    closed_at_grant,
    closed_while_leader,
    callbacks_raise,
    lease_lost,
    wait_cancelled,
]


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("rounds", [10, pytest.param(300, marks=[pytest.mark.campaign, pytest.mark.timeout(900)])])
@pytest.mark.shows("C4")
def test_latch_leaks_nothing(
    factory: LatchFactory, name: str, scenario: Callable[[LatchFactory, list[str]], None], rounds: int
) -> None:
    scenario(factory, [f"{name}/first"])
    count = LeakCheck(factory.coordinator, factory.loop)
    for batch in batches(rounds):
        scenario(factory, [f"{name}/{number}" for number in batch])
    count.check()
