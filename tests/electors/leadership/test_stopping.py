"""When and how a planned handover ends a call, in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
import sys

import pytest

import tenure
from tenure.electors.leadership.refusals import REFUSED_HEARTBEATS_MAX
from tenure.electors.leadership.stopping import CallRules, stop_times
from tenure.electors.reports.status import request_step_down
from tests.electors.leadership.support import NAME
from tests.electors.leadership.support_simulated import (
    STOP,
    Replica,
    Service,
    consume,
    fail,
    in_turn,
    is_stopped,
    problems_during,
    succeed,
)
from tests.simulation.elections.worker import hang_for

BOTH_TOOLS = pytest.mark.parametrize("tool", ["leader", "supervisor"])


@pytest.mark.parametrize(("call_s", "handover_s"), [(6, 6), (60, 10)])
def test_closing_lets_a_repeated_call_finish_or_stops_it_at_a_heartbeat(
    service: Service, caplog: pytest.LogCaptureFixture, call_s: int, handover_s: int
) -> None:
    first = Replica(service, lambda: consume(call_s), pause=0)
    second = Replica(service, succeed, pause=60)
    first.close()
    service.wait(15)
    assert handover_s <= second.times[0] - first.times[0] < handover_s + 2
    assert len(first.times) == 1
    assert "work_failed" not in caplog.text


@pytest.mark.quick
@pytest.mark.parametrize(
    ("pause", "timeout", "is_closing", "began_at", "heartbeat_at", "due_at", "cancel_at"),
    [
        # Endless calls.
        (None, None, True, -1000, -1000, 100, 110),
        (None, None, False, 0, 105, 100, 115),
        (None, 60, False, 0, 99, 100, 161),
        (None, 60, True, 0, 41, 100, 103),
        # Repeated calls that are wanted elsewhere.
        (1, None, False, 96, 96, 106, 698),
        (1, None, False, 0, 99, 100, 701),
        (1, 60, False, 96, 99, 156, 161),
        # Repeated calls at a shutdown.
        (1, None, True, 96, 96, 106, 110),
        (1, None, True, 96, 105, 106, 115),
        (1, 60, True, 96, 99, 106, 161),
        (1, 5, True, 96, 99, 101, 106),
    ],
)
def test_when_a_call_is_stopped_if_that_is_asked_at_100(
    pause: int | None,
    timeout: int | None,
    is_closing: bool,
    began_at: int,
    heartbeat_at: int,
    due_at: float,
    cancel_at: float,
) -> None:
    rules = CallRules(pause, timeout, late_after_s=600)
    times = stop_times(rules, is_closing=is_closing, asked_at=100, began_at=began_at, heartbeat_at=heartbeat_at)
    assert times == (due_at, cancel_at)


@pytest.mark.shows("Q1", "Q2")
@pytest.mark.parametrize(
    ("batch_s", "timeout", "ending", "handover_s"),
    [(50, 60, None, 50), (10, None, None, 10), (12, None, asyncio.CancelledError, 11)],
)
def test_endless_coroutine_finishes_its_step_or_is_cancelled(
    service: Service, batch_s: int, timeout: int | None, ending: type | None, handover_s: int
) -> None:
    endings = []

    async def work() -> None:
        try:
            while not is_stopped():
                await asyncio.sleep(batch_s)
                tenure.heartbeat()
        finally:
            endings.append(sys.exc_info()[0])

    first = Replica(service, work, timeout=timeout)
    second = Replica(service, consume)
    first.close()
    service.wait(55)
    assert (endings, round(second.times[0] - first.times[0])) == ([ending], handover_s)


@pytest.mark.parametrize(("call_s", "is_cancelled"), [(9, False), (25, True)])
def test_cancellation_at_a_shutdown_is_logged(
    service: Service, caplog: pytest.LogCaptureFixture, call_s: int, is_cancelled: bool
) -> None:
    Replica(service, lambda: asyncio.sleep(call_s), pause=1).close()
    service.wait(15)
    assert [each.split()[0] for each in caplog.messages] == ["work.cancelled"] * is_cancelled


def test_log_names_a_silent_coroutine_before_it_is_cancelled(
    service: Service, caplog: pytest.LogCaptureFixture
) -> None:
    async def serve_forever() -> None:
        await asyncio.Event().wait()

    first = Replica(service, serve_forever)
    second = Replica(service, consume)
    first.close()
    service.wait(8)
    assert not caplog.text
    service.wait(3)
    assert second.runner.is_leader
    assert "make the function return when stop is set" in caplog.text
    assert ", in serve_forever\n" in caplog.text


@BOTH_TOOLS
@pytest.mark.parametrize("pause", [None, 1])
def test_shutdown_waits_without_an_alarm_for_a_step_that_the_timeout_allows(
    service: Service, tool: str, pause: int | None
) -> None:
    finished = []

    async def work() -> None:
        try:
            await asyncio.sleep(100)
            finished.append(service.timeline.now)
            tenure.heartbeat()
        finally:
            await asyncio.sleep(5)

    first = Replica(service, work, tool, pause=pause, timeout=300)
    first.close()
    second = Replica(service, consume, tool, pause=pause, timeout=300)
    assert problems_during(service, 115) == {""}
    assert [each < second.times[0] for each in finished] == [True]


def test_call_that_ignores_a_handover_is_reported_before_its_timeout(service: Service) -> None:
    async def work() -> None:
        try:
            await consume()
        finally:
            await hang_for(200)

    Replica(service, work, timeout=300).close()
    assert problems_during(service, 55) == {""}
    service.wait(15)
    assert service.problems() == ["hung"]


@pytest.mark.shows("Q3")
@BOTH_TOOLS
def test_handover_also_ends_a_gathered_loop_that_sends_no_heartbeats(service: Service, tool: str) -> None:
    flushes = []

    async def flush() -> None:
        while True:
            await asyncio.sleep(1)
            flushes.append(service.timeline.now)

    first = Replica(service, lambda: asyncio.gather(consume(), flush()), tool, pause=None)
    service.wait(5)
    first.close()
    second = Replica(service, consume, tool, pause=None)
    service.wait(20)
    assert flushes[-1] <= second.times[0]


@pytest.mark.shows("S6")
@BOTH_TOOLS
@pytest.mark.parametrize("pause", [None, 1])
def test_loop_that_catches_every_exception_begins_no_further_step(
    service: Service, tool: str, pause: int | None
) -> None:
    steps = []

    async def loop() -> None:
        while not is_stopped():
            with contextlib.suppress(Exception):
                steps.append(service.timeline.now)
                await asyncio.sleep(20)
                tenure.heartbeat()

    first = Replica(service, loop, tool, pause=pause, timeout=60)
    first.close()
    second = Replica(service, consume, tool, pause=pause, timeout=60)
    assert problems_during(service, 25) == {""}
    assert len(steps) == 1
    assert second.times[0] >= steps[0] + 20


@BOTH_TOOLS
@pytest.mark.parametrize("timeout", [None, 30])
def test_loop_that_ignores_stop_keeps_its_lease_and_is_reported(
    service: Service, caplog: pytest.LogCaptureFixture, tool: str, timeout: int | None
) -> None:
    async def work() -> None:
        while True:
            await asyncio.sleep(5)
            tenure.heartbeat()

    Replica(service, work, tool, pause=None, timeout=timeout).close()
    second = Replica(service, consume, tool, pause=None)
    service.wait(10)
    assert f"{tool}.stop_delayed" in caplog.text
    service.wait(60)
    assert "hung" in service.problems()
    assert not second.times


def test_work_that_was_done_during_a_slow_handover_is_not_overdue_afterwards(service: Service) -> None:
    async def work() -> None:
        for _ in range(200):
            await asyncio.sleep(1)
            tenure.heartbeat()

    first = Replica(service, work, late_after=120)
    Replica(service, consume, late_after=120)
    service.wait(40)
    first.close()
    service.wait(162)
    assert problems_during(service, 40) == {""}


@pytest.mark.shows("T1")
def test_no_handler_of_a_repeated_call_is_cancelled_by_the_refusals_of_the_others(service: Service) -> None:
    results: list[object] = []

    async def work() -> None:
        await asyncio.sleep(15)
        results.extend(await asyncio.gather(*(consume(1) for _ in range(20)), return_exceptions=True))

    Replica(service, work, pause=1, timeout=60).close()
    service.wait(20)
    assert [type(each) for each in results] == [tenure.NotLeaderError] * 20


@pytest.mark.parametrize("step", ["wait_for", "task", "gather"])
def test_repeated_call_that_goes_on_in_new_tasks_after_its_refusals_is_cancelled(service: Service, step: str) -> None:
    errors: list[Exception] = []
    acknowledged: list[object] = []

    async def work() -> None:
        while len(errors) < 1000:
            try:
                if step == "gather":
                    results = await asyncio.gather(consume(1), consume(1), return_exceptions=True)
                    errors.extend(each for each in results if isinstance(each, Exception))
                    acknowledged.extend(each for each in results if not isinstance(each, Exception))
                else:
                    await (asyncio.wait_for(consume(1), 30) if step == "wait_for" else asyncio.create_task(consume(1)))
            except Exception as error:
                errors.append(error)

    Replica(service, work, pause=1)
    second = Replica(service, succeed, pause=60)
    service.wait(15)
    service.do(request_step_down(service.coordinator, NAME))
    assert problems_during(service, 10) == {""}
    assert second.times
    assert len(errors) <= REFUSED_HEARTBEATS_MAX + 2
    assert not any(acknowledged)


@pytest.mark.parametrize("in_new_task", [False, True])
def test_handlers_that_are_refused_in_turn_do_not_interrupt_one_that_is_working(
    service: Service, in_new_task: bool
) -> None:
    finished = []

    async def send(seconds: int) -> None:
        tenure.heartbeat()
        await asyncio.sleep(seconds)

    async def handle(turn: asyncio.Semaphore, seconds: int) -> None:
        async with turn:
            await (asyncio.create_task(send(seconds)) if in_new_task else send(seconds))

    async def work() -> None:
        turn = asyncio.Semaphore(2)
        results = await asyncio.gather(handle(turn, 30), *(handle(turn, 1) for _ in range(50)), return_exceptions=True)
        finished.append((results[0], type(results[-1])))

    Replica(service, work, pause=1, timeout=60).close()
    service.wait(35)
    assert finished == [(None, tenure.NotLeaderError)]


def test_handlers_that_swallow_their_refusals_do_not_skip_the_whole_backlog(service: Service) -> None:
    skipped = []

    async def handle(turn: asyncio.Semaphore) -> None:
        async with turn:
            try:
                await consume(1)
            except Exception as error:
                skipped.append(error)

    async def work() -> None:
        turn = asyncio.Semaphore(2)
        await asyncio.gather(*(handle(turn) for _ in range(200)), return_exceptions=True)

    Replica(service, work, pause=1, timeout=60).close()
    service.wait(15)
    assert len(skipped) == REFUSED_HEARTBEATS_MAX


def test_children_of_a_repeated_call_each_finish_their_step(service: Service) -> None:
    finished = []

    async def child(step_s: int) -> None:
        await asyncio.sleep(step_s)
        finished.append(step_s)
        tenure.heartbeat()

    Replica(service, lambda: asyncio.gather(child(15), child(25), return_exceptions=True), pause=1, timeout=60).close()
    second = Replica(service, consume)
    service.wait(30)
    assert (finished, second.runner.is_leader) == ([15, 25], True)


@pytest.mark.shows("Q4")
@BOTH_TOOLS
def test_heartbeat_that_raises_for_a_handover_is_no_failure_however_it_is_wrapped(
    service: Service, caplog: pytest.LogCaptureFixture, tool: str
) -> None:
    async def work() -> None:
        try:
            await consume()
        except (tenure.NotLeaderError, asyncio.CancelledError) as error:
            raise RuntimeError("unhandled errors in a TaskGroup") from error

    replicas = [Replica(service, work, tool, pause=1) for _ in range(5)]
    for replica in replicas[:4]:
        replica.close()
        assert problems_during(service, 15) == {""}
    assert replicas[-1].times
    assert not caplog.text


@pytest.mark.parametrize(("reason", "call_s"), [("step-down", 100), ("closing", 28)])
def test_handover_waits_for_a_long_coroutine_without_an_alarm(service: Service, reason: str, call_s: int) -> None:
    first = Replica(service, lambda: asyncio.sleep(call_s), pause=1)
    second = Replica(service, succeed, pause=60)
    service.wait(19)
    if reason == "closing":
        first.close()
    else:
        service.do(request_step_down(service.coordinator, NAME))
    assert problems_during(service, call_s) == {""}
    assert round(second.times[0] - first.times[0]) == call_s


@pytest.mark.shows("T3")
@BOTH_TOOLS
@pytest.mark.parametrize(("batch_s", "timeout"), [(14, 60), (4, None)])
def test_code_after_the_loop_runs_under_the_lease(
    service: Service, tool: str, batch_s: int, timeout: int | None
) -> None:
    commits = []

    async def work() -> None:
        while not is_stopped():
            await asyncio.sleep(batch_s)
            tenure.heartbeat()
        await asyncio.sleep(8)
        commits.append((service.timeline.now, tenure.assert_leader().token))

    first = Replica(service, work, tool, pause=None, timeout=timeout)
    first.close()
    second = Replica(service, consume, tool, pause=None)
    assert problems_during(service, 30) == {""}
    assert [(at <= second.times[0], token) for at, token in commits] == [(True, first.tokens[0])]


@pytest.mark.shows("T2")
def test_old_loop_without_heartbeats_wakes_up_at_once_and_is_not_cancelled(service: Service) -> None:
    commits = []

    async def work() -> None:
        while not await STOP.get().wait(60):
            pass
        await asyncio.sleep(2)
        commits.append(service.timeline.now)

    first = Replica(service, work, late_after=20)
    second = Replica(service, consume)
    assert problems_during(service, 130) == {""}
    asked_at = service.timeline.now
    first.close()
    service.wait(5)
    assert [round(each - asked_at) for each in (*commits, *second.times)] == [2, 2]


@pytest.mark.parametrize("ending", ["error", "lost lease"])
def test_stop_ends_the_loops_that_the_function_has_started(service: Service, ending: str) -> None:
    stopped: list[asyncio.Task[bool]] = []

    async def work() -> None:
        stopped.append(asyncio.create_task(STOP.get().wait()))
        if ending == "error":
            await fail()
        try:
            await asyncio.sleep(3600)
        finally:
            await asyncio.wait(stopped)

    replica = Replica(service, in_turn(work, consume))
    if ending == "lost lease":
        replica.process.freeze(15)
    service.wait(20)
    assert stopped[0].result() is True
    assert len(replica.times) == 2


def test_plain_sleep_after_a_look_at_stop_is_reported_but_a_helper_that_waits_hides_nothing(service: Service) -> None:
    async def work() -> None:
        if not is_stopped():
            await asyncio.gather(STOP.get().wait(), asyncio.sleep(3600))

    Replica(service, work, late_after=20)
    service.wait(30)
    assert service.problems() == ["hung"]


def test_waiting_for_stop_does_not_hide_a_task_whose_heartbeats_have_ceased(service: Service) -> None:
    async def work() -> None:
        task = asyncio.create_task(consume(10))
        await STOP.get().wait()
        await task

    Replica(service, work, late_after=20)
    assert problems_during(service, 25) == {""}
    service.wait(15)
    assert service.problems() == ["hung"]
