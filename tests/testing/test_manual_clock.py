"""What advancing a ``ManualClock`` costs, and what it still does without the checks and polls that it skips."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import pytest

import tenure
import tenure.aio
from tenure.cluster.client.link.dispatcher import Dispatcher
from tenure.cluster.client.link.leader_link import LeaderLink
from tenure.electors.reports.reading import read_reports
from tenure.electors.reports.records import HEARTBEAT_S
from tenure.electors.reports.step_downs import STEP_DOWN_POLL_S, request_step_down
from tenure.runtime.io_thread import IoThread
from tenure.runtime.steps import without_loop
from tenure.runtime.waiters import TaskWaiter
from tenure.testing import FakeCoordinator, ManualClock, eventually
from tenure.testing._manual_clock import ManualEnv
from tenure.testing._renewals import DirectRenewals

pytestmark = pytest.mark.quick

SPAN_S = 600
HOUR_S = 3600


def spy_on(owner: type, name: str) -> Any:
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def hourly(coordinator: FakeCoordinator, kind: str, calls: list[float]) -> Any:
    def note() -> None:
        calls.append(coordinator.clock.now())

    if kind == "leader":
        return tenure.leader(coordinator, "hourly", pause=HOUR_S)(note)
    if kind == "schedule":
        return tenure.scheduled(coordinator, "hourly", every=HOUR_S)(lambda due: note())

    def loop(stop: threading.Event) -> None:
        while not stop.wait(HOUR_S):
            note()

    return tenure.leader(coordinator, "hourly")(loop)


@pytest.mark.parametrize("kind", ["leader", "schedule", "loop"])
def test_idle_hour_takes_few_polls_and_thread_switches(tenure_fake: FakeCoordinator, kind: str) -> None:
    calls: list[float] = []
    with hourly(tenure_fake, kind, calls):
        tenure_fake.clock.advance(HOUR_S)
        with (
            spy_on(LeaderLink, "_beat") as checks,
            spy_on(ManualEnv, "settle") as switches,
            spy_on(Dispatcher, "start") as requests,
            spy_on(ManualEnv, "_fire") as timers,
        ):
            tenure_fake.clock.advance(2 * HOUR_S)
        assert tenure_fake.problems() == []
    assert [calls[-1] - calls[-2], calls[-2] - calls[-3]] == pytest.approx([HOUR_S, HOUR_S], abs=0.1)
    # Without the savings, these are over 5,000, 12,000, 4,000 and 4,000.
    assert checks.call_count == 0
    assert switches.call_count < 50
    assert requests.call_count < 600
    assert timers.call_count < 1000


@pytest.mark.parametrize("kind", ["leader", "schedule", "loop"])
def test_idle_hour_with_asyncio_takes_few_timers_and_thread_switches(tenure_fake: FakeCoordinator, kind: str) -> None:
    calls = []

    async def note(due: object = None) -> None:
        calls.append(tenure_fake.clock.now())

    async def loop(stop: Any) -> None:
        while not await stop.wait(HOUR_S):
            await note()

    services: dict[str, Any] = {
        "leader": lambda: tenure.aio.leader(tenure_fake.aio, "hourly", pause=HOUR_S)(note),
        "schedule": lambda: tenure.aio.scheduled(tenure_fake.aio, "hourly", every=HOUR_S)(note),
        "loop": lambda: tenure.aio.leader(tenure_fake.aio, "hourly")(loop),
    }

    async def main() -> None:
        async with services[kind]():
            await asyncio.to_thread(tenure_fake.clock.advance, HOUR_S)
            with spy_on(ManualEnv, "settle") as switches, spy_on(ManualEnv, "_fire") as timers:
                await asyncio.to_thread(tenure_fake.clock.advance, 2 * HOUR_S)
        assert switches.call_count < 50
        assert timers.call_count < 1000

    asyncio.run(main())
    assert [calls[-1] - calls[-2], calls[-2] - calls[-3]] == pytest.approx([HOUR_S, HOUR_S], abs=0.1)


def test_event_loop_that_blocks_after_a_quiet_time_is_reported(tenure_fake: FakeCoordinator) -> None:
    async def idle(stop: Any) -> None:
        await stop.wait()

    def advance_and_look() -> list[Any]:
        tenure_fake.clock.advance(SPAN_S)
        return tenure_fake.problems()

    async def main() -> None:
        async with tenure.aio.leader(tenure_fake.aio, "idle")(idle):
            assert await asyncio.to_thread(advance_and_look) == []
            with ThreadPoolExecutor() as pool:
                problems = pool.submit(advance_and_look).result()
            assert "event loop is blocked" in str(problems)

    asyncio.run(main())


@pytest.mark.parametrize("limit", ["timeout", "late_after"])
def test_clock_does_not_outrun_the_heartbeats_of_a_task(tenure_fake: FakeCoordinator, limit: str) -> None:
    calls = []

    async def beat() -> None:
        while True:
            tenure.heartbeat()
            await asyncio.sleep(0)

    async def work(stop: Any) -> None:
        calls.append(asyncio.create_task(beat()))
        await stop.wait()
        calls[-1].cancel()

    async def main() -> None:
        options: dict[str, Any] = {limit: 30}
        async with tenure.aio.leader(tenure_fake.aio, "busy", **options)(work):
            with spy_on(DirectRenewals, "renew") as skips:
                await asyncio.to_thread(tenure_fake.clock.advance, 200)
            assert await asyncio.to_thread(tenure_fake.problems) == []
        assert (len(calls), skips.call_count) == (1, 0)

    asyncio.run(main())


def test_event_loop_keeps_running_while_a_failed_leader_pauses(tenure_fake: FakeCoordinator) -> None:
    async def fail() -> None:
        raise ValueError

    async def main() -> None:
        async with tenure.aio.leader(tenure_fake.aio, "failing", pause=HOUR_S)(fail):
            await asyncio.to_thread(tenure_fake.clock.advance, 1)
            with spy_on(ManualEnv, "settle") as switches:
                await asyncio.to_thread(tenure_fake.clock.advance, 100)
        assert switches.call_count >= 90

    asyncio.run(main())


def test_long_lease_is_renewed_no_earlier_in_a_quiet_time(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=HOUR_S, auto_extend=True)
    assert lease is not None
    with hourly(tenure_fake, "leader", []):
        tenure_fake.clock.advance(1000)
    assert lease.remaining() < HOUR_S - 1000


def test_leader_sees_a_current_report_and_lease_after_a_quiet_hour(tenure_fake: FakeCoordinator) -> None:
    seen = []

    def look() -> None:
        elections, now = without_loop(read_reports(tenure_fake._requests("elections"), "hourly"))
        for _, header in elections["hourly"].running:
            seen.append((now - header.at <= HEARTBEAT_S, header.resumed, tenure.assert_leader().confidence))

    with tenure.leader(tenure_fake, "hourly", pause=HOUR_S)(look):
        tenure_fake.clock.advance(1)
        seen.clear()
        tenure_fake.clock.advance(2 * HOUR_S)
    assert seen == [(True, 0.0, "held")] * 2


def test_leader_steps_down_after_a_quiet_time(tenure_fake: FakeCoordinator) -> None:
    first: list[float] = []
    second: list[float] = []
    with hourly(tenure_fake, "leader", first):
        tenure_fake.clock.advance(SPAN_S)
        with hourly(tenure_fake, "leader", second):
            tenure_fake.clock.advance(1)
            without_loop(request_step_down(tenure_fake, "hourly"))
            asked_at = tenure_fake.clock.now()
            tenure_fake.clock.advance(100)
            assert second[0] - asked_at <= STEP_DOWN_POLL_S + 1


def test_outage_after_a_quiet_time_ends_the_lease_on_time(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=SPAN_S, auto_extend=True)
    assert lease is not None
    tenure_fake.clock.advance(HOUR_S)
    left_s = lease.remaining()
    with tenure_fake.outage():
        tenure_fake.clock.advance(left_s - 0.01)
        assert not lease.lost.is_set()
        tenure_fake.clock.advance(0.02)
        assert lease.lost.is_set()


def test_lease_is_not_renewed_during_a_quiet_outage(tenure_fake: FakeCoordinator) -> None:
    with tenure.leader(tenure_fake, "hourly", pause=HOUR_S, lease_time=SPAN_S)(lambda: None) as leader:
        tenure_fake.clock.advance(1)
        assert leader.is_leader
        with tenure_fake.outage():
            tenure_fake.clock.advance(SPAN_S + 100)
            assert not leader.is_leader


def test_leases_of_different_lengths_last_through_a_quiet_time(tenure_fake: FakeCoordinator) -> None:
    lengths_s = [2, 10, SPAN_S]
    leases = [tenure_fake.acquire(f"job-{each}", lease_time=each, auto_extend=True) for each in lengths_s]
    with hourly(tenure_fake, "loop", []):
        tenure_fake.clock.advance(HOUR_S)
    for lease, length_s in zip(leases, lengths_s, strict=True):
        assert lease is not None
        assert length_s / 2 < lease.remaining() <= length_s


def test_call_times_out_in_a_quiet_time_on_time(tenure_fake: FakeCoordinator) -> None:
    lasted_s = []

    def hang(stop: threading.Event) -> None:
        began = tenure_fake.clock.now()
        stop.wait()
        lasted_s.append(tenure_fake.clock.now() - began)

    with tenure.leader(tenure_fake, "hanging", timeout=SPAN_S)(hang):
        tenure_fake.clock.advance(SPAN_S + 400)
    assert lasted_s[0] == pytest.approx(SPAN_S, abs=2)


def test_call_that_hangs_in_a_quiet_time_is_reported_on_time(tenure_fake: FakeCoordinator) -> None:
    def hang(stop: threading.Event) -> None:
        stop.wait()

    with tenure.leader(tenure_fake, "hanging", pause=1, late_after=SPAN_S)(hang):
        tenure_fake.clock.advance(HOUR_S)
        elections, now = without_loop(read_reports(tenure_fake._requests("elections"), "hanging"))
        assert now - elections["hanging"].entry.hang_since == pytest.approx(HOUR_S - SPAN_S, abs=2)


def test_polls_go_on_while_a_lease_without_a_holder_may_expire(tenure_fake: FakeCoordinator) -> None:
    lease = tenure_fake.acquire("job", lease_time=HOUR_S, min_lease_time=HOUR_S)
    assert lease is not None
    lease.release()
    with hourly(tenure_fake, "leader", []), spy_on(Dispatcher, "start") as requests:
        tenure_fake.clock.advance(SPAN_S)
    assert requests.call_count >= SPAN_S / STEP_DOWN_POLL_S


def test_old_runs_are_deleted_in_a_quiet_time(tenure_fake: FakeCoordinator) -> None:
    with tenure.job(tenure_fake, "mail", retention=HOUR_S)(lambda run: None) as mail:
        assert mail.submit("a")
        tenure_fake.clock.advance(2 * HOUR_S)
        assert not list(tenure_fake.jobs.runs("mail"))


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
    io.env.attach(io)
    io.call(io.env.call_later, 1, io.stop)
    before = clock.now()
    clock.advance(2)
    assert clock.now() == before + 2
