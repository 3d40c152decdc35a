"""Tests that a one-off job in APScheduler's memory store runs once, whichever processes have added it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.api.records import Records
from tenure.core.limits import SCHEDULER_RECORDS
from tenure.integrations._run_claims import RunClaims
from tests.support import eventually

pytest.importorskip("apscheduler")

from tenure.integrations import apscheduler as integration

pytestmark = pytest.mark.shows("V35")

PATIENCE_S = 60.0
PATIENT = {"misfire_grace_time": 3600}
Start = Callable[..., Any]


def soon(seconds: float = 0.2) -> datetime:
    return datetime.now(timezone.utc) + timedelta(seconds=seconds)


def await_empty(*schedulers: Any) -> None:
    eventually(lambda: not any(each.get_jobs() or each._busy() for each in schedulers), PATIENCE_S, "no job is left")


def await_announcements(*schedulers: Any) -> None:
    eventually(lambda: not any(each._one_off_claims._changes for each in schedulers), PATIENCE_S)


def make_due(scheduler: Any, job_id: str, due: datetime) -> None:
    """Stand in for the passing of time. Unlike ``modify_job``, this does not count as a change."""
    with scheduler._jobstores_lock:
        job = scheduler.get_job(job_id)
        job.next_run_time = due
        scheduler._jobstores["default"].update_job(job)


def await_turn(scheduler: Any) -> None:
    """Wait until the scheduler has dealt with the jobs that are due."""
    fired = threading.Event()
    scheduler.add_job(fired.set, id=f"marker-{id(scheduler)}")
    assert fired.wait(PATIENCE_S)
    eventually(lambda: not scheduler._busy(), PATIENCE_S)


def fail_a_write(monkeypatch: pytest.MonkeyPatch, *, is_applied: bool, is_fenced: bool) -> list[str]:
    """Make a scheduler's next write of this kind time out. Return a list that receives its key."""
    put, failed = Records.put, list[str]()

    def fail_once(records: Records, key: str, *arguments: Any, **options: Any) -> Any:
        if failed or not key.startswith(SCHEDULER_RECORDS) or ("lease" in options) != is_fenced:
            return put(records, key, *arguments, **options)
        failed.append(key)
        if is_applied:
            put(records, key, *arguments, **options)
        raise tenure.Indeterminate("the reply was lost")

    monkeypatch.setattr(Records, "put", fail_once)
    return failed


