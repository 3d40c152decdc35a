"""How a handover or a lost lease ends a call, in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
import sys

import pytest

import tenure
from tenure.electors.leadership.calls import REFUSED_TASKS_MAX
from tenure.electors.reports.status import read_elections
from tenure.electors.reports.step_downs import request_step_down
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
BOTH_FORMS = pytest.mark.parametrize("pause", [None, 1])


@pytest.mark.quick
@BOTH_TOOLS
@pytest.mark.parametrize(("takes_stop", "handover_s"), [(True, 2), (False, 200)])
def test_repeated_call_ends_at_its_stop_or_finishes_without_an_alarm(
    service: Service, caplog: pytest.LogCaptureFixture, tool: str, takes_stop: bool, handover_s: int
) -> None:
    first = Replica(service, lambda: consume(200), tool, takes_stop=takes_stop, pause=0, timeout=5)
    service.wait(1)
    first.close()
    second = Replica(service, succeed, tool, pause=60)
    assert problems_during(service, handover_s + 10) == {""}
    assert handover_s <= round(second.times[0] - first.times[0]) < handover_s + 3
    assert len(first.times) == 1
    assert [each.split()[0] for each in caplog.messages] == ([] if takes_stop else [f"{tool}.stop_delayed"])


@pytest.mark.parametrize(
    ("takes_stop", "raises", "outcome"),
    [(True, False, "none"), (True, True, "none"), (False, False, "success"), (False, True, "failure")],
)
def test_call_that_ends_during_a_handover_has_an_outcome_only_if_it_has_no_stop(
    service: Service, takes_stop: bool, raises: bool, outcome: str
) -> None:
    async def work() -> None:
        await consume(5)
        await (fail() if raises else succeed())

    Replica(service, work, takes_stop=takes_stop, pause=1).close()
    service.wait(20)
    (status,) = service.do(read_elections(service.coordinator))
    assert (bool(status.last_success), bool(status.last_error)) == (outcome == "success", outcome == "failure")


@pytest.mark.shows("Q1", "Q2")
@BOTH_FORMS
@pytest.mark.parametrize(("timeout", "ending", "handover_s"), [(None, None, 50), (20, asyncio.CancelledError, 21)])
def test_only_its_timeout_cancels_a_silent_coroutine(
    service: Service, pause: int | None, timeout: int | None, ending: type | None, handover_s: int
) -> None:
    endings = []

    async def work() -> None:
        try:
            await asyncio.sleep(50)
        finally:
            endings.append((sys.exc_info()[0], service.timeline.now))

    first = Replica(service, work, pause=pause, timeout=timeout)
    second = Replica(service, consume, pause=pause)
    first.close()
    service.wait(55)
    ((error, ended_at),) = endings
    assert error is ending
    assert ended_at - first.times[0] == pytest.approx(handover_s, abs=1)
    assert second.times[0] >= ended_at


@pytest.mark.parametrize("reason", ["step-down", "closing"])
@pytest.mark.parametrize(
    ("pause", "takes_stop", "late_after"), [(None, True, 600), (1, True, 600), (1, False, 600), (1, False, 2)]
)
def test_log_says_where_the_function_is_after_ten_seconds(
    service: Service,
    caplog: pytest.LogCaptureFixture,
    reason: str,
    pause: int | None,
    takes_stop: bool,
    late_after: int,
) -> None:
    async def serve_forever() -> None:
        await asyncio.Event().wait()

    replica = Replica(service, serve_forever, takes_stop=takes_stop, pause=pause, late_after=late_after)
    Replica(service, consume, pause=pause)
    service.wait(5)
    caplog.clear()
    if reason == "closing":
        replica.close()
    else:
        service.do(request_step_down(service.coordinator, NAME))
    service.wait(8)
    assert not caplog.text
    service.wait(2 if reason == "closing" else 5)
    assert "make the function return when stop is set" in caplog.text
    assert ("add a parameter named stop" in caplog.text) == (not takes_stop)
    assert ", in serve_forever\n" in caplog.text


@BOTH_TOOLS
@pytest.mark.parametrize(("pause", "timeout"), [(None, 300), (1, 300), (1, None)])
def test_shutdown_waits_without_an_alarm_for_a_step_that_its_limits_allow(
    service: Service, tool: str, pause: int | None, timeout: int | None
) -> None:
    finished = []

    async def work() -> None:
        try:
            await asyncio.sleep(100)
            finished.append(service.timeline.now)
            tenure.heartbeat()
        finally:
            await asyncio.sleep(5)

    first = Replica(service, work, tool, takes_stop=True, pause=pause, timeout=timeout)
    first.close()
    second = Replica(service, consume, tool, pause=pause, timeout=timeout)
    assert problems_during(service, 115) == {""}
    assert [each < second.times[0] for each in finished] == [True]


def test_call_that_hangs_in_its_cleanup_is_reported_before_its_timeout(service: Service) -> None:
    async def work() -> None:
        try:
            await consume()
        finally:
            await hang_for(200)

    Replica(service, work, timeout=300).close()
    assert problems_during(service, 55) == {""}
    service.wait(15)
    assert service.problems() == ["hung"]


@BOTH_TOOLS
@BOTH_FORMS
@pytest.mark.parametrize("timeout", [None, 30])
def test_loop_that_ignores_stop_keeps_its_lease_and_is_reported(
    service: Service, caplog: pytest.LogCaptureFixture, tool: str, pause: int | None, timeout: int | None
) -> None:
    async def work() -> None:
        while True:
            await asyncio.sleep(5)
            tenure.heartbeat()

    Replica(service, work, tool, takes_stop=True, pause=pause, timeout=timeout).close()
    second = Replica(service, consume, tool, pause=pause)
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


@pytest.mark.parametrize("step", ["direct", "wait_for", "task", "gather"])
def test_call_that_swallows_the_cancellation_of_a_lost_lease_is_cancelled_by_its_heartbeats(
    service: Service, step: str
) -> None:
    errors: list[Exception] = []
    acknowledged: list[object] = []

    async def work() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)
        while len(errors) < 1000:
            try:
                if step == "gather":
                    results = await asyncio.gather(consume(1), consume(1), return_exceptions=True)
                    errors.extend(each for each in results if isinstance(each, Exception))
                    acknowledged.extend(each for each in results if not isinstance(each, Exception))
                elif step == "wait_for":
                    await asyncio.wait_for(consume(1), 30)
                    acknowledged.append(step)
                else:
                    await (consume(1) if step == "direct" else asyncio.create_task(consume(1)))
                    acknowledged.append(step)
            except Exception as error:
                errors.append(error)

    replica = Replica(service, in_turn(work, succeed), pause=1)
    replica.process.freeze(15)
    service.wait(25)
    assert (len(errors), acknowledged) == (0 if step == "gather" else 1, [])
    assert len(set(replica.tokens)) == 2


def test_loop_that_is_left_behind_never_takes_a_refused_handler_for_a_finished_one(service: Service) -> None:
    results: list[object] = []

    async def left_behind() -> None:
        for _ in range(3):
            await asyncio.sleep(1)
            results.extend(await asyncio.gather(*(consume(1) for _ in range(20)), return_exceptions=True))

    Replica(service, in_turn(lambda: asyncio.gather(fail(), left_behind()), succeed), pause=1)
    service.wait(5)
    assert [type(each) for each in results] == [tenure.NotLeaderError] * 60


@pytest.mark.shows("U2")
@pytest.mark.parametrize("messages", [14, 200])
def test_handlers_that_are_left_behind_give_up_a_small_batch_but_no_backlog(service: Service, messages: int) -> None:
    given_up = []

    async def handle(turn: asyncio.Semaphore) -> None:
        async with turn:
            try:
                tenure.heartbeat()
                await asyncio.sleep(1)
            except Exception as error:
                await asyncio.sleep(0.1)
                given_up.append(error)

    async def work() -> None:
        turn = asyncio.Semaphore(5)
        for handled in asyncio.as_completed([handle(turn) for _ in range(messages)]):
            await handled
            if is_stopped():
                return

    Replica(service, work, takes_stop=True, pause=1).close()
    service.wait(15)
    assert len(given_up) == min(messages - 6, REFUSED_TASKS_MAX)


@pytest.mark.shows("Q4")
@BOTH_TOOLS
def test_heartbeat_that_raises_for_a_lost_lease_is_no_failure_however_it_is_wrapped(
    service: Service, caplog: pytest.LogCaptureFixture, tool: str
) -> None:
    async def work() -> None:
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await consume()
            tenure.heartbeat()
        except tenure.NotLeaderError as error:
            raise RuntimeError("unhandled errors in a TaskGroup") from error

    replica = Replica(service, work, tool, pause=1)
    for _ in range(3):
        replica.process.freeze(15)
        assert "failing" not in problems_during(service, 25)
    assert len(set(replica.tokens)) == 4
    assert "work_failed" not in caplog.text


def test_step_down_waits_for_a_long_coroutine_without_an_alarm(service: Service) -> None:
    first = Replica(service, lambda: asyncio.sleep(200), pause=1)
    second = Replica(service, succeed, pause=60)
    service.wait(19)
    service.do(request_step_down(service.coordinator, NAME))
    assert problems_during(service, 200) == {""}
    assert round(second.times[0] - first.times[0]) == 200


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


@pytest.mark.shows("U4")
@BOTH_TOOLS
@pytest.mark.parametrize(("interval_s", "hangs"), [(0.5, False), (50, False), (0.5, True)])
def test_tasks_that_check_stop_are_signs_of_life_of_a_loop_without_heartbeats(
    service: Service, tool: str, interval_s: float, hangs: bool
) -> None:
    async def relay() -> None:
        while not await STOP.get().wait(interval_s):
            if hangs and service.timeline.now > 30:
                await asyncio.sleep(3600)

    async def work() -> None:
        while not is_stopped():
            await asyncio.gather(relay(), relay())

    Replica(service, work, tool, pause=None, late_after=20)
    assert problems_during(service, 45) == {""}
    assert problems_during(service, 75) - {""} == ({"hung"} if hangs else set())


@BOTH_FORMS
def test_task_that_checks_stop_does_not_hide_that_the_heartbeats_have_ceased(
    service: Service, pause: int | None
) -> None:
    async def flush() -> None:
        while not await STOP.get().wait(1):
            pass

    async def work() -> None:
        await asyncio.gather(consume(10), flush())

    Replica(service, work, takes_stop=True, pause=pause, late_after=20)
    service.wait(40)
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
