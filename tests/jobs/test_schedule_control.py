"""Schedules that operators pause, resume and run, and what they read about the runs."""

from __future__ import annotations

import json
import threading
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from typing import Any

import pytest

import tenure
from tenure import leader_scheduled
from tenure.cluster.platform import wall_clock
from tenure.core.jobs import bell
from tenure.core.jobs.schedules import RUNS_KEPT, Control, control_key
from tenure.core.records import Records
from tenure.core.runtime.steps import without_loop
from tenure.jobs import schedule as schedules
from tenure.stores import Seen
from tenure.stores.providers.memory import MemoryStore
from tests.support import eventually

pytestmark = pytest.mark.fast


@pytest.fixture(autouse=True)
def _looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "NAP_S", 0.02)


def known(name: str = "job", **options: Any) -> tenure.Coordinator:
    """A coordinator on which the schedule has registered, and that no process has now."""
    coordinator = tenure.local(**options)
    without_loop(leader_scheduled(tenure.LeaderElector(coordinator), name, every=86_400)(print)._register())
    return coordinator


def test_a_request_waits_for_a_process_and_is_followed_once() -> None:
    due: list[datetime] = []
    with known() as coordinator:
        coordinator.jobs.run_now("job")
        coordinator.jobs.run_now("job")
        assert coordinator.jobs.state("job").requested
        for _ in range(2):
            with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=86_400)(due.append) as schedule:
                eventually(lambda: due and schedule._plan.left_ms(schedules._now_ms()), 20)
        assert not coordinator.jobs.state("job").requested
    assert len(due) == 1
    assert due[0].tzinfo is timezone.utc


def test_a_request_during_a_run_begins_another_one_after_it() -> None:
    begun, go_on = threading.Semaphore(0), threading.Semaphore(0)

    def work(due: datetime) -> None:
        begun.release()
        assert go_on.acquire(timeout=20)

    with known() as coordinator:
        coordinator.jobs.run_now("job")
        with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=86_400)(work):
            assert begun.acquire(timeout=20)
            (running,) = coordinator.jobs.state("job").runs
            assert (running.outcome, running.ended) == ("running", None)
            coordinator.jobs.run_now("job")
            assert coordinator.jobs.state("job").requested
            assert not begun.acquire(timeout=0.1)
            go_on.release()
            assert begun.acquire(timeout=20)
            go_on.release()
        runs = coordinator.jobs.state("job").runs
    assert [run.outcome for run in runs] == ["completed"] * 2
    assert runs[0].token > runs[1].token == running.token


def test_the_newest_runs_are_kept_with_how_they_ended() -> None:
    fails: list[datetime] = []

    def work(due: datetime) -> None:
        fails.append(due)
        if len(fails) % 2:
            raise ValueError("mine")

    with known(node_id="me") as coordinator:
        with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=0.1)(work):
            eventually(lambda: len(fails) > RUNS_KEPT + 2, 20)
        state = coordinator.jobs.state("job")
    assert [run.due for run in state.runs] == fails[::-1][:RUNS_KEPT]
    outcomes = ["failed" if (len(fails) - place) % 2 else "completed" for place in range(RUNS_KEPT)]
    assert [run.outcome for run in state.runs] == outcomes
    assert {run.node_id for run in state.runs} == {"me"}
    assert state.error == "ValueError: mine"


def test_a_run_whose_process_died_is_unknown() -> None:
    with known() as coordinator:
        log = {"last": 1000, "runs": [[1000, 1001, None, "running", "dead", 7]]}
        coordinator.records.put("schedule:job", json.dumps(log).encode())
        (run,) = coordinator.jobs.state("job").runs
    assert (run.outcome, run.node_id) == ("unknown", "dead")


