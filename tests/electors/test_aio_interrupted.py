"""Asyncio work that ends without a cancellation: closed generators and coroutines, interrupts, and loops that end."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, Iterator
from typing import Any

import pytest

import tenure
import tenure.electors
from tenure.core.values import Outcome
from tenure.electors import AsyncLeaderElector, cancellation
from tests.core.test_interrupts import TimeLimitError, interrupted_at
from tests.electors.stub_coordinator import StubCoordinator
from tests.electors.support_tasks import raising, turns, waiting

pytestmark = pytest.mark.fast


@pytest.fixture(autouse=True)
def collected() -> Iterator[None]:
    """Collect tasks of closed loops here. Their log lines would disturb tests that count lines."""
    yield
    gc.collect()


def made() -> tuple[Any, AsyncLeaderElector]:
    coordinator: Any = StubCoordinator()
    return coordinator, AsyncLeaderElector(coordinator)


@pytest.mark.shows("rule 4")
def test_a_closed_async_generator_releases() -> None:
    coordinator, elector = made()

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
def test_a_closed_coroutine_releases_without_awaiting() -> None:
    coordinator, elector = made()

    async def body() -> None:
        async with elector.leading("job"):
            await waiting()

    async def main() -> None:
        for run in (body(), elector.run_if_leader("job", waiting)):
            # Driven by hand, to be closed at a certain point: twice through the acquisition, then into the work.
            for _ in range(3):
                run.send(None)
                await turns(2)
            assert coordinator.held
            run.close()
            await turns(4)
            assert not coordinator.held

    asyncio.run(main())
    assert list(coordinator.outcomes.values()) == [Outcome.CANCELLED, Outcome.CANCELLED]


@pytest.mark.shows("D1")
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeLimitError])
def test_an_interrupt_in_the_loop_ends_the_work_before_the_release(error: type[BaseException]) -> None:
    coordinator, elector = made()
    held_at_end: list[bool] = []

    async def action() -> None:
        try:
            await waiting()
        finally:
            await turns(3)
            held_at_end.append("job" in coordinator.held)

    async def main() -> None:
        run = elector.run_if_leader("job", action)
        for _ in range(3):
            run.send(None)
            await turns(2)
        # A signal handler may raise like this while the task takes a step.
        run.throw(error())
        await turns(10)
        with pytest.raises(error):
            run.send(None)

    asyncio.run(main())
    assert held_at_end == [True]
    assert coordinator.outcomes == {1: Outcome.CANCELLED}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_error_of_a_signal_handler_never_leaves_work_running_without_its_lease() -> None:
    held: list[bool] = []

    async def action(coordinator: Any) -> None:
        try:
            await turns(4)
        finally:
            await turns(3)
            held.append("job" in coordinator.held)

    async def main() -> None:
        coordinator, elector = made()
        held.clear()
        try:
            await elector.run_if_leader("job", action, coordinator)
        finally:
            await turns(20)
            assert not (held and coordinator.held), "the lease was not released after the work"

    for at in range(1, 2000):
        sources = (cancellation.__file__,)
        where = interrupted_at(at, lambda: asyncio.run(main()), sources, anywhere=False, error=TimeLimitError)
        assert all(held), where
        if not where:
            break
    assert at > 20


@pytest.mark.shows("D3")
def test_work_on_a_loop_that_was_closed_holds_nothing() -> None:
    coordinator, elector = made()
    loop = asyncio.new_event_loop()
    run = elector.run_if_leader("job", waiting)
    task = loop.create_task(run)
    loop.run_until_complete(turns(8))
    assert coordinator.held
    loop.close()
    run.close()
    assert not coordinator.held
    del task


@pytest.mark.shows("rule 4")
def test_system_exit_ends_the_loop_and_leaves_no_lease() -> None:
    for error in (SystemExit(3), KeyboardInterrupt()):
        coordinator, elector = made()
        with pytest.raises(type(error)) as caught:
            asyncio.run(elector.run_if_leader("job", raising, error))
        assert caught.value is error
        assert not coordinator.held


@pytest.mark.slow
@pytest.mark.parametrize("latch", [True, False])
@pytest.mark.shows("rule 4")
def test_a_latch_or_a_schedule_of_a_closed_coroutine_ends_without_awaiting(latch: bool) -> None:
    async def work(due: Any) -> None: ...

    async def body(of: Any) -> None:
        async with of:
            await waiting()

    async def main() -> None:
        with tenure.local() as coordinator:
            if latch:
                of: Any = tenure.electors.AsyncLeaderLatch(coordinator)
                await of.start("job")
                assert await of.wait(20)
            else:
                of = tenure.scheduled(coordinator, "job", every=3600)(work)
            run = body(of)
            run.send(None)
            ended = of._task if latch else asyncio.wrap_future(of._served.gone)
            run.close()
            await asyncio.wait({ended}, timeout=20)
            assert ended.done()
            assert (await coordinator.aio.state("job")).status == "free"

    asyncio.run(main())
