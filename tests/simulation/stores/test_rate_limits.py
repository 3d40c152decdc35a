"""Processes that share a rate limit on a store, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.runtime.errors import Indeterminate, LockTimeout, Unavailable
from tenure.stores import Swap
from tests.simulation.elections.world import Machines

pytestmark = pytest.mark.shows("V43")


class Callers(Machines):
    """Records the limit's successful writes, and when each call was asked for and when it began."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, on_store=True)
        self.calls: list[tuple[float, float, str]] = []
        self.written: list[int] = []
        self.requests = 0
        self.loses_responses = 0
        self._working = self.server._execute
        self.server._execute = self.execute

    @property
    def server(self) -> Any:
        return self._server

    def execute(self, process: object, request: Any) -> Any:
        answer = self._working(process, request)
        if getattr(request, "key", "") == "n/api":
            self.requests += 1
            if isinstance(request, Swap) and request.new and answer[0]:
                self.written.append(len(request.new.value))
                if self.loses_responses:
                    self.loses_responses -= 1
                    return Indeterminate("the connection was lost")
        return answer

    async def call(self, limit: tenure.aio.Limit, name: str = "") -> bool:
        asked = self.timeline.now
        try:
            async with limit:
                self.calls.append((asked, self.timeline.now, name))
        except (LockTimeout, Unavailable, Indeterminate):
            return False
        return True

    def keep_calling(self, name: str, tasks: int, pause_s: float, **options: Any) -> None:
        async def repeat() -> None:
            while True:
                is_admitted = await self.call(limit, name)
                await asyncio.sleep(pause_s if is_admitted else 0.3)

        process, coordinator = self.connect(name)
        limit = tenure.aio.Limit(coordinator, "api", **options)
        for _ in range(tasks):
            process.spawn(repeat())

    def run_until(self, seconds: float) -> None:
        while self.timeline.now < seconds:
            self.timeline.step()


@pytest.fixture(params=range(3))
def callers(request: pytest.FixtureRequest) -> Iterator[Callers]:
    with contextlib.closing(Callers(request.param)) as callers:
        yield callers


@pytest.mark.parametrize("at_most", [20, 200])
@pytest.mark.quick
def test_call_is_one_small_write(callers: Callers, at_most: int) -> None:
    async def fill() -> None:
        for _ in range(at_most):
            assert await callers.call(limit)
            await asyncio.sleep(callers.timeline.random.uniform(0, 3000 / at_most))

    process, coordinator = callers.connect("a-usual-host-name:12345")
    limit = tenure.aio.Limit(coordinator, "api", at_most, per=3600, wait_time=0)
    callers.complete(process.spawn(fill()))
    assert len(callers.written) == at_most
    assert max(callers.written) < 4500
    # The other requests read the store's clock.
    assert callers.requests < at_most + 30
    process, coordinator = callers.connect("new")
    limit = tenure.aio.Limit(coordinator, "api", at_most, per=3600, wait_time=0)
    assert not callers.complete(process.spawn(callers.call(limit)))


@pytest.mark.quick
def test_callers_that_have_to_wait_write_little(callers: Callers) -> None:
    callers.keep_calling("a-usual-host-name:12345", 4, 0.0, at_most=20, per=1)
    callers.run_until(10)
    assert len(callers.calls) >= 180
    assert sum(callers.written) / len(callers.calls) < 5000


@pytest.mark.parametrize("at_most", [1, 3, 10])
@pytest.mark.full
def test_busy_limit_admits_its_rate_and_no_more(callers: Callers, at_most: int) -> None:
    for name in "abc":
        callers.keep_calling(name, 2, 0.0, at_most=at_most, per=2)
    callers.run_until(30)
    starts = [began for _, began, _ in callers.calls]
    assert min(late - early for early, late in zip(starts, starts[at_most:], strict=False)) > 2 * 0.99
    assert len(starts) >= 12 * at_most
    assert {name for _, _, name in callers.calls} == set("abc")


