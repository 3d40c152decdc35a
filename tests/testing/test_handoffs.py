"""A ``ManualClock`` waits for the functions that tenure calls, but not for those that block."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any
from unittest.mock import Mock, patch

import pytest

import tenure
from tenure.testing import FakeCoordinator, ManualClock, _handoffs, eventually
from tenure.testing._handoffs import Handoffs
from tenure.testing._manual_clock import START_S

pytestmark = pytest.mark.quick

# Long enough for a clock that does not wait to get ahead.
WORK_S = 0.01


class Work:
    """Notes the simulated time at the end of each call."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self.times: list[float] = []

    def note(self) -> None:
        self.times.append(round(self._clock.now() - START_S, 3))

    def blocking(self) -> None:
        time.sleep(WORK_S)
        self.note()

    async def coroutine(self) -> None:
        await asyncio.sleep(WORK_S)
        self.note()


@pytest.fixture
def work(tenure_fake: FakeCoordinator) -> Work:
    return Work(tenure_fake.clock)


@pytest.fixture(autouse=True)
def overtaken(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """Count the waits that ran out. Unless a test is ``impatient``, a busy machine cannot cause one."""
    monkeypatch.setattr(_handoffs, "PATIENCE_S", 20.0)
    monkeypatch.setattr(_handoffs, "MOMENT_MAX_S", 30.0)
    with patch.object(Handoffs, "_overtake", autospec=True, side_effect=Handoffs._overtake) as spy:
        yield spy


@pytest.fixture
def impatient(overtaken: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_handoffs, "PATIENCE_S", 0.5)


def test_leader_makes_every_call_on_time(tenure_fake: FakeCoordinator, work: Work) -> None:
    with tenure.leader(tenure_fake, "poller", pause=60)(work.blocking):
        tenure_fake.clock.advance(605)
        assert work.times == list(range(0, 601, 60))


def test_asyncio_leader_makes_every_call_on_time(tenure_fake: FakeCoordinator, work: Work) -> None:
    async def main() -> None:
        async with tenure.aio.leader(tenure_fake, "poller", pause=60)(work.coroutine):
            await asyncio.to_thread(tenure_fake.clock.advance, 180)
            assert work.times == [0, 60, 120, 180]

    asyncio.run(main())


def test_own_loop_makes_every_round_on_time(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    def poll(stop: threading.Event) -> None:
        while not stop.wait(60):
            work.blocking()

    with tenure.leader(tenure_fake, "poller")(poll):
        tenure_fake.clock.advance(180)
        assert work.times == [60, 120, 180]
    overtaken.assert_not_called()


def test_own_asyncio_loop_makes_every_round_on_time(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    async def poll(stop: tenure.aio.StopEvent) -> None:
        while not await stop.wait(60):
            await work.coroutine()

    async def main() -> None:
        async with tenure.aio.leader(tenure_fake, "poller")(poll):
            await asyncio.to_thread(tenure_fake.clock.advance, 180)
            assert work.times == [60, 120, 180]

    asyncio.run(main())
    overtaken.assert_not_called()


def test_schedule_makes_every_run(tenure_fake: FakeCoordinator, work: Work) -> None:
    def report(due: datetime) -> None:
        work.blocking()

    with tenure.scheduled(tenure_fake, "report", every=60)(report):
        tenure_fake.clock.advance(60)
        work.times.clear()
        tenure_fake.clock.advance(600)
        assert [round(each - work.times[0]) for each in work.times] == list(range(0, 600, 60))


def test_delayed_run_has_ended_with_all_its_steps(tenure_fake: FakeCoordinator, work: Work) -> None:
    @tenure.job(tenure_fake, "mail")
    def mail(run: tenure.jobs.Run) -> None:
        run.step("first", lambda key: work.blocking())
        run.step("second", lambda key: work.blocking())

    with mail:
        mail.submit("a", delay=1000)
        tenure_fake.clock.advance(3000)
        assert tenure_fake.jobs.run("mail", "a").state == "done"
    assert work.times == pytest.approx([1000, 1000], abs=0.1)


def test_leaders_of_two_coordinators_keep_in_step() -> None:
    clock = ManualClock()
    first, second = Work(clock), Work(clock)
    with (
        FakeCoordinator(clock) as one,
        FakeCoordinator(clock) as two,
        tenure.leader(one, "a", pause=20)(first.blocking),
        tenure.leader(two, "a", pause=30)(second.blocking),
    ):
        clock.advance(60)
        assert (first.times, second.times) == ([0, 20, 40, 60], [0, 30, 60])


def test_wait_for_stop_does_not_hold_up_the_clock(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    def serve(stop: threading.Event) -> None:
        stop.wait()
        work.blocking()

    with tenure.leader(tenure_fake, "server")(serve) as leader:
        tenure_fake.clock.advance(100)
        assert leader.is_leader
        with tenure_fake.outage():
            tenure_fake.clock.advance(30)
            assert len(work.times) == 1
            assert 100 < work.times[0] <= 110
    overtaken.assert_not_called()


def test_wait_for_stop_lasts_while_the_test_mocks_events(tenure_fake: FakeCoordinator, work: Work) -> None:
    def poll(stop: threading.Event) -> None:
        with patch("threading.Event"):
            stop.wait(60)
        work.note()
        stop.wait()

    with tenure.leader(tenure_fake, "poller")(poll):
        tenure_fake.clock.advance(0)
        assert work.times == []
        tenure_fake.clock.advance(100)
        assert work.times == [60]


def test_wait_for_a_lease_does_not_hold_up_the_clock(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    def export() -> None:
        with tenure.Lock(tenure_fake, "table"):
            work.blocking()

    tenure_fake.acquire("table", lease_time=30)
    with tenure.leader(tenure_fake, "exporter", pause=3600)(export):
        tenure_fake.clock.advance(60)
        assert work.times == pytest.approx([30], abs=0.5)
    overtaken.assert_not_called()


def test_function_may_advance_the_clock(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    def slow() -> None:
        tenure_fake.clock.advance(30)
        work.note()

    with tenure.leader(tenure_fake, "slow", pause=3600)(slow):
        tenure_fake.clock.advance(0)
        eventually(lambda: work.times == [30])
    overtaken.assert_not_called()


def test_clock_does_not_wait_for_its_own_event_loop(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    async def main() -> None:
        async with tenure.aio.leader(tenure_fake, "poller", pause=1)(work.coroutine):
            while len(work.times) < 3:
                tenure_fake.clock.advance(1)
                await asyncio.sleep(0.001)

    asyncio.run(main())
    overtaken.assert_not_called()


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["leader", "job"])
def test_blocked_function_is_waited_for_only_once(tenure_fake: FakeCoordinator, overtaken: Mock, kind: str) -> None:
    began, go_on = threading.Event(), threading.Event()

    def block() -> None:
        began.set()
        go_on.wait()

    service: Any
    if kind == "leader":
        service = tenure.leader(tenure_fake, "blocked", pause=3600)(block)
    else:
        service = tenure.job(tenure_fake, "blocked")(lambda run: block())
        service.submit("a")
    with service:
        began.wait()
        for _ in range(3):
            tenure_fake.clock.advance(20)
        go_on.set()
    assert overtaken.call_count == 1


@pytest.mark.usefixtures("impatient")
def test_loop_in_real_time_times_out_only_when_it_hangs(tenure_fake: FakeCoordinator, overtaken: Mock) -> None:
    hangs = threading.Event()

    def consume(stop: threading.Event) -> None:
        while not hangs.wait(WORK_S):
            tenure.heartbeat()
        eventually(stop.is_set)

    with tenure.leader(tenure_fake, "consumer", timeout=10)(consume) as leader:
        tenure_fake.clock.advance(100)
        assert leader.is_leader
        hangs.set()
        tenure_fake.clock.advance(12)
        assert not leader.is_leader


@pytest.mark.usefixtures("impatient")
def test_blocked_event_loop_is_waited_for_only_once(tenure_fake: FakeCoordinator, work: Work, overtaken: Mock) -> None:
    async def main() -> None:
        async with tenure.aio.leader(tenure_fake, "poller", pause=10)(work.coroutine):
            advancing = threading.Thread(target=tenure_fake.clock.advance, args=(60,))
            advancing.start()
            advancing.join()

    asyncio.run(main())
    assert overtaken.call_count == 1


def test_leader_without_a_pause_lets_time_pass(tenure_fake: FakeCoordinator, work: Work) -> None:
    with tenure.leader(tenure_fake, "busy", pause=0)(work.note):
        tenure_fake.clock.advance(10)
        assert work.times[0] == 0
        assert tenure_fake.clock.now() == START_S + 10


def test_clock_waits_only_for_the_first_call_without_a_pause(
    tenure_fake: FakeCoordinator, work: Work, overtaken: Mock
) -> None:
    go_on = threading.Event()

    def consume() -> None:
        if work.times:
            go_on.wait()
        work.blocking()

    with tenure.leader(tenure_fake, "consumer", pause=0)(consume):
        tenure_fake.clock.advance(10)
        go_on.set()
    assert work.times[0] == 0
    overtaken.assert_not_called()


@pytest.mark.parametrize("pause", [0, 0.05])
def test_leader_with_short_pauses_does_not_time_out(tenure_fake: FakeCoordinator, work: Work, pause: float) -> None:
    with tenure.leader(tenure_fake, "consumer", pause=pause, timeout=10)(work.blocking) as leader:
        tenure_fake.clock.advance(300)
        assert leader.is_leader


def test_loop_with_short_waits_does_not_time_out(tenure_fake: FakeCoordinator) -> None:
    def consume(stop: threading.Event) -> None:
        while not stop.wait(0.01):
            tenure.heartbeat()

    with tenure.leader(tenure_fake, "consumer", timeout=10)(consume) as leader:
        tenure_fake.clock.advance(600)
        assert leader.is_leader


def test_clock_waits_only_for_the_first_call_for_a_key(tenure_fake: FakeCoordinator, overtaken: Mock) -> None:
    calls: list[str] = []
    go_on = threading.Event()

    def total(key: str) -> None:
        calls.append(key)
        if len(calls) > 1:
            go_on.wait()

    def has_called_twice() -> bool:
        tenure_fake.clock.advance(1)
        return len(calls) > 1

    with tenure.Supervisor(tenure_fake, lambda: ["acme"], total, name="totals", pause=0.01):
        eventually(has_called_twice, 60)
        tenure_fake.clock.advance(10)
        go_on.set()
    overtaken.assert_not_called()


def test_event_loop_that_keeps_sending_requests_lets_time_pass(tenure_fake: FakeCoordinator, overtaken: Mock) -> None:
    async def ask() -> None:
        while True:
            await tenure_fake.aio.state("job")

    async def main() -> None:
        asking = asyncio.create_task(ask())
        await asyncio.sleep(0.01)
        await asyncio.to_thread(tenure_fake.clock.advance, 10)
        asking.cancel()

    with patch.object(Handoffs, "_iterate", autospec=True, side_effect=Handoffs._iterate) as iterations:
        asyncio.run(main())
    assert iterations.call_count < 2 * _handoffs.LOOP_CHECKS_MAX * _handoffs.LOOP_ITERATIONS


def test_job_that_submits_itself_lets_time_pass(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_handoffs, "MOMENT_MAX_S", 0.1)

    @tenure.job(tenure_fake, "again")
    def again(run: tenure.jobs.Run, number: int) -> None:
        again.submit(number + 1, number + 1)

    with again:
        again.submit(0, 0)
        tenure_fake.clock.advance(10)
    assert tenure_fake.clock.now() == START_S + 10
