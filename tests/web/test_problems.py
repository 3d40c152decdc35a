"""Check that ``jobs list``, the dashboard and the gauges all agree with ``coordinator.jobs.problems()``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import pytest

import tenure
from tenure.cli import main
from tenure.cli.job_admin import jobs as command
from tenure.core.problems import NO_WORKER_S
from tenure.jobs.admin import status as job_status
from tenure.jobs.admin.health import PROBLEM_KINDS
from tenure.jobs.model.records import LATE_AFTER_S, Duplicate, Intent, Registration
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_schedules import PERIOD, Timeline
from tests.support import eventually

testclient = pytest.importorskip("starlette.testclient")
parser = pytest.importorskip("prometheus_client.parser")

WITHIN_S = 20.0
NAME = "work"
# Use a long lease, so that advancing the clock triggers few renewals.
LEASE_S = 600.0


def fail(*_: object) -> None:
    raise OSError("the service is down")


def healthy(fake: FakeCoordinator, stack: ExitStack) -> None:
    assert tenure.job(fake, NAME)(lambda run: None).run("a").state == "done"


def paused_without_a_worker(fake: FakeCoordinator, stack: ExitStack) -> None:
    submitted_without_a_worker(fake, stack)
    fake.jobs.pause(NAME)


def submitted_without_a_worker(fake: FakeCoordinator, stack: ExitStack) -> None:
    tenure.job(fake, NAME)(print).submit("a")
    fake.clock.advance(NO_WORKER_S + 1)


def schedule_without_a_worker(fake: FakeCoordinator, stack: ExitStack) -> None:
    with tenure.scheduled(fake, NAME, cron="0 0 1 * *", timezone="Europe/Berlin")(print):
        eventually(lambda: fake.jobs.state(NAME).next_run, WITHIN_S)
    eventually(lambda: not fake.jobs.state(NAME).workers, WITHIN_S)
    fake.clock.advance(NO_WORKER_S + 1)


def unknown_time_zone(fake: FakeCoordinator, stack: ExitStack) -> None:
    schedule_without_a_worker(fake, stack)
    storage = JobStorage(fake)
    about = without_loop(storage.read(Registration, NAME))
    assert about is not None
    without_loop(storage.register(replace(about, zone="Mars/Olympus_Mons")))
    next_run = fake.jobs.state(NAME).next_run
    assert next_run is not None
    fake.clock.advance(next_run.timestamp() - storage.now() + LATE_AFTER_S + 1)


def failed_run(fake: FakeCoordinator, stack: ExitStack) -> None:
    assert tenure.job(fake, NAME, max_attempts=1)(fail).run("a").state == "failed"


def schedule_that_always_fails(fake: FakeCoordinator, stack: ExitStack) -> None:
    stack.enter_context(tenure.scheduled(fake, NAME, every=10, lease_time=LEASE_S)(fail))
    eventually(lambda: fake.jobs.state(NAME).next_run, WITHIN_S)

    def has_failed(count: int) -> bool:
        return [run.outcome for run in fake.jobs.state(NAME).runs] == ["failed"] * count

    for count in (1, 2, 3):
        fake.clock.advance(10)
        eventually(partial(has_failed, count), WITHIN_S)


def run_in_doubt(fake: FakeCoordinator, stack: ExitStack) -> None:
    job = tenure.job(fake, NAME, max_attempts=1)(lambda run: run.step("send", fail))
    assert job.run("a").state == "in_doubt"


def possible_duplicate(fake: FakeCoordinator, stack: ExitStack) -> None:
    healthy(fake, stack)
    storage = JobStorage(fake)
    without_loop(storage.add_duplicate(Duplicate(NAME, "a", "send", "key", Intent(1, "web-1", storage.now()))))


def hung_runs(count: int, fake: FakeCoordinator, stack: ExitStack) -> None:
    healthy(fake, stack)
    over, begun = threading.Event(), list[str]()

    @tenure.job(fake, NAME, concurrency=20, late_after=60, lease_time=LEASE_S)
    def job(run: Any) -> None:
        begun.append(run.id)
        over.wait()

    for number in range(count):
        job.submit(str(number))
    stack.enter_context(job)
    stack.callback(over.set)
    eventually(lambda: len(begun) == count, WITHIN_S)
    fake.clock.advance(70)


def backlog_behind_a_slow_run(fake: FakeCoordinator, stack: ExitStack) -> None:
    over, begun = threading.Event(), threading.Event()

    @tenure.job(fake, NAME, concurrency=1, late_after=30, timeout=3600, lease_time=LEASE_S)
    def job(run: Any) -> None:
        begun.set()
        over.wait()

    job.submit("a")
    job.submit("b")
    stack.enter_context(job)
    stack.callback(over.set)
    assert begun.wait(WITHIN_S)
    fake.clock.advance(40)


def run_that_keeps_failing(fake: FakeCoordinator, stack: ExitStack) -> None:
    job = stack.enter_context(tenure.job(fake, NAME, backoff=(1000, 1000), late_after=60, lease_time=LEASE_S)(fail))
    job.submit("a")
    eventually(lambda: fake.jobs.run(NAME, "a").state == "waiting", WITHIN_S)
    fake.clock.advance(70)


def damaged_record(fake: FakeCoordinator, stack: ExitStack) -> None:
    healthy(fake, stack)
    fake.records.put(f"job/cursor/{NAME}", b"[]")


def skipped_time(fake: FakeCoordinator, stack: ExitStack) -> None:
    Timeline(fake)
    with JobDriver(tenure.job(fake, NAME, every=PERIOD, late_after=PERIOD / 2)(print)) as driver:
        fake.clock.advance(2 * PERIOD)
        driver.advance(0)


# Maps each situation to its setup function and the expected number of affected runs or calls per kind of problem.
SITUATIONS: dict[str, tuple[Callable[[FakeCoordinator, ExitStack], None], dict[str, int]]] = {
    "healthy": (healthy, {}),
    "paused": (paused_without_a_worker, {}),
    "submitted without a worker": (submitted_without_a_worker, {"no_worker": 1}),
    "schedule without a worker": (schedule_without_a_worker, {"no_worker": 1}),
    "unknown time zone": (unknown_time_zone, {"no_worker": 1, "overdue": 1}),
    "failed run": (failed_run, {"failed": 1}),
    "schedule that always fails": (schedule_that_always_fails, {"failed": 3}),
    "in doubt": (run_in_doubt, {"in_doubt": 1}),
    "duplicate": (possible_duplicate, {"duplicate": 1}),
    "19 hung runs": (partial(hung_runs, 19), {"too_long": 19}),
    "20 hung runs": (partial(hung_runs, 20), {"too_long": 20}),
    "backlog": (backlog_behind_a_slow_run, {"overdue": 1}),
    "keeps failing": (run_that_keeps_failing, {"retrying": 1}),
    "damaged record": (damaged_record, {"unreadable": 1}),
    "skipped time": (skipped_time, {"skipped": 1}),
}


@pytest.fixture
def jobs_list(
    tenure_fake: FakeCoordinator, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Callable[..., tuple[int, str]]:
    """Return a function that runs ``tenure jobs list`` on the fake coordinator and returns its status and output."""
    monkeypatch.setattr(main, "configure_logging", lambda *args: None)
    monkeypatch.setattr(command, "open_coordinator", lambda args: contextlib.nullcontext(tenure_fake))

    def run(*arguments: str) -> tuple[int, str]:
        capfd.readouterr()
        status = main.run(["jobs", "list", *arguments, "--connect", "127.0.0.1:1"], prog="tenure")
        return status, capfd.readouterr().out

    return run


@pytest.fixture
def dashboard(tenure_fake: FakeCoordinator) -> Iterator[Any]:
    from tenure.web import app

    with testclient.TestClient(app(tenure_fake, insecure=True)) as client:
        yield client


def test_every_kind_of_problem_has_a_situation() -> None:
    assert {kind for _, expected in SITUATIONS.values() for kind in expected} == set(PROBLEM_KINDS)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_exit_status_dashboard_and_gauges_agree(
    tenure_fake: FakeCoordinator, jobs_list: Callable[..., tuple[int, str]], dashboard: Any, situation: str
) -> None:
    arrange, expected = SITUATIONS[situation]
    tenure.job(tenure_fake, "other")(lambda run: None).run("a")
    with ExitStack() as stack:
        arrange(tenure_fake, stack)
        problems = [(each.subject, each.kind, each.message) for each in tenure_fake.jobs.problems()]
        assert [(job, kind) for job, kind, _ in problems] == [(NAME, kind) for kind in expected]

        for arguments in ((), (NAME,), (NAME, "--state", "done")):
            status, text = jobs_list(*arguments)
            assert status == bool(problems)
            assert all(message in text for _, _, message in problems)
        listed = json.loads(jobs_list("--json")[1])["problems"]
        assert [(each["subject"], each["kind"], each["message"]) for each in listed] == problems
        assert jobs_list("other")[0] == 0

        overview, details = dashboard.get("/api/jobs").json(), dashboard.get(f"/api/job?name={NAME}").json()
        assert [(each["job"]["name"], each["kind"], each["message"]) for each in overview["problems"]] == problems
        assert [(NAME, each["kind"], each["message"]) for each in details["problems"]] == problems
        home = dashboard.get("/api/problems").json()["problems"]
        assert [(each["job"]["name"], each["kind"], each["message"]) for each in home] == problems
        assert overview["counts"]["problems"] == bool(problems)
        assert details["status"] == problems[0][1] if problems else details["status"] not in PROBLEM_KINDS

        metrics = dashboard.get("/metrics").text
        samples = [each for family in parser.text_string_to_metric_families(metrics) for each in family.samples]
        assert [each.labels for each in samples if each.name == "tenure_problems"] == [
            {"area": "job", "subject": NAME, "kind": kind} for kind in expected
        ]
        assert [each["affected"] for each in details["problems"]] == list(expected.values())
        assert 'name="job/' not in metrics, "the leases that jobs use internally are not exported"


def test_all_viewers_and_pages_share_one_read_of_the_jobs_and_the_elections(
    tenure_fake: FakeCoordinator, dashboard: Any
) -> None:
    from tenure.web import snapshots

    tenure.job(tenure_fake, NAME)(print).submit("a")
    reads = [
        (job_status, "read_status"),
        *((snapshots, each) for each in ("read_status", "examine_elections", "read_name")),
    ]
    with ExitStack() as stack:
        spies = [stack.enter_context(mock.patch.object(*read, wraps=getattr(*read))) for read in reads]
        for path in ("problems", "jobs", "elections", "leases?show=plain", "name?name=a") * 3:
            dashboard.get(f"/api/{path}").raise_for_status()
    assert [each.call_count for each in spies] == [0, 1, 1, 1]


def test_the_problems_do_not_lag_behind_the_list_of_jobs(tenure_fake: FakeCoordinator, dashboard: Any) -> None:
    assert dashboard.get("/api/problems").json()["found"] == 0
    tenure.job(tenure_fake, NAME, late_after=0.5)(print).submit("a")
    tenure_fake.clock.advance(1)
    assert dashboard.get("/api/jobs").json()["problems_found"] == 1
    assert dashboard.get("/api/problems").json()["found"] == 1


def test_readable_gauge_does_not_rely_on_an_earlier_reading_during_an_outage(
    tenure_fake: FakeCoordinator, dashboard: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenure.job(tenure_fake, NAME)(print).submit("a")
    assert "\ntenure_jobs_readable 1\n" in dashboard.get("/metrics").text

    monkeypatch.setattr("tenure.web.scrape.TIMEOUT_S", 0.01)
    monkeypatch.setattr("tenure.web.snapshots.read_status", lambda storage: asyncio.Event().wait())
    tenure_fake.clock.advance(1)
    assert "\ntenure_jobs_readable 1\n" in dashboard.get("/metrics").text, "a slow read is not an outage"

    monkeypatch.setattr(type(tenure_fake.aio), "ready", mock.AsyncMock(return_value=False))
    tenure_fake.clock.advance(1)
    metrics = dashboard.get("/metrics").text
    assert "\ntenure_jobs_readable 0\n" in metrics
    assert "tenure_job_runs{" not in metrics
