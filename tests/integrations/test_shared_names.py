"""Unrelated programs that have not chosen names are reported, and replicas of one program are not."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime, timezone
from unittest import mock

import pytest

import tenure
from tenure.integrations._listing import SchedulerEntry, SchedulerListing
from tenure.integrations._standby import StandbyCheck
from tests.health.support import WITHIN_S, await_problems
from tests.support import eventually

Start = Callable[[ExitStack, str, Callable[..., None]], Callable[[], object]]
"""Starts a program with a URL and its work, and returns what its main loop calls."""


def reports(*_: object) -> None: ...


def cleanup(*_: object) -> None: ...


def supervisor(stack: ExitStack, url: str, work: Callable[..., None]) -> Callable[[], object]:
    stack.enter_context(tenure.Supervisor(stack.enter_context(tenure.connect(url)), lambda: ["a"], work, refresh=0.1))
    return lambda: None


def apscheduler(stack: ExitStack, url: str, work: Callable[..., None]) -> Callable[[], object]:
    pytest.importorskip("apscheduler")
    from tenure.integrations.apscheduler import BackgroundScheduler

    scheduler = BackgroundScheduler(coordinator=stack.enter_context(tenure.connect(url)), refresh=0.1)
    scheduler.add_job(work, "interval", seconds=0.5, id=work.__name__)
    scheduler.start()
    stack.callback(scheduler.shutdown)
    return lambda: None


def beat(stack: ExitStack, url: str, work: Callable[..., None]) -> Callable[[], object]:
    app = pytest.importorskip("celery").Celery(broker="memory://", set_as_current=False)
    from tenure.integrations.celery import Scheduler

    app.conf.update(tenure_connect=url, beat_schedule={work.__name__: {"task": work.__name__, "schedule": 0.5}})
    scheduler = Scheduler(app)
    stack.callback(scheduler.close)
    return scheduler.tick


@pytest.mark.parametrize(
    ("start", "name"),
    [
        (supervisor, "supervisor"),
        (apscheduler, "apscheduler"),
        pytest.param(beat, "celery-beat", marks=pytest.mark.campaign),
    ],
)
def test_another_program_under_the_default_name_is_a_problem(
    start: Start, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.integrations._standby.CHECK_S", 0.1)
    monkeypatch.setattr("tenure.recipes.supervision.service.RENAMING_S", 0.0)
    url = f"memory://shared-{name}"
    with tenure.connect(url) as operator, ExitStack() as ours, ExitStack() as theirs:
        ticks = [start(ours, url, reports)]

        def after_ticks(condition: Callable[[], object]) -> None:
            eventually(lambda: [tick() for tick in ticks] and condition(), WITHIN_S)

        after_ticks(lambda: start is supervisor or "reports" in operator.jobs.names())
        ticks += [start(ours, url, reports), start(theirs, url, cleanup)]
        after_ticks(lambda: "election.name_shared" in caplog.text)
        assert "cleanup" in await_problems(operator, (name, "unserved"))[0].message
        theirs.close()
        await_problems(operator)
    assert all("cleanup" in each for each in caplog.messages if "election.name_shared" in each)


@pytest.mark.parametrize(("common", "is_reported"), [("reports", False), ("celery.backend_cleanup", True)])
def test_release_that_adds_an_entry_is_not_another_program(
    common: str, is_reported: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure.integrations._standby.CHECK_S", 0.0)
    monkeypatch.setattr(SchedulerListing, "listed", lambda _: {common, "old"})
    entries = [SchedulerEntry(name, "", datetime.now(timezone.utc), None) for name in (common, "new")]
    with tenure.local() as coordinator, tenure.Lock(coordinator, "beat"):
        listing = SchedulerListing(coordinator, "celery", "beat", lambda _: entries, default_name=True)
        check = StandbyCheck(coordinator, listing, "beat", "name")
        for _ in range(3):
            check.poll(mock.Mock(is_leader=False))
    assert ("election.name_shared" in caplog.text) is is_reported