@pytest.fixture(params=["background", "asyncio"])
def start(request: pytest.FixtureRequest, tenure_local: tenure.Coordinator) -> Iterator[Start]:
    """Return a function that starts a scheduler, after passing it to ``prepare``. The first one leads."""
    started: list[Any] = []
    loop = asyncio.new_event_loop()
    (thread := threading.Thread(target=loop.run_forever)).start()

    def start(prepare: Callable[[Any], object] = id) -> Any:
        options: dict[str, Any] = {"coordinator": tenure_local, "refresh": 0.1, "lease_time": PATIENCE_S}
        options["job_defaults"] = PATIENT
        if request.param == "asyncio":
            scheduler: Any = integration.AsyncIOScheduler(event_loop=loop, **options)
        else:
            scheduler = integration.BackgroundScheduler(**options)
        prepare(scheduler)
        scheduler.start()
        stack.callback(lambda: scheduler.running and scheduler.shutdown())
        started.append(scheduler)
        eventually(lambda: any(each.is_leader for each in started), PATIENCE_S)
        return scheduler

    with ExitStack() as stack:
        yield start
    eventually(lambda: not any(each.running for each in started), PATIENCE_S)
    asyncio.run_coroutine_threadsafe(loop.shutdown_default_executor(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_reminders_that_a_standby_adds_all_fire(start: Start) -> None:
    schedulers, ran = [start(), start()], list[int]()
    for number in range(10):
        when = {"run_date": soon()} if number < 6 else {}
        schedulers[number % 2].add_job(ran.append, "date", args=[number], id=f"reminder-{number}", **when)
    await_empty(*schedulers)
    assert sorted(ran) == list(range(10))


@pytest.mark.parametrize("holders", [slice(0, 3), slice(1, 3)], ids=["all", "standbys"])
@pytest.mark.parametrize("apart_s", [0.0, 0.3])
def test_copies_in_several_processes_fire_once(start: Start, holders: slice, apart_s: float) -> None:
    schedulers, ran = [start(), start(), start()][holders], list[int]()
    for scheduler in schedulers:
        scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[1], id="launch")
    due = soon()
    for number, scheduler in enumerate(schedulers):
        make_due(scheduler, "launch", due + timedelta(seconds=number * apart_s))
    eventually(lambda: soon(0) > due + timedelta(seconds=2 * apart_s), PATIENCE_S)
    for scheduler in schedulers:
        await_turn(scheduler)
    assert ran == [1]


CHANGES: dict[str, Callable[[Any], object]] = {
    "remove": lambda scheduler: scheduler.remove_job("reminder"),
    "remove all": lambda scheduler: scheduler.remove_all_jobs(),
    "pause": lambda scheduler: scheduler.pause_job("reminder"),
    "postpone": lambda scheduler: scheduler.reschedule_job("reminder", trigger="date", run_date=soon(7200)),
    "repeat": lambda scheduler: scheduler.reschedule_job("reminder", trigger="interval", hours=2),
}


@pytest.mark.parametrize("change", CHANGES)
def test_standby_does_not_run_a_copy_that_the_leader_has_changed(start: Start, change: str) -> None:
    leader, standby, ran = start(), start(), list[int]()
    for scheduler in (leader, standby):
        scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[1], id="reminder")
    CHANGES[change](leader)
    await_announcements(leader, standby)
    make_due(standby, "reminder", soon(0))
    await_turn(standby)
    assert ran == []
    standby.add_job(ran.append, args=[2], id="reminder", replace_existing=True)
    await_empty(standby)
    assert ran == [2]


@pytest.mark.parametrize("second", [0, 2], ids=["leader", "standby"])
def test_reminder_that_another_process_sets_again_fires_at_the_new_time(start: Start, second: int) -> None:
    schedulers, ran = [start(), start(), start()], list[str]()
    old, new = schedulers[1], schedulers[second]
    old.add_job(ran.append, "date", run_date=soon(3600), args=["old"], id="reminder")
    new.add_job(ran.append, "date", run_date=soon(7200), args=["new"], id="reminder")
    await_announcements(old, new)
    for scheduler in (old, new):
        make_due(scheduler, "reminder", soon(0))
        await_turn(scheduler)
    assert ran == ["new"]


def test_copy_that_was_left_to_the_leader_fires_after_a_takeover(start: Start) -> None:
    leader, standby, ran = start(), start(), list[int]()
    for scheduler in (standby, leader):
        scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[1], id="launch")
    await_announcements(leader, standby)
    make_due(standby, "launch", soon(0))
    await_turn(standby)
    assert ran == []
    leader.shutdown()
    await_empty(standby)
    assert ran == [1]


