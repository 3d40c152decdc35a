"""Schedules with every coordinator: each time is run for once, whoever is there."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
import tenure.jobs
from tests.contract.conftest import Coordinators
from tests.contract.support_forms import Asyncio, Form
from tests.support import eventually


@pytest.fixture
def name(name: str) -> str:
    """A job's name must not contain a slash."""
    return name.replace("/", "-")


def started(form: Form, way: Any, name: str, due: list[datetime], **rhythm: Any) -> Any:
    """Start a schedule, and return what closes it."""
    if not isinstance(form, Asyncio):
        schedule = tenure.scheduled(way, name, **rhythm)(due.append)
        schedule.start()
        return schedule.close

    async def note(at: datetime) -> None:
        due.append(at)

    async def begin() -> tenure.jobs.AsyncJob:
        made = tenure.scheduled(way, name, **rhythm)(note)
        made.start()
        return made

    def wait(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, form.loop).result(20)

    made = wait(begin())
    return lambda: wait(made.close())


def test_each_time_is_run_for_once_by_one_of_all(ways: Coordinators, form: Form, name: str) -> None:
    due: list[datetime] = []
    closers = [started(form, way, name, due, every=0.1, jitter=0.01) for way in (ways.one, ways.other, ways.one)]
    eventually(lambda: len(due) >= 3, 20)
    # The remaining schedule goes on.
    closers.pop()()
    closers.pop(0)()
    count = len(due)
    eventually(lambda: len(due) >= count + 2, 20)
    closers.pop()()
    assert due == sorted(set(due))
    assert all(at.microsecond % 100_000 == 0 and at.utcoffset() is not None for at in due)
    assert ways.one.state(name, consistent=True).leader is None


def call(form: Form, way: Any, verb: str, name: str) -> Any:
    """Call a verb of ``coordinator.jobs``."""
    if isinstance(form, Asyncio):
        return asyncio.run_coroutine_threadsafe(getattr(way.aio.jobs, verb)(name), form.loop).result(20)
    return getattr(way.jobs, verb)(name)


def times_pass() -> None:
    """Return after five times of a schedule with ``every=0.1``."""
    until = datetime.now(timezone.utc) + timedelta(seconds=0.5)
    eventually(lambda: datetime.now(timezone.utc) > until, 20)


def test_a_schedule_is_paused_run_on_request_and_resumed_for_all_processes(
    ways: Coordinators, form: Form, name: str
) -> None:
    due: list[datetime] = []
    closers = [started(form, way, name, due, every=0.1, catch_up="all") for way in (ways.one, ways.other, ways.one)]
    eventually(lambda: len(due) >= 2, 20)

    call(form, ways.other, "pause", name)
    paused = datetime.now(timezone.utc)
    # One run may have been beginning.
    times_pass()
    count = len(due)
    times_pass()
    state = call(form, ways.one, "state", name)
    assert (len(due), state.paused, state.requested) == (count, True, False)
    assert [run.due for run in state.runs] == due[::-1][: len(state.runs)]
    assert {run.outcome for run in state.runs} == {"completed"}

    call(form, ways.other, "run_now", name)
    eventually(lambda: len(due) > count, 20)
    times_pass()
    state = call(form, ways.other, "state", name)
    assert (len(due), state.paused, state.requested) == (count + 1, True, False)
    assert state.runs[0].due == due[-1]

    resumed = datetime.now(timezone.utc)
    call(form, ways.one, "resume", name)
    eventually(lambda: len([at for at in due if at > resumed]) >= 2, 20)
    for close in closers:
        close()
    # A time that was missed before the pause is caught up after it, and so after the requested run.
    scheduled = due[:count] + due[count + 1 :]
    assert scheduled == sorted(set(scheduled))
    assert not [at for at in scheduled if paused < at < resumed - timedelta(milliseconds=1)]
