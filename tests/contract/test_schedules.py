"""Tests that each scheduled time runs once across all processes, on every kind of coordinator."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
import tenure.jobs
from tests.contract.conftest import CoordinatorPair
from tests.contract.support_forms import Asyncio, Form
from tests.support import eventually

pytestmark = pytest.mark.quick


@pytest.fixture
def name(name: str) -> str:
    """A job's name must not contain a slash."""
    return name.replace("/", "-")


def started(form: Form, coordinator: Any, name: str, due: list[datetime], **options: Any) -> Any:
    """Start a schedule and return a function that closes it."""
    if not isinstance(form, Asyncio):
        schedule = tenure.scheduled(coordinator, name, **options)(due.append)
        schedule.start()
        return schedule.close

    async def note(at: datetime) -> None:
        due.append(at)

    async def begin() -> tenure.jobs.AsyncJob:
        made = tenure.scheduled(coordinator, name, **options)(note)
        made.start()
        return made

    def wait(work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, form.loop).result(20)

    made = wait(begin())
    return lambda: wait(made.close())


def test_each_scheduled_time_runs_once_across_processes(pair: CoordinatorPair, form: Form, name: str) -> None:
    due: list[datetime] = []
    closers = [
        started(form, coordinator, name, due, every=0.1, jitter=0.01)
        for coordinator in (pair.one, pair.other, pair.one)
    ]
    eventually(lambda: len(due) >= 3, 20)
    # Close two of the three schedules. The remaining one must keep running.
    closers.pop()()
    closers.pop(0)()
    count = len(due)
    eventually(lambda: len(due) >= count + 2, 20)
    closers.pop()()
    assert due == sorted(set(due))
    assert all(at.microsecond % 100_000 == 0 and at.utcoffset() is not None for at in due)
    assert pair.one.state(name, consistent=True).leader is None


def call(form: Form, coordinator: Any, operation: str, name: str) -> Any:
    """Call the named method of ``coordinator.jobs``."""
    if isinstance(form, Asyncio):
        return asyncio.run_coroutine_threadsafe(getattr(coordinator.aio.jobs, operation)(name), form.loop).result(20)
    return getattr(coordinator.jobs, operation)(name)


def wait_five_periods() -> None:
    """Wait for five periods of a schedule with ``every=0.1``."""
    until = datetime.now(timezone.utc) + timedelta(seconds=0.5)
    eventually(lambda: datetime.now(timezone.utc) > until, 20)


@pytest.mark.full
def test_pause_run_now_and_resume_apply_to_all_processes(pair: CoordinatorPair, form: Form, name: str) -> None:
    due: list[datetime] = []
    closers = [
        started(form, coordinator, name, due, every=0.1, catch_up="all")
        for coordinator in (pair.one, pair.other, pair.one)
    ]
    eventually(lambda: len(due) >= 2, 20)

    call(form, pair.other, "pause", name)
    paused = datetime.now(timezone.utc)
    # A run may have been starting when the schedule was paused.
    wait_five_periods()
    eventually(lambda: pair.one.state(name, consistent=True).leader is None, 20)
    count = len(due)
    wait_five_periods()
    state = call(form, pair.one, "state", name)
    assert (len(due), state.paused, state.requested) == (count, True, False)
    # The newest run has no token if it was created, but not started, before the pause.
    runs = state.runs if state.runs[0].token else state.runs[1:]
    assert [run.due for run in runs] == due[::-1][: len(runs)]
    assert {run.outcome for run in runs} == {"completed"}

    call(form, pair.other, "run_now", name)
    eventually(lambda: len(due) > count and pair.one.state(name, consistent=True).leader is None, 20)
    wait_five_periods()
    state = call(form, pair.other, "state", name)
    assert (len(due), state.paused, state.requested) == (count + 1, True, False)
    assert state.runs[0].due == due[-1]

    resumed = datetime.now(timezone.utc)
    call(form, pair.one, "resume", name)
    eventually(lambda: len([at for at in due if at > resumed]) >= 2, 60)
    for close in closers:
        close()
    # Exclude the manual run from the order check, because a time missed before the pause is caught up after that run.
    scheduled = due[:count] + due[count + 1 :]
    assert scheduled == sorted(set(scheduled))
    assert not [at for at in scheduled if paused < at < resumed - timedelta(milliseconds=1)]