def test_standby_does_not_look_at_jobs_that_are_due_much_later(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    _, standby = start(), start()
    monkeypatch.setattr(standby, "_standby_turn", turn := Mock(wraps=standby._standby_turn))
    standby.add_job(print, "date", run_date=soon(3600), id="later")
    await_turn(standby)
    assert {call.args[0].id for call in turn.call_args_list} == {f"marker-{id(standby)}"}


def test_id_can_be_used_again_in_any_process(start: Start) -> None:
    leader, standby, ran = start(), start(), list[int]()
    for number, scheduler in enumerate((standby, standby, leader, standby)):
        scheduler.add_job(ran.append, args=[number], id="reminder")
        await_empty(scheduler)
    assert ran == [0, 1, 2, 3]


def test_standby_leaves_startup_jobs_and_periodic_jobs_to_the_leader(start: Start) -> None:
    ran: list[str] = []

    def declare(scheduler: Any) -> None:
        scheduler.add_job(ran.append, args=["startup"], id="startup", misfire_grace_time=None)

    await_empty(start(declare))
    standby = start(declare)
    standby.add_job(ran.append, "interval", seconds=0.05, args=["periodic"], id="periodic")
    standby.add_job(ran.append, "date", run_date=soon(), args=["reminder"], id="reminder")
    eventually(lambda: "reminder" in ran, PATIENCE_S)
    assert ran == ["startup", "reminder"]


def test_job_that_every_process_adds_before_its_start_stays_with_the_leader(start: Start) -> None:
    ran: list[int] = []

    def declare(number: int, scheduler: Any) -> None:
        scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[number], id="boot")

    for number in range(3):
        scheduler = start(partial(declare, number))
        scheduler.modify_job("boot", next_run_time=soon(0))
        await_turn(scheduler)
    assert ran == [0]


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize(("holder", "is_fenced"), [(0, True), (0, False), (1, False)])
def test_reminder_fires_once_after_a_failed_write(
    start: Start, monkeypatch: pytest.MonkeyPatch, is_applied: bool, holder: int, is_fenced: bool
) -> None:
    scheduler, ran = [start(), start()][holder], list[int]()
    scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[1], id="reminder")
    await_announcements(scheduler)
    failed = fail_a_write(monkeypatch, is_applied=is_applied, is_fenced=is_fenced)
    make_due(scheduler, "reminder", soon(0))
    await_empty(scheduler)
    assert (ran, len(failed)) == ([1], 1)


def test_removal_is_announced_after_a_failed_write(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, standby, ran = start(), start(), list[int]()
    for scheduler in (leader, standby):
        scheduler.add_job(ran.append, "date", run_date=soon(3600), args=[1], id="reminder")
    await_announcements(leader, standby)
    failed = fail_a_write(monkeypatch, is_applied=False, is_fenced=False)
    leader.remove_job("reminder")
    await_announcements(leader)
    make_due(standby, "reminder", soon(0))
    await_turn(standby)
    assert (ran, len(failed)) == ([], 1)


def test_standby_of_an_earlier_release_does_not_repeat_what_the_leader_has_run(
    start: Start, tenure_local: tenure.Coordinator
) -> None:
    leader, ran = start(), list[int]()
    job = leader.add_job(ran.append, args=[1], id="launch")
    await_empty(leader)
    leader.shutdown()
    with tenure_local.acquire("apscheduler", wait_time=PATIENCE_S) or pytest.fail("not granted") as lease:
        claim = RunClaims(tenure_local.records, "apscheduler").claim(job, "default", soon(0), lease, 0.0)
    assert (ran, claim.times) == ([1], [])


def test_job_that_a_leader_of_an_earlier_release_has_run_is_not_repeated(
    tenure_local: tenure.Coordinator,
) -> None:
    ran: list[int] = []
    with tenure_local.acquire("apscheduler", lease_time=600) or pytest.fail("not granted") as lease:
        standby = integration.BackgroundScheduler(coordinator=tenure_local, job_defaults=PATIENT)
        standby.start(paused=True)
        job = standby.add_job(ran.append, args=[1], id="launch")
        RunClaims(tenure_local.records, "apscheduler").claim(job, "default", soon(0), lease, 0.0)
        standby.resume()
        await_empty(standby)
        standby.shutdown()
    assert ran == []


def test_record_is_deleted_once_no_copy_can_run(
    start: Start, tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.integrations._one_off_claims.KEPT_S", 0.0)
    _, standby, ran = start(), start(), list[int]()
    for grace in (1, None):
        standby.add_job(ran.append, args=[1], id=f"grace-{grace}", misfire_grace_time=grace)
    await_empty(standby)
    await_announcements(standby)
    monkeypatch.setattr(integration, "SWEEP_S", 0.1)

    def kept() -> list[bytes]:
        return [record.value.split()[2] for _, record in tenure_local.records.list(SCHEDULER_RECORDS)]

    eventually(lambda: kept() == [b"inf"], PATIENCE_S)
