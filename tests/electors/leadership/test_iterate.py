"""``stop.iterate``: its reads on each event loop, and its heartbeats in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

import tenure
from tenure.electors.leadership.term import Term
from tenure.testing import FakeCoordinator, eventually
from tests.electors.leadership.support_simulated import STOP, Replica, Service, consume, in_turn, problems_during

pytestmark = [pytest.mark.quick, pytest.mark.shows("U7")]

Run = Callable[[Coroutine[Any, Any, object]], object]
NEEDS_3_11 = pytest.mark.skipif(sys.version_info < (3, 11), reason="tasks count their cancellations since Python 3.11")


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    return lambda main: pytest.importorskip(request.param).run(asyncio.wait_for(main, 60))


class Source:
    """Like a broker's iterator, this one may be read by several tasks."""

    def __init__(self, *items: int) -> None:
        self.queue: asyncio.Queue[int] = asyncio.Queue()
        self.cancellations = 0
        for item in items:
            self.queue.put_nowait(item)

    def __aiter__(self) -> Source:
        return self

    async def __anext__(self) -> int:
        try:
            return await self.queue.get()
        except asyncio.CancelledError:
            self.cancellations += 1
            raise


async def read_all(items: AsyncIterator[int]) -> list[int]:
    found = [item async for item in items]
    # No cancellation may be left over for the code after the loop.
    await asyncio.sleep(0)
    if sys.version_info >= (3, 11):
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling()
    return found


async def let_tasks_run(rounds: int = 5) -> None:
    for _ in range(rounds):
        await asyncio.sleep(0)


def test_it_ends_or_raises_with_its_source(run: Run) -> None:
    async def numbers(error: Exception | None) -> AsyncIterator[int]:
        yield 1
        if error is not None:
            raise error

    async def main() -> None:
        stop = tenure.aio.StopEvent()
        assert await read_all(stop.iterate(numbers(None))) == [1]
        with pytest.raises(ConnectionError):
            await read_all(stop.iterate(numbers(ConnectionError())))

    run(main())


def test_stop_from_any_thread_ends_the_reads_of_all_workers(run: Run) -> None:
    async def main() -> None:
        stop, source = tenure.aio.StopEvent(), Source(1, 2)
        shared = stop.iterate(source)
        workers = asyncio.gather(*(read_all(shared) for _ in range(3)))
        await let_tasks_run()
        await asyncio.to_thread(stop.set)
        assert (await workers, source.cancellations) == ([[1, 2], [], []], 3)

    run(main())


@pytest.mark.parametrize("ending", ["stop", "break"])
def test_body_and_later_code_are_not_interrupted_and_nothing_more_is_read(run: Run, ending: str) -> None:
    async def main() -> None:
        stop, source = tenure.aio.StopEvent(), Source(1, 2)
        async for _ in stop.iterate(source):
            if ending == "break":
                break
            stop.set()
            await let_tasks_run()
        stop.set()
        await let_tasks_run()
        assert (source.queue.qsize(), source.cancellations) == (1, 0)

    run(main())


@pytest.mark.parametrize("item_after", range(-3, 4))
def test_item_that_arrives_together_with_stop_is_handled_or_stays_in_the_source(run: Run, item_after: int) -> None:
    async def main() -> None:
        stop, source = tenure.aio.StopEvent(), Source()
        reading = asyncio.create_task(read_all(stop.iterate(source)))
        await let_tasks_run()
        events: list[Callable[[], None]] = [stop.set, lambda: source.queue.put_nowait(1)]
        events.pop(item_after < 0)()
        await let_tasks_run(abs(item_after))
        events.pop()()
        assert len(await reading) + source.queue.qsize() == 1

    run(main())


def test_item_that_the_source_returns_in_spite_of_the_cancellation_is_handled(run: Run) -> None:
    async def numbers() -> AsyncIterator[int]:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        yield 1
        yield 2

    async def main() -> None:
        stop = tenure.aio.StopEvent()
        asyncio.get_running_loop().call_soon(stop.set)
        assert await read_all(stop.iterate(numbers())) == [1]

    run(main())


@pytest.mark.parametrize("also_stops", [False, pytest.param(True, marks=NEEDS_3_11)])
def test_cancellation_by_somebody_else_is_passed_on(run: Run, also_stops: bool) -> None:
    async def main() -> None:
        stop = tenure.aio.StopEvent()
        reading = asyncio.create_task(read_all(stop.iterate(Source())))
        await let_tasks_run()
        if also_stops:
            stop.set()
        asyncio.get_running_loop().call_soon(reading.cancel)
        await asyncio.wait({reading})
        assert reading.cancelled()

    run(main())


@pytest.mark.parametrize("stops_in", ["read", "body"])
def test_generator_with_a_task_group_has_finished_when_the_loop_ends(run: Run, stops_in: str) -> None:
    anyio = pytest.importorskip("anyio")
    events: list[object] = []

    async def numbers() -> AsyncIterator[int]:
        try:
            async with anyio.create_task_group():
                yield 1
                yield 2
                await asyncio.Event().wait()
        finally:
            await let_tasks_run()
            events.append("closed")

    async def main() -> None:
        stop = tenure.aio.StopEvent()
        async for number in stop.iterate(numbers()):
            events.append(number)
            if number == 2 and stops_in == "body":
                stop.set()
            asyncio.get_running_loop().call_soon(stop.set)
        assert events == [1, 2, "closed"]

    run(main())


