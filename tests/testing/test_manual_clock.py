"""What advancing a ``ManualClock`` costs, and what it still does without a client's checks of its connection."""

from __future__ import annotations

import asyncio
import threading
from typing import Any
from unittest.mock import patch

import pytest

import tenure
from tenure.cluster.client.link.leader_link import LeaderLink
from tenure.runtime.io_thread import IoThread
from tenure.runtime.waiters import TaskWaiter
from tenure.testing import FakeCoordinator, ManualClock, eventually
from tenure.testing._manual_clock import ManualEnv

pytestmark = pytest.mark.quick

SPAN_S = 600


def spy_on(owner: type, name: str) -> Any:
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@pytest.mark.parametrize("kind", ["leader", "schedule"])
def test_idle_service_costs_about_one_thread_switch_a_second(tenure_fake: FakeCoordinator, kind: str) -> None:
    def has_been_called() -> bool:
        tenure_fake.clock.advance(60)
        return bool(calls)

    calls: list[object] = []
    service: Any
    if kind == "leader":
        service = tenure.leader(tenure_fake, "poller", pause=3600)(lambda: calls.append(None))
    else:
        service = tenure.scheduled(tenure_fake, "report", every=3600)(calls.append)
    with service:
        eventually(has_been_called, 60)
        tenure_fake.clock.advance(60)
        with spy_on(LeaderLink, "_beat") as checks, spy_on(ManualEnv, "settle") as switches:
            tenure_fake.clock.advance(SPAN_S)
    assert checks.call_count == 0
    assert switches.call_count < 1.3 * SPAN_S


def test_advance_starts_no_task_for_a_timer(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=3, auto_extend=True)
    assert lease is not None
    with spy_on(IoThread, "start") as tasks:
        tenure_fake.clock.advance(60)
    assert tasks.call_count == 0
    assert lease.release()


def test_waiter_keeps_its_place_and_gets_a_whole_lease(tenure_fake: FakeCoordinator) -> None:
    granted: list[Any] = []
    tenure_fake.acquire("job", lease_time=SPAN_S)
    waiting = threading.Thread(
        target=lambda: granted.append(tenure_fake.acquire("job", lease_time=30, wait_time=2 * SPAN_S))
    )
    waiting.start()
    eventually(lambda: tenure_fake.state("job").waiters == 1)
    tenure_fake.clock.advance(SPAN_S + 0.1)
    waiting.join()
    assert granted[0].remaining() > 28

    tenure_fake.clock.advance(1)
    with spy_on(LeaderLink, "_beat") as checks:
        tenure_fake.clock.advance(10)
    assert checks.call_count == 0


def test_advance_notices_a_result_for_a_closed_event_loop(tenure_fake: FakeCoordinator) -> None:
    async def new_waiter() -> TaskWaiter:
        return TaskWaiter()

    gone = threading.Event()
    loop = asyncio.new_event_loop()
    waiter = loop.run_until_complete(new_waiter())
    waiter.gone = gone.set
    tenure_fake.state("job")
    tenure_fake._io.call(waiter.finish, None)
    tenure_fake.clock.advance(0)
    assert not gone.is_set()
    loop.close()
    tenure_fake.clock.advance(1)
    assert gone.is_set()


def test_error_in_a_timer_reaches_the_test_and_later_timers_still_fire(tenure_fake: FakeCoordinator) -> None:
    io, fired = tenure_fake._io, threading.Event()
    io.call(io.env.call_later, 1, lambda: 1 / 0)
    io.call(io.env.call_later, 2, fired.set)
    with pytest.raises(ZeroDivisionError):
        tenure_fake.clock.advance(3)
    assert not fired.is_set()
    tenure_fake.clock.advance(3)
    assert fired.is_set()


def test_advance_returns_if_the_io_thread_ends_meanwhile() -> None:
    clock = ManualClock()
    io = IoThread("tenure-fake", lambda loop: ManualEnv(loop, clock))
    io.env.io = io
    io.call(io.env.call_later, 1, io.stop)
    before = clock.now()
    clock.advance(2)
    assert clock.now() == before + 2
