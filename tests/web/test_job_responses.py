"""Tests for the job data in the dashboard's API responses and metrics, and for the cost of reading it."""

from __future__ import annotations

import asyncio
import json
from datetime import datetime, timezone
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.jobs.admin.status import JobStatus, RunFailure, read_status
from tenure.jobs.model.records import Registration, StoredRun
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.support import eventually
from tests.web.support_shop import idle_worker, past, timed

pytest.importorskip("starlette")
from tenure.web import commands, confidential, schedule_text
from tenure.web.jobs import JobView, summarize
from tenure.web.responses import ROWS_MAX, details, failure_groups, gauges, overview


def job_views(coordinator: tenure.Coordinator) -> list[JobView]:
    storage = JobStorage(coordinator)
    return summarize(without_loop(read_status(storage)), storage.now(), ROWS_MAX)


def job_details(coordinator: tenure.Coordinator) -> Any:
    """Return the dashboard's details for the only registered job."""
    (job,) = job_views(coordinator)
    return details(job, JobStorage(coordinator).now(), None)


def test_run_is_shown_as_retrying_from_its_first_failure(tenure_fake: FakeCoordinator) -> None:
    with idle_worker(tenure_fake, "web-1", ["job"]):
        tenure.job(tenure_fake, "job")(lambda run: 1 / 0).run("a")
        job = job_details(tenure_fake)
    (run,) = job["open"]
    assert (job["status"], job["problems"], job["counts"]) == ("will_retry", [], {"retrying": 1})
    assert (run["state"], run["attempts"]) == ("retrying", 1)
    assert [each["error"] for each in run["failures"]] == ["ZeroDivisionError: division by zero"]
    assert job["workers"] == [{"node_id": "web-1", "version": 1}]


@pytest.mark.shows("U13")
def test_admin_can_enter_an_enum_as_it_is_shown(tenure_local: tenure.Coordinator) -> None:
    got: list[str] = []
    job = tenure.job(tenure_local, "job", max_attempts=1)(
        lambda run: got.append(run.step("post", lambda key: object()).phrase)
    )
    job.run("a")
    token = confidential.for_admin.set(True)
    shown = json.loads(confidential.dumps(confidential.Confidential(HTTPStatus.OK)))
    confidential.for_admin.reset(token)
    assert shown == '{"$enum": "http:HTTPStatus.OK"}'
    request = {"command": "supply", "name": "job", "id": "a", "step": "post", "result": json.loads(shown)}
    asyncio.run(commands.execute(tenure_local.aio, request))
    assert (job.run("a").state, got) == ("done", ["OK"])


def test_scheduled_run_is_backlog_only_once_it_is_due(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "job")(lambda run: None).submit("a", delay=3600)
    statuses = without_loop(read_status(JobStorage(tenure_fake)))
    due = statuses[0].open[0].wake_at
    assert due is not None
    before, after = (gauges(summarize(statuses, now, ROWS_MAX)) for now in (due - 1, due + 1))
    assert 'state="ready"} 0\ntenure_job_runs{name="job",state="scheduled"} 1\n' in before
    assert "tenure_job_oldest_run_timestamp_seconds{" not in before
    assert 'state="ready"} 1\ntenure_job_runs{name="job",state="scheduled"} 0\n' in after
    assert f'tenure_job_oldest_run_timestamp_seconds{{name="job"}} {float(due)}\n' in after


def test_many_similar_failures_do_not_hide_other_failures() -> None:
    def failure(id: str, day: int, error: str) -> RunFailure:
        return RunFailure("job", id, "done", datetime(2026, 1, day, 23, tzinfo=timezone.utc), "web-1", error, "frames")

    flood = [failure(str(number), 7, f"OSError: order {number}") for number in range(3 * ROWS_MAX)]
    failures = [*flood, failure("other", 7, "KeyError: 1"), failure("tuesday", 6, "OSError: order 1")]
    groups = failure_groups(failures, "", 0)["groups"]
    assert [(each["id"], each["more"]) for each in groups] == [("0", 3 * ROWS_MAX - 1), ("other", 0), ("tuesday", 0)]
    assert [each["id"] for each in failure_groups(failures, "keyerror", 0)["groups"]] == ["other"]


