"""What counts as failed, overdue or too long, on a clock that the test moves. And what is said about times and errors."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.jobs.ledger import Store
from tenure.core.jobs.registry import About, register
from tenure.core.jobs.runs import RunRecord, encode
from tenure.core.jobs.schedules import RunLog
from tenure.core.runtime.steps import without_loop
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.support import eventually
from tests.web.support_shop import past, timed

pytest.importorskip("starlette")
from tenure.web import words
from tenure.web.answers import details, gauges, overview
from tenure.web.jobs import Job, judge
from tenure.web.reader import Reader

pytestmark = pytest.mark.fast


def look(coordinator: tenure.Coordinator) -> list[Job]:
    return judge(*asyncio.run(Reader(coordinator.aio).read()))


def after(fake: FakeCoordinator, seconds: float) -> str:
    """The status of the only job."""
    fake.clock.advance(seconds)
    (job,) = look(fake)
    return job.status


def now_ms(fake: FakeCoordinator) -> int:
    return round(Store(fake).now() * 1000)


def test_run_is_failed_while_it_waits_after_an_error_and_remembers_its_tries(tenure_fake: FakeCoordinator) -> None:
    divisors, seen = [1, 0], []

    @tenure.job(tenure_fake, "job")
    def job(run: Any) -> None:
        seen.append(look(tenure_fake)[0].status)
        run.step("first", str)
        assert 1 / divisors.pop()

    assert (job.run("a").state, after(tenure_fake, 2)) == ("waiting", "failed")
    assert (job.run("a").state, after(tenure_fake, 0), seen) == ("done", "ok", ["running", "failed"])
    (run,) = look(tenure_fake)[0].recent
    assert [each["error"] for each in run.failures] == ["ZeroDivisionError: division by zero"]
    assert run.steps == [{"name": "first", "done": True}]


def test_loop_is_not_drawn_as_done_while_one_of_its_items_fails(tenure_fake: FakeCoordinator) -> None:
    options = tenure.JobOptions(tries=1)
    job = tenure.job(tenure_fake, "job", each=lambda run, after: [] if after else [1, 2], options=options)(
        lambda run, item: 1 / (item - 1)
    )
    assert job.run("a").state == "done"
    assert [(run["id"], run["state"]) for run in details(look(tenure_fake)[0], None)["recent"]] == [("a:1", "failed")]
    tenure_fake.jobs.cancel("job", "a:1")
    assert [(run["id"], run["state"]) for run in details(look(tenure_fake)[0], None)["recent"]] == [("a", "done")]


def test_try_whose_process_died_is_remembered(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(tenure.job(tenure_fake, "job")(lambda run: None), Crash("end")) as driver:
        driver.run("a")
        driver.advance(60)
    assert [each["error"] for each in look(tenure_fake)[0].recent[0].failures] == [
        "its process died, or lost the lease"
    ]


@pytest.mark.parametrize("kind", ["job", "schedule"])
def test_time_that_no_process_runs_for_is_overdue_unless_paused(tenure_fake: FakeCoordinator, kind: str) -> None:
    without_loop(register(Store(tenure_fake), replace(timed("job", kind, 5), jitter_ms=20_000)))
    assert (after(tenure_fake, 49), after(tenure_fake, 7)) == ("new", "overdue")
    tenure_fake.jobs.pause("job")
    assert after(tenure_fake, 500) == "paused"
    tenure_fake.jobs.resume("job")
    assert (after(tenure_fake, 49), after(tenure_fake, 7)) == ("new", "overdue")


@pytest.mark.parametrize("kind", ["job", "schedule"])
def test_times_that_a_wrong_clock_has_used_up_need_a_person(tenure_fake: FakeCoordinator, kind: str) -> None:
    without_loop(register(Store(tenure_fake), timed("job", kind, 5)))
    tenure_fake.records.put("schedule:job", RunLog(now_ms(tenure_fake) + 3_600_000).encode())
    assert (after(tenure_fake, 0), after(tenure_fake, 3600)) == ("failed", "new")


def test_submitted_run_that_no_process_takes_is_overdue(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job")(lambda run: None)
    job.submit("a")
    job.submit("b")
    assert (after(tenure_fake, 29), after(tenure_fake, 2)) == ("new", "overdue")
    job.run("a")
    assert (after(tenure_fake, 29), after(tenure_fake, 2)) == ("ok", "overdue"), "a backlog that moves is not overdue"
    tenure_fake.jobs.cancel("job", "b")
    assert after(tenure_fake, 500) == "ok"


def test_run_that_a_rollback_has_left_is_overdue_at_once(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "job", version=2)(lambda run: None).submit("a")
    tenure.job(tenure_fake, "job")(lambda run: None).run("b")
    assert "version 2" in str(look(tenure_fake)[0].troubles[0].text)


def test_entry_of_another_scheduler_fails_and_is_overdue_without_its_leader(tenure_fake: FakeCoordinator) -> None:
    without_loop(register(Store(tenure_fake), About("job", "celery", "freq: 5.00 seconds", owner="beat")))
    log = RunLog(next_ms=now_ms(tenure_fake) + 5000).begin(1, 1, 1, "beat", 1)
    tenure_fake.records.put("schedule:job", log.end(2, "failed", OSError("no broker")).encode())
    assert after(tenure_fake, 0) == "failed"
    tenure_fake.records.put("schedule:job", log.end(2, "sent").encode())
    assert (after(tenure_fake, 34), after(tenure_fake, 2)) == ("ok", "overdue")


def test_failing_job_of_apscheduler_is_failed(tenure_local: tenure.Coordinator) -> None:
    pytest.importorskip("apscheduler")
    from tenure.integrations.apscheduler import BackgroundScheduler

    scheduler = BackgroundScheduler(coordinator=tenure_local)
    scheduler.add_job(divmod, "interval", (1, 0), seconds=0.2, id="broken")
    scheduler.start()
    try:
        eventually(
            lambda: [(job.status, job.times) for job in look(tenure_local)] == [("failed", "Every 0.2 seconds")], 30
        )
    finally:
        scheduler.shutdown()


def test_schedule_runs_too_long_and_is_failed_when_its_process_is_gone(tenure_fake: FakeCoordinator) -> None:
    without_loop(register(Store(tenure_fake), timed("job", "schedule", 5)))
    lease, began = tenure_fake.acquire("job", lease_time=100), now_ms(tenure_fake)
    assert lease is not None
    log = RunLog().begin(0, 0, 0, "web-1", 1).end(30_000, "completed").begin(began, began, began, "web-1", lease.token)
    tenure_fake.records.put("schedule:job", log.encode())
    assert [after(tenure_fake, seconds) for seconds in (89, 2, 10)] == ["running", "too_long", "failed"]


@pytest.mark.parametrize(
    ("key", "value"),
    [("schedule:job", b"[]"), ("job/open/job/b", encode(RunRecord("b", "b", "soon", 1))), ("schedule/job", b"x")],  # type: ignore[arg-type]  # on purpose
)
def test_job_with_a_damaged_record_is_failed_and_hides_no_other(
    tenure_fake: FakeCoordinator, key: str, value: bytes
) -> None:
    for name in ("job", "other"):
        tenure.job(tenure_fake, name)(lambda run: None).run("a")
    tenure_fake.records.put(key, value)
    assert [(job.name, job.status) for job in look(tenure_fake)] == [("job", "failed"), ("other", "ok")]


def test_any_name_is_a_valid_label(tenure_fake: FakeCoordinator) -> None:
    parser, name = pytest.importorskip("prometheus_client.parser"), 'a "b"\\\n'
    without_loop(register(Store(tenure_fake), About(name, "celery", "freq: 1.00 hour", owner="beat")))
    families = parser.text_string_to_metric_families(gauges(look(tenure_fake)))
    assert {sample.labels.get("name") for family in families for sample in family.samples} == {None, name}


def test_requests_to_a_store_do_not_grow_with_the_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.stores.backend import StoreBackend

    calls = []

    def counted(real: Any) -> Any:
        def call(*args: object) -> Any:
            calls.append(real.__name__)
            return real(*args)

        return call

    for verb in ("read_record", "records", "leases", "state"):
        monkeypatch.setattr(StoreBackend, verb, counted(getattr(StoreBackend, verb)))
    with tenure.connect(f"sqlite:///{tmp_path}/leases.db") as coordinator:
        for number in range(6):
            past(coordinator, timed(f"job-{number}", "job" if number < 2 else "schedule", 3600), 3600, 1)
        calls.clear()
        assert [len(job.recent) for job in look(coordinator)] == [20] * 6
    assert calls == ["records"] * 6


def test_no_answer_has_arguments_results_or_passwords(tenure_fake: FakeCoordinator) -> None:
    @tenure.job(tenure_fake, "job")
    def job(run: Any, argument: str) -> None:
        run.step("first", lambda key: "hunter2")
        raise OSError("postgresql://app:hunter2@db/shop")

    job.run("a", "hunter2")
    jobs = look(tenure_fake)
    text = json.dumps([overview(jobs, "", "all"), details(jobs[0], None)])
    assert ("app:***@db" in text, "hunter2" in text) == (True, False)


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("redis://:p@ss/w@host:1/0 is down", "redis://:***@host:1/0 is down"),
        ("host=db password=abc user=x", "host=db password=*** user=x"),
        ("https://a.example/?api_key=abc&b=1", "https://a.example/?api_key=***&b=1"),
        ("cut off in mysql://app:hun", "cut off in mysql://app:***"),
        ("no route to http://db:5432/x", "no route to http://db:5432/x"),
    ],
)
def test_passwords_in_errors_are_hidden(error: str, shown: str) -> None:
    assert words.without_passwords(error) == shown


def test_times_in_words() -> None:
    celery, triggers = pytest.importorskip("celery.schedules"), pytest.importorskip("apscheduler.triggers.cron")

    def of(schedule: object) -> str:
        return words.times(About("job", "celery", str(schedule).strip("<>")))

    assert [words.times(timed("job", "job", every)) for every in (1, 90, 7200)] == [
        "Every second",
        "Every 90 seconds",
        "Every 2 hours",
    ]
    assert words.times(timed("job", "job", cron="@monthly")) == "At 00:00 on the first day of every month (UTC)"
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