@pytest.mark.parametrize(("timeout", "body_s", "calls"), [(5, 4.9, 1), (0.5, 0.4, 1), (5, 7, 2)])
def test_timeout_limits_the_body_but_not_the_wait(service: Service, timeout: float, body_s: float, calls: int) -> None:
    async def numbers() -> AsyncIterator[int]:
        for number in range(5):
            await asyncio.sleep(12.3)
            yield number

    async def work() -> None:
        async for _ in STOP.get().iterate(numbers()):
            await asyncio.sleep(body_s)

    replica = Replica(service, work, timeout=timeout)
    service.wait(35)
    assert len(replica.times) == calls


@pytest.mark.parametrize("tool", ["leader", "supervisor"])
def test_quiet_source_is_no_problem_and_is_handed_over_at_once(service: Service, tool: str) -> None:
    commits = []

    async def work() -> None:
        await read_all(STOP.get().iterate(Source()))
        commits.append(tenure.assert_leader().token)

    first = Replica(service, work, tool, pause=None, timeout=10, late_after=10)
    assert problems_during(service, 130) == {""}
    first.close()
    second = Replica(service, consume, tool, pause=None)
    service.wait(3)
    assert (commits, len(second.times)) == (first.tokens, 1)


@pytest.mark.shows("V10")
@pytest.mark.parametrize("tool", ["leader", "supervisor"])
def test_function_with_a_pause_times_out_while_its_source_does_not_answer(service: Service, tool: str) -> None:
    async def work() -> None:
        await read_all(STOP.get().iterate(Source(1)))

    Replica(service, work, tool, takes_stop=True, pause=1, timeout=5)
    standby = Replica(service, consume, tool, takes_stop=True, pause=1, timeout=5)
    service.wait(30)
    assert standby.times


@pytest.mark.shows("V10")
def test_iterator_can_be_closed_after_a_handover_or_a_break(run: Run) -> None:
    events: list[object] = []

    async def rows() -> AsyncIterator[int]:
        try:
            yield 1
            await asyncio.sleep(3600)
        finally:
            events.append("closed")

    async def main() -> None:
        for breaks in (True, False):
            stop = tenure.aio.StopEvent()
            async with contextlib.aclosing(stop.iterate(rows())) as items:
                async for _ in items:
                    if breaks:
                        break
                    asyncio.get_running_loop().call_soon(stop.set)
            events.append(stop.is_set())

    run(main())
    assert events == ["closed", False, "closed", True]


def test_lost_lease_still_cancels_the_function(service: Service) -> None:
    endings = []

    async def work() -> None:
        try:
            await read_all(STOP.get().iterate(Source()))
        finally:
            endings.append(sys.exc_info()[0])

    Replica(service, in_turn(work, consume)).process.cut_off_until = service.timeline.now + 15
    service.wait(20)
    assert endings == [asyncio.CancelledError]


def test_lost_lease_does_not_interrupt_the_cleanup_of_the_source(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With real threads, the event loop can cancel the function before the I/O thread has set its ``stop``.
    monkeypatch.setattr(Term, "cancel_soon", lambda term: term.over.get_loop().call_soon(term.cancel))
    events = []

    async def numbers() -> AsyncIterator[int]:
        try:
            yield await Source().queue.get()
        finally:
            await asyncio.sleep(0.1)
            events.append("closed")

    async def work() -> None:
        await read_all(STOP.get().iterate(numbers()))

    Replica(service, in_turn(work, consume)).process.cut_off_until = service.timeline.now + 15
    service.wait(20)
    assert events == ["closed"]


def test_heartbeat_that_is_refused_during_a_wait_is_raised(service: Service) -> None:
    left_behind: list[asyncio.Task[list[int]]] = []

    async def work() -> None:
        left_behind.append(asyncio.create_task(read_all(tenure.aio.StopEvent().iterate(Source()))))
        await asyncio.sleep(1)

    Replica(service, work, pause=60)
    service.wait(5)
    assert isinstance(left_behind[0].exception(), tenure.NotLeaderError)


def test_heartbeats_follow_the_manual_clock(tenure_fake: FakeCoordinator) -> None:
    calls = []

    @tenure.aio.leader(tenure_fake, "consumer", timeout=60)
    async def work(stop: tenure.aio.StopEvent) -> None:
        calls.append(tenure.assert_leader().token)
        await read_all(stop.iterate(Source()))

    async def main() -> None:
        async with work:
            await asyncio.to_thread(eventually, lambda: calls, 30)
            for _ in range(4):
                await asyncio.to_thread(tenure_fake.clock.advance, 40)
                # Timers run in order, so this one comes after the iterator's.
                await asyncio.sleep(0.02)
            assert (work.is_leader, len(calls)) == (True, 1)

    asyncio.run(main())