def test_a_request_from_a_backup_is_not_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have been followed after the backup was made."""
    due: list[datetime] = []
    with known() as coordinator:
        coordinator.jobs.run_now("job")
        begun_ms = wall_clock.begun_ms
        asked = coordinator.records.get("schedule/job")
        assert asked is not None
        monkeypatch.setattr(
            wall_clock, "begun_ms", lambda token: begun_ms(token) - 3_600_000 * (token == asked.version)
        )
        with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=86_400)(due.append) as schedule:
            eventually(lambda: schedule._void == asked.version, 20)
            coordinator.jobs.run_now("job")
            eventually(lambda: due, 20)
    assert len(due) == 1


@pytest.mark.parametrize("verb", ["state", "pause", "resume", "run_now"])
@pytest.mark.parametrize(("key", "value"), [("schedule:job", b"mine"), ("schedule/job", b'{"mine":1}')])
def test_a_record_of_somebody_else_is_refused(verb: str, key: str, value: bytes) -> None:
    with known() as coordinator:
        coordinator.records.put(key, value)
        call: Any = getattr(coordinator.jobs, verb)
        if key == "schedule/job" or verb == "state":
            with pytest.raises(tenure.UsageError, match=f"{key}.* not written by a schedule"):
                call("job")


def test_the_end_of_a_pause_leaves_out_what_passed_meanwhile_and_nothing_else() -> None:
    """``resume`` without a pause changes nothing: a time that was missed during an outage is still made up for."""
    with known() as coordinator:
        coordinator.jobs.resume("job")
        assert json.loads(coordinator.records.get("schedule/job").value)["resumed_ms"] == 0  # type: ignore[union-attr]
        coordinator.jobs.pause("job")
        coordinator.jobs.resume("job")
        assert json.loads(coordinator.records.get("schedule/job").value)["resumed_ms"] > 0  # type: ignore[union-attr]


@pytest.mark.shows("J20")
def test_pause_stops_a_run_that_was_about_to_be_written_down(monkeypatch: pytest.MonkeyPatch) -> None:
    due: list[datetime] = []
    paused, put = threading.Event(), Records.put

    def pause_first(records: Records, key: str, *args: Any, **kwargs: Any) -> Any:
        if key == "schedule:job" and not paused.is_set():
            coordinator.jobs.pause("job")
            paused.set()
        return put(records, key, *args, **kwargs)

    monkeypatch.setattr(Records, "put", pause_first)
    with known() as coordinator:
        with leader_scheduled(tenure.LeaderElector(coordinator), "job", every=0.1)(due.append):
            assert paused.wait(20)
        assert (due, coordinator.jobs.state("job").runs) == ([], ())


@pytest.mark.shows("J25")
def test_time_that_ran_is_not_in_doubt_after_the_group_forgot_it(caplog: pytest.LogCaptureFixture) -> None:
    hour_ms, now_ms = 3_600_000, schedules._now_ms()
    with known() as coordinator, tenure.LeaderElector(coordinator).leading("job") as lease:
        schedule = leader_scheduled(tenure.LeaderElector(coordinator), "job", every=3600)(print)
        schedule._plan.begin(now_ms - 5 * hour_ms)
        ran_ms = (now_ms // hour_ms - 2) * hour_ms
        schedule._due(coordinator.records.put("schedule:job", str(ran_ms).encode(), lease=lease), None)
        assert schedule._due(None, None, lease) is None
    assert f"first={datetime.fromtimestamp((ran_ms + hour_ms) // 1000, timezone.utc).isoformat()}" in caplog.text


def test_idle_schedules_share_one_read_and_still_follow_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[str] = []
    ran: list[datetime] = []
    read = MemoryStore.read

    def noted(store: MemoryStore, key: str, timeout: float) -> Seen:
        keys.append(key)
        return read(store, key, timeout)

    monkeypatch.setattr(MemoryStore, "read", noted)
    with tenure.connect("memory://idle-schedules") as coordinator, ExitStack() as stack:
        elector = tenure.LeaderElector(coordinator)
        idle = [
            stack.enter_context(leader_scheduled(elector, f"job-{n}", cron="0 0 29 2 *")(ran.append)) for n in range(20)
        ]
        eventually(lambda: all(schedule._heard is not None for schedule in idle), 20)
        began, before = time.monotonic(), len(keys)
        eventually(lambda: len(keys) >= before + 10, 20)
        since = keys[before:]
        assert {key for key in since if key.startswith("r/")} == {f"r/{bell.KEY}"}
        assert len(since) < len(idle) / 4 * (1 + (time.monotonic() - began) / coordinator.promises.poll_interval)
        coordinator.jobs.run_now("job-7")
        eventually(lambda: ran, 20)


def test_request_that_rang_no_bell_is_followed_later(monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[datetime] = []
    with (
        known() as coordinator,
        leader_scheduled(tenure.LeaderElector(coordinator), "job", cron="0 0 29 2 *")(ran.append) as schedule,
    ):
        eventually(lambda: schedule._heard is not None, 20)
        coordinator.records.put(control_key("job"), Control(run_after=0).encode())
        monkeypatch.setattr(schedules, "LOOK_ANYWAY_S", 0.1)
        eventually(lambda: ran, 20)