def test_response_size_does_not_grow_with_open_runs() -> None:
    def size(count: int) -> int:
        runs = [StoredRun(f"{number:06}", "instance", 0.0, 1) for number in range(count)]
        jobs = summarize([JobStatus(Registration("job", "job"), open=runs)], 100.0, ROWS_MAX)
        return len(json.dumps([overview(jobs, 100.0, "", "all"), details(jobs[0], 100.0, None), gauges(jobs)]))

    assert size(9000) == size(1000)


def test_failing_apscheduler_job_is_shown_as_failed(tenure_local: tenure.Coordinator) -> None:
    pytest.importorskip("apscheduler")
    from tenure.integrations.apscheduler import BackgroundScheduler

    scheduler = BackgroundScheduler(coordinator=tenure_local)
    scheduler.add_job(divmod, "interval", (1, 0), seconds=0.2, id="broken")
    scheduler.start()
    try:
        eventually(
            lambda: (
                [(job.label, schedule_text.describe(job.status.about)) for job in job_views(tenure_local)]
                == [("failed", "Every 0.2 seconds")]
            ),
            30,
        )
    finally:
        scheduler.shutdown()


def test_any_name_is_a_valid_label(tenure_fake: FakeCoordinator) -> None:
    parser, name = pytest.importorskip("prometheus_client.parser"), 'a "b"\\\n'
    without_loop(JobStorage(tenure_fake).register(Registration(name, "celery", "freq: 1.00 hour", owner="beat")))
    families = parser.text_string_to_metric_families(gauges(job_views(tenure_fake)))
    assert {sample.labels.get("name") for family in families for sample in family.samples} == {None, name}


def test_requests_to_a_store_do_not_grow_with_the_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.stores.backend import StoreBackend

    calls = []

    def counted(real: Any) -> Any:
        def call(*args: object) -> Any:
            calls.append(real.__name__)
            return real(*args)

        return call

    for method in ("read_record", "records", "leases", "state", "indexed", "queue_sizes"):
        monkeypatch.setattr(StoreBackend, method, counted(getattr(StoreBackend, method)))
    with tenure.connect(f"sqlite:///{tmp_path}/leases.db") as coordinator:
        for number in range(6):
            past(coordinator, timed(f"job-{number}", "job" if number < 2 else "schedule", 3600), 3600, 1)
        calls.clear()
        assert [len(job.recent) for job in job_views(coordinator)] == [20] * 6
    assert sorted(calls) == ["indexed", "leases", "leases", "read_record", *["records"] * 6]


def test_responses_omit_arguments_results_and_passwords(tenure_fake: FakeCoordinator) -> None:
    @tenure.job(tenure_fake, "job")
    def job(run: Any, argument: str) -> None:
        run.step("first", lambda key: "hunter2")
        raise OSError("postgresql://app:hunter2@db/shop")

    job.run("a", "hunter2")
    jobs = job_views(tenure_fake)
    text = json.dumps([overview(jobs, 0.0, "", "all"), job_details(tenure_fake)])
    assert ("app:***@db" in text, "hunter2" in text) == (True, False)


def test_schedules_are_described_in_english() -> None:
    celery, triggers = pytest.importorskip("celery.schedules"), pytest.importorskip("apscheduler.triggers.cron")

    def of(schedule: object) -> str:
        return schedule_text.describe(Registration("job", "celery", str(schedule).strip("<>")))

    assert [schedule_text.describe(timed("job", "job", every)) for every in (1, 90, 7200)] == [
        "Every second",
        "Every 90 seconds",
        "Every 2 hours",
    ]
    assert (
        schedule_text.describe(timed("job", "job", cron="@monthly")) == "At 00:00 on the first day of every month (UTC)"
    )
    assert of(celery.schedule(5400)) == "Every 90 minutes"
    assert (
        of(celery.crontab(30, 4, "mon"))
        == of(triggers.CronTrigger(day_of_week="mon", hour=4, minute=30))
        == "At 04:30 on Monday"
    )
    for unlike_cron in (
        triggers.CronTrigger(day_of_week=1),
        triggers.CronTrigger(second=5),
        celery.crontab(0, 0, "mon", 1),
    ):
        assert of(unlike_cron) == str(unlike_cron).strip("<>")