@pytest.mark.full
def test_rate_holds_with_lost_messages_wrong_clocks_and_kills(callers: Callers) -> None:
    options = {"at_most": 8, "per": 10, "wait_time": 0}
    callers.server._network.loss = 0.05
    for number in range(12):
        callers.keep_calling(f"p{number}", 1, 0.3, **options)
        callers.processes[-1].wall_ahead = callers.timeline.random.choice((0.0, 0.0, 60.0, -60.0))
        callers.run_until(5 * (number + 1))
        if number >= 2:
            callers.processes[number - 2].kill()
    callers.server._network.loss = 0.0
    callers.run_until(120)
    for since, _, _ in callers.calls:
        assert sum(since <= asked and began < since + 10 * 0.99 for asked, began, _ in callers.calls) <= 8
    assert sum(began >= 80 for _, began, _ in callers.calls) >= 3 * 8


@pytest.mark.parametrize("at_most", [1, 10])
@pytest.mark.quick
def test_call_whose_response_is_lost_takes_one_slot(callers: Callers, at_most: int) -> None:
    process, coordinator = callers.connect("a")
    limit = tenure.aio.Limit(coordinator, "api", at_most, per=3600, wait_time=0)
    for _ in range(at_most):
        callers.loses_responses = 1
        assert callers.complete(process.spawn(callers.call(limit)))
    assert not callers.complete(process.spawn(callers.call(limit)))


@pytest.mark.quick
@pytest.mark.parametrize("slow_writes", [1, 100])
def test_period_of_a_call_begins_after_a_slow_write(callers: Callers, slow_writes: int) -> None:
    def send_slowly(process: Any, requests: list[Any], answer: Any) -> None:
        is_write = any(isinstance(each, Swap) and each.key == "n/api" for each in requests)
        delay_s = delays.pop() if is_write and process.name == "slow" and delays else 0
        callers.timeline.at(delay_s, send, process, requests, answer)

    send, delays = callers.server.send, [2.0] * slow_writes
    callers.server.send = send_slowly
    for name in ("slow", "next"):
        process, coordinator = callers.connect(name)
        assert callers.complete(process.spawn(callers.call(tenure.aio.Limit(coordinator, "api", 1, per=3))))
        if name == "slow":
            assert len(callers.written) == 2
    (_, first, _), (_, second, _) = callers.calls
    # If the second write is slow too, the call begins anyway, that much later than its period.
    assert second - first > (3 * 0.99 if slow_writes < 100 else 3 - 2.0)


@pytest.mark.quick
def test_watch_sees_every_call_of_a_lightly_used_limit(callers: Callers) -> None:
    async def watch_bursts() -> list[Any]:
        async def collect() -> None:
            async for event in watch:
                events.append(event)

        events: list[Any] = []
        async with await coordinator.watch("") as watch:
            collecting = asyncio.create_task(collect())
            for calls in (6, 6, 1):
                for _ in range(calls):
                    assert await callers.call(limit)
                await asyncio.sleep(10)
            collecting.cancel()
        return events

    process, coordinator = callers.connect("a")
    limit = tenure.aio.Limit(coordinator, "api", 20, per=2)
    events = callers.complete(process.spawn(watch_bursts()))
    assert sum(getattr(each, "kind", "") == "granted" for each in events) == 13
    assert all(each.token for each in events)


@pytest.mark.quick
def test_new_process_knows_which_calls_have_expired(callers: Callers) -> None:
    async def count(limit: tenure.aio.Limit, most: int) -> int:
        return sum([await callers.call(limit) for _ in range(most)])

    counts = []
    for at, most in [(0, 4), (50, 10), (98, 10), (103, 10), (148, 10), (153, 10)]:
        process, coordinator = callers.connect(f"p{at}")
        callers.complete(process.spawn(asyncio.sleep(at - callers.timeline.now)))
        limit = tenure.aio.Limit(coordinator, "api", 10, per=100, wait_time=0)
        counts.append(callers.complete(process.spawn(count(limit, most))))
    assert counts == [4, 6, 0, 4, 0, 6]


@pytest.mark.quick
def test_call_that_is_cancelled_before_it_starts_leaves_its_slot_free(callers: Callers) -> None:
    process, coordinator = callers.connect("a")
    limit = tenure.aio.Limit(coordinator, "api", 1, per=3600, wait_time=0)
    call = process.spawn(callers.call(limit))
    while not callers.written:
        callers.timeline.step()
    process.call_soon(call.cancel)
    callers.complete(process.spawn(asyncio.sleep(1)))
    assert [callers.complete(process.spawn(callers.call(limit))) for _ in range(2)] == [True, False]
