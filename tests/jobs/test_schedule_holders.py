"""Schedules: times at which another process held the name, or may have run."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
import tenure.electors
import tenure.observe
from tenure import leader_scheduled
from tenure.core.jobs import times as _schedule_times
from tenure.core.limits import SCHEDULE_EVERY_MAX_MS
from tenure.core.records import AsyncRecords, Records
from tenure.jobs import schedule as schedules
from tenure.testing import FakeCoordinator
from tests.support import eventually

pytestmark = pytest.mark.fast

# 2026-12-01 00:00 UTC.
MIDNIGHT_MS = 1_796_083_200_000
MIDNIGHT = datetime(2026, 12, 1, tzinfo=timezone.utc)


@pytest.fixture(autouse=True)
def _midnight_is_near(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[float] = []

    def now_ms() -> int:
        # Counted from the schedule's first look, since the machine may be busy.
        looks.append(time.monotonic())
        return MIDNIGHT_MS - 100 + round((looks[-1] - looks[0]) * 1000)

    monkeypatch.setattr(schedules, "_now_ms", now_ms)
    monkeypatch.setattr(_schedule_times, "RETRY_MS", 50)


def rests(schedule: Any) -> bool:
    """Return whether the schedule sleeps until the next hour."""
    left_ms: int = schedule._plan.left_ms(schedules._now_ms())
    return left_ms > 60_000


def test_a_time_at_which_a_dead_process_has_the_name_is_run_for_when_its_lease_is_over() -> None:
    due: list[datetime] = []
    skipped = threading.Event()

    class Skips(tenure.observe.ElectionListener):
        def on_skipped(self, event: Any) -> None:
            skipped.set()

    with tenure.local() as coordinator:
        dead = coordinator.acquire("job", lease_time=30)
        assert dead is not None
        elector = tenure.LeaderElector(coordinator, listeners=[Skips()])
        with leader_scheduled(elector, "job", every=3600)(due.append) as schedule:
            assert skipped.wait(20)
            dead.release()
            eventually(lambda: due and rests(schedule), 20)
    assert due == [MIDNIGHT]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["blocking", "asyncio"])
@pytest.mark.shows("E6")
def test_a_mark_that_was_written_and_whose_answer_was_lost_leaves_the_time_to_its_writer(
    form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    due: list[datetime] = []
    put, aput = Records.put, AsyncRecords.put
    tries: list[int] = []

    def fail(last: int) -> None:
        """Apply the first write, drop the second, and answer neither."""
        if len(tries) == last:
            raise tenure.Indeterminate("put: no answer", "look")

    def try_put(*args: Any, **kwargs: Any) -> Any:
        tries.append(1)
        fail(2)
        record = put(*args, **kwargs)
        fail(1)
        return record

    async def async_put(*args: Any, **kwargs: Any) -> Any:
        tries.append(1)
        fail(2)
        record = await aput(*args, **kwargs)
        fail(1)
        return record

    monkeypatch.setattr(Records, "put", try_put)
    monkeypatch.setattr(AsyncRecords, "put", async_put)

    async def work(at: datetime) -> None:
        due.append(at)

    async def main(coordinator: Any) -> None:
        async with leader_scheduled(tenure.electors.AsyncLeaderElector(coordinator), "job", every=3600)(
            work
        ) as schedule:
            await asyncio.to_thread(eventually, lambda: due and rests(schedule), 20)

    with tenure.local() as coordinator:
        if form == "asyncio":
            asyncio.run(main(coordinator))
        else:
            with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=3600)(due.append) as schedule:
                eventually(lambda: due and rests(schedule), 20)
    assert due == [MIDNIGHT]


@pytest.mark.parametrize("form", ["blocking", "asyncio"])
@pytest.mark.shows("A2")
def test_a_lease_that_is_lost_while_the_mark_is_written_is_not_begun_with(
    form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The raft leader may die before it answers, and the next one confirms the write after the end of the lease."""
    held: list[bool] = []
    put, aput = Records.put, AsyncRecords.put
    losses: list[int] = []

    def lose() -> None:
        if not losses:
            losses.append(coordinator.lose("job"))

    def late_put(*args: Any, **kwargs: Any) -> Any:
        record = put(*args, **kwargs)
        if record.token:
            lose()
        return record

    async def late_async_put(*args: Any, **kwargs: Any) -> Any:
        record = await aput(*args, **kwargs)
        if record.token:
            await asyncio.to_thread(lose)
        return record

    monkeypatch.setattr(Records, "put", late_put)
    monkeypatch.setattr(AsyncRecords, "put", late_async_put)

    def work(_: datetime) -> None:
        lease: Any = tenure.current_lease()
        held.append(not lease.lost.is_set())

    async def async_work(at: datetime) -> None:
        work(at)

    async def main() -> None:
        elector = tenure.electors.AsyncLeaderElector(coordinator, tenure.ElectionOptions(on_lost="signal"))
        async with leader_scheduled(elector, "job", every=3600)(async_work) as schedule:
            await asyncio.to_thread(eventually, lambda: held and rests(schedule), 20)

    with FakeCoordinator() as coordinator:
        if form == "asyncio":
            asyncio.run(main())
        else:
            with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=3600)(work) as schedule:
                eventually(lambda: held and rests(schedule), 20)
    assert losses == [1]
    assert held == [True]


