"""The next call and the release wait for the tasks that a failed coroutine has left running."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextvars import Context
from typing import Any

import pytest

import tenure
from tenure.electors.leadership.leftovers import Leftovers
from tenure.runtime.task_context import context_of
from tenure.testing import FakeCoordinator, eventually
from tests.electors.leadership.support import NAME
from tests.electors.leadership.support_simulated import STOP, Replica, Service, consume, fail, in_turn, succeed

pytestmark = [pytest.mark.quick, pytest.mark.shows("V8")]

BOTH_TOOLS = pytest.mark.parametrize("tool", ["leader", "supervisor"])


class Outbox:
    """Ten messages that take three seconds each. The first attempt to send message 0 fails at once."""

    def __init__(self) -> None:
        self.unsent = set(range(10))
        self.attempts = Counter[int]()

    async def send(self, message: int) -> None:
        self.attempts[message] += 1
        if message == 0 and self.attempts[0] == 1:
            raise OSError("connection reset")
        await asyncio.sleep(3)
        self.unsent.discard(message)

    async def relay(self) -> None:
        await asyncio.gather(*map(self.send, sorted(self.unsent)))


@BOTH_TOOLS
@pytest.mark.parametrize("then", ["same process", "standby", "shutdown"])
def test_no_message_of_a_failed_gather_is_sent_twice(service: Service, tool: str, then: str) -> None:
    outbox = Outbox()
    # After a success, a leader repeats a failed call itself. Otherwise it hands over.
    first = Replica(service, outbox.relay if then == "standby" else in_turn(succeed, outbox.relay), tool, pause=1)
    if then != "same process":
        Replica(service, outbox.relay, tool, pause=1)
    if then == "shutdown":
        while not outbox.attempts:
            service.wait(0.1)
        first.close()
    service.wait(20)
    assert not outbox.unsent
    assert outbox.attempts == Counter([0, *range(10)])


@BOTH_TOOLS
def test_task_of_a_pool_delays_one_call_by_the_lease_time_and_is_no_hang(service: Service, tool: str) -> None:
    pool: list[asyncio.Task[None]] = []

    async def connect_and_fail() -> None:
        pool.append(asyncio.create_task(asyncio.sleep(3600)))
        await fail()

    replica = Replica(service, in_turn(succeed, connect_and_fail, succeed, fail, succeed), tool, pause=1, timeout=5)
    for _ in range(30):
        service.wait(1)
        assert service.problems() == []
    assert replica.gaps()[:5] == [1, 10, 1, 1, 1]
    assert len(set(replica.tokens)) == 1
    assert not pool[0].done()


def test_sibling_loops_see_stop_at_once(service: Service) -> None:
    async def fail_soon() -> None:
        await asyncio.sleep(2)
        await fail()

    first = Replica(service, in_turn(lambda: asyncio.gather(fail_soon(), STOP.get().wait()), consume))
    standby = Replica(service, consume)
    service.wait(3)
    assert standby.times[0] - first.times[0] < 3


def test_lost_lease_ends_the_wait(service: Service) -> None:
    replica = Replica(service, lambda: asyncio.gather(fail(), asyncio.sleep(3600)), lease_time=100)
    closing = replica.process.spawn(replica.runner.close())
    service.wait(5)
    assert not closing.done()
    service.do(service.coordinator.revoke(NAME))
    service.wait(2)
    assert closing.done()


def test_wait_follows_the_manual_clock(tenure_fake: FakeCoordinator) -> None:
    calls: list[asyncio.Task[None]] = []

    @tenure.aio.leader(tenure_fake, NAME, pause=1, lease_time=3600)
    async def work() -> None:
        calls.append(asyncio.create_task(asyncio.sleep(3600)))
        if len(calls) == 2:
            await fail()

    def has_retried() -> bool:
        tenure_fake.clock.advance(600)
        return len(calls) > 2

    async def main() -> None:
        async with work:
            await asyncio.to_thread(eventually, has_retried, 30)

    asyncio.run(main())


@pytest.mark.full
def test_keys_that_fail_together_share_their_scans(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan: Any = Leftovers._scan
    scans, calls = list[object](), Counter[int]()
    monkeypatch.setattr(Leftovers, "_scan", lambda self: scans.append(scan(self)))

    async def work(key: int) -> None:
        calls[key] += 1
        if calls[key] == 1:
            await asyncio.gather(fail(), asyncio.sleep(0.5))

    async def main() -> None:
        async with tenure.aio.Supervisor(tenure_local, lambda: range(3000), work, name=NAME, pause=60):
            await asyncio.to_thread(eventually, lambda: calls.total() >= 6000, 120)

    asyncio.run(main())
    assert set(calls.values()) == {2}
    assert len(scans) < 600


def test_task_that_is_written_in_python_may_have_an_empty_context() -> None:
    async def main() -> None:
        # nest_asyncio makes all tasks like this one.
        task = Context().run(asyncio.tasks._PyTask, succeed())  # type: ignore[attr-defined]
        assert context_of(task) is task._context
        await task

    asyncio.run(main())
