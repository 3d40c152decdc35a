"""Tests for asyncio work that stops without being cancelled: closed coroutines, interrupts and closed loops."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, Iterator
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure.core.values import Outcome
from tenure.electors.runs import cancellation, lead
from tenure.electors.runs.tasks import AsyncLeaderElector
from tests.core.support_interrupts import TimeLimitError, interrupted_at
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_tasks import raising, spin_loop, waiting


@pytest.fixture(autouse=True)
def collected() -> Iterator[None]:
    """Collect the tasks of closed loops after each test, so that their warnings do not appear in other tests' logs."""
    yield
    gc.collect()


def make_elector() -> tuple[Any, AsyncLeaderElector]:
    coordinator: Any = StubCoordinator()
    return coordinator, AsyncLeaderElector(coordinator)


@pytest.mark.shows("rule 4")
def test_closed_async_generator_releases_lease() -> None:
    coordinator, elector = make_elector()

    async def steps() -> AsyncGenerator[int, None]:
        async with elector.leading("job"):
            yield 1

    async def main() -> None:
        made_steps = steps()
        assert await made_steps.__anext__() == 1
        assert "job" in coordinator.held
        await made_steps.aclose()

    asyncio.run(main())
    assert coordinator.outcomes == {1: Outcome.CANCELLED}


@pytest.mark.shows("rule 4")
def test_closed_coroutine_releases_lease_without_awaiting() -> None:
    coordinator, elector = make_elector()

    async def body() -> None:
        async with elector.leading("job"):
            await waiting()

    async def main() -> None:
        for run in (body(), elector.run_if_leader("job", waiting)):
            # Drive the coroutine manually: two steps get through ``acquire``, and the third starts the action.
            for _ in range(3):
                run.send(None)
                await spin_loop(2)
            assert coordinator.held
            run.close()
            await spin_loop(4)
            assert not coordinator.held

    asyncio.run(main())
    assert list(coordinator.outcomes.values()) == [Outcome.CANCELLED, Outcome.CANCELLED]


@pytest.mark.shows("D1")
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeLimitError])
def test_interrupt_stops_action_before_releasing(error: type[BaseException]) -> None:
    coordinator, elector = make_elector()
    held_at_end: list[bool] = []

    async def action() -> None:
        try:
            await waiting()
        finally:
            await spin_loop(3)
            held_at_end.append("job" in coordinator.held)

    async def main() -> None:
        run = elector.run_if_leader("job", action)
        for _ in range(3):
            run.send(None)
            await spin_loop(2)
        # Simulate a signal handler that raises while the task is running.
        with pytest.raises(error):
            run.throw(error())
        await spin_loop(10)

    asyncio.run(main())
    assert held_at_end == [True]
    assert coordinator.outcomes == {1: Outcome.CANCELLED}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_signal_handler_exception_never_leaves_action_running_without_lease() -> None:
    held: list[bool] = []

    async def action(coordinator: Any) -> None:
        try:
            await spin_loop(4)
        finally:
            await spin_loop(3)
            held.append("job" in coordinator.held)

    async def main() -> None:
        coordinator, elector = make_elector()
        held.clear()
        try:
            await elector.run_if_leader("job", action, coordinator)
        finally:
            await spin_loop(20)
            assert not (held and coordinator.held), "the lease was not released after the work"

    for at in range(1, 2000):
        sources = (cancellation.__file__, lead.__file__)
        where = interrupted_at(at, lambda: asyncio.run(main()), sources, anywhere=False, error=TimeLimitError)
        assert all(held), where
        if not where:
            break
    assert at > 20


@pytest.mark.shows("D3")
def test_run_on_closed_loop_releases_lease() -> None:
    coordinator, elector = make_elector()
    loop = asyncio.new_event_loop()
    run = elector.run_if_leader("job", waiting)
    task = loop.create_task(run)
    loop.run_until_complete(spin_loop(8))
    assert coordinator.held
    loop.close()
    run.close()
    assert not coordinator.held
    del task


@pytest.mark.shows("rule 4")
def test_system_exit_stops_loop_and_releases_lease() -> None:
    for error in (SystemExit(3), KeyboardInterrupt()):
        coordinator, elector = make_elector()
        with pytest.raises(type(error)) as caught:
            asyncio.run(elector.run_if_leader("job", raising, error))
        assert caught.value is error
        assert not coordinator.held


@pytest.mark.parametrize("latch", [True, False])
@pytest.mark.shows("rule 4")
def test_closed_coroutine_stops_latch_or_schedule_without_awaiting(latch: bool) -> None:
    async def work(due: Any) -> None: ...

    async def body(of: Any) -> None:
        async with of:
            await waiting()

    async def main() -> None:
        with tenure.local() as coordinator:
            if latch:
                of: Any = tenure.aio.LeaderLatch(coordinator, "job")
                of.start()
                assert await of.wait(20)
            else:
                of = tenure.scheduled(coordinator, "job", every=3600)(work)
            run = body(of)
            run.send(None)
            ended = asyncio.ensure_future(of.ended()) if latch else asyncio.wrap_future(of._served.gone)
            run.close()
            await asyncio.wait({ended}, timeout=20)
            assert ended.done()
            assert (await coordinator.aio.state("job")).status == "free"

    asyncio.run(main())