@pytest.mark.parametrize("behind_s", [0, 20])
@pytest.mark.parametrize("catch_up", ["latest", "all"])
@pytest.mark.parametrize("knows", ["an older mark", "nothing"])
@pytest.mark.shows("E15")
def test_what_was_run_for_before_a_restore_is_not_run_for_again(
    knows: str, catch_up: Any, behind_s: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The raft group is younger than the schedule's last time, as after a restore.

    ``behind_s``: how far this machine's clock is behind the group's.
    """
    interval_ms = SCHEDULE_EVERY_MAX_MS
    started = threading.Event()
    due: list[datetime] = []

    def now_ms() -> int:
        return round((time.time() - behind_s) * 1000) - (0 if started.is_set() else 2 * interval_ms)

    monkeypatch.setattr(schedules, "_now_ms", now_ms)
    with tenure.local() as coordinator:
        if knows == "an older mark":
            mark = now_ms() // interval_ms * interval_ms
            with coordinator.acquire("job") as lease:  # type: ignore[union-attr]
                record = coordinator.records.put("schedule:job", str(mark).encode(), lease=lease)
            # The record came with the backup, from a group that formed an hour earlier.
            assert record.token is not None
            restored = replace(record, token=record.token - (3600 << 21))
            monkeypatch.setattr(Records, "get", lambda _, key, **__: restored if key == "schedule:job" else None)
        schedule = leader_scheduled(
            tenure.LeaderElector(coordinator), "job", every=interval_ms / 1000, catch_up=catch_up
        )(due.append)
        schedule._plan.begin(now_ms())
        started.set()
        monkeypatch.setattr(schedule._plan, "begin", lambda now_ms: None)
        with schedule:
            eventually(lambda: due or rests(schedule), 20)
    assert not due
    (said,) = [
        record.getMessage() for record in caplog.records if record.message.startswith("schedule.left_out name=job")
    ]
    first, formed = (datetime.fromisoformat(text) for text in re.findall(r"(?:first|formed)=(\S+\+00:00)", said))
    assert first < formed > datetime.now(timezone.utc) - timedelta(minutes=5)


def test_a_group_that_was_formed_by_a_clock_that_was_ahead_leaves_out_no_time_when_that_comes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The group knows what was run for since it was formed, whenever that was."""
    behind_s = [90]
    monkeypatch.setattr(schedules, "_now_ms", lambda: round((time.time() - behind_s[0]) * 1000))
    due: list[datetime] = []
    with (
        tenure.local() as coordinator,
        leader_scheduled(tenure.LeaderElector(coordinator), "job", every=0.1)(due.append),
    ):
        eventually(lambda: due, 20)
        # A minute later.
        behind_s[0] -= 60
        minute = due[0] + timedelta(seconds=50)
        eventually(lambda: due[-1] > minute or "left_out" in caplog.text, 20)
    assert "left_out" not in caplog.text


def test_a_mark_of_a_clock_that_was_far_ahead_is_said_once(caplog: pytest.LogCaptureFixture) -> None:
    with tenure.local() as coordinator:
        with coordinator.acquire("job") as lease:  # type: ignore[union-attr]
            coordinator.records.put("schedule:job", str(MIDNIGHT_MS + 3_600_000).encode(), lease=lease)
        due: list[datetime] = []
        with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=0.1)(due.append) as schedule:
            eventually(lambda: "schedule.ahead name=job until=2026-12-01T01:00:00+00:00" in caplog.text, 20)
            asked = schedule._plan._asleep
            eventually(lambda: schedule._plan._asleep > asked + 100, 20)
    assert not due
    assert caplog.text.count("schedule.ahead") == 1


def test_a_clock_that_is_set_back_has_no_time_slept_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine may start with a clock that is ahead, and correct it a moment later."""
    now = [MIDNIGHT_MS + 5 * 3_600_000]
    monkeypatch.setattr(schedules, "_now_ms", lambda: now[0])
    monkeypatch.setattr(schedules, "NAP_S", 0.01)
    due: list[datetime] = []
    with (
        tenure.local() as coordinator,
        leader_scheduled(tenure.LeaderElector(coordinator), "job", every=86_400)(due.append) as schedule,
    ):
        eventually(lambda: rests(schedule), 20)
        now[0] = MIDNIGHT_MS - 100
        eventually(lambda: schedule._plan.left_ms(now[0]) == 100, 20)
        now[0] = MIDNIGHT_MS + 5
        eventually(lambda: due, 20)
    assert due == [MIDNIGHT]


def test_a_node_id_that_cannot_be_told_at_one_time_ends_no_schedule() -> None:
    due: list[datetime] = []
    said: list[str] = []

    def node_id() -> str:
        said.append("me")
        if len(said) == 1:
            raise LookupError("whoever knows does not answer")
        return said[0]

    with tenure.local() as coordinator:
        elector = tenure.LeaderElector(coordinator, tenure.ElectionOptions(node_id=node_id))
        with leader_scheduled(elector, "job", every=3600)(due.append) as schedule:
            eventually(lambda: due and rests(schedule), 20)
    assert due == [MIDNIGHT]
