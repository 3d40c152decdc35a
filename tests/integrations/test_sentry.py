"""Tests for the events that the real Sentry SDK sends when a job fails."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs.model.states import DEATHS_MAX
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, stored
from tests.observe.support_observers import Form, run_example
from tests.observe.support_observers import form as form
from tests.support import eventually

pytest.importorskip("sentry_sdk")

import sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from tenure.integrations.sentry import TenureIntegration

pytestmark = [pytest.mark.quick, pytest.mark.shows("K36")]


class Sent(Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []

    def capture_envelope(self, envelope: Any) -> None:
        if (event := envelope.get_event()) is not None:
            self.events.append(event)


def start(*integrations: Any) -> list[Any]:
    """Initialize Sentry and return the list that collects its events.

    The default integrations are disabled, because they would patch the standard library for all later tests.
    """
    sent, logs = Sent(), LoggingIntegration(event_level=logging.ERROR)
    options: Any = {"transport": sent, "default_integrations": False, "release": "1", "auto_session_tracking": False}
    sentry_sdk.init("http://key@127.0.0.1:1/1", integrations=[logs, *integrations], **options)
    return sent.events


@pytest.fixture(autouse=True)
def _closed() -> Iterator[None]:
    yield
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.fixture(params=[[], [DedupeIntegration]], ids=["alone", "dedupe"])
def both_ways(request: pytest.FixtureRequest) -> list[Any]:
    return start(*(each() for each in request.param), TenureIntegration())


@pytest.fixture
def events() -> list[Any]:
    return start(TenureIntegration())


def tags(event: Any) -> dict[str, str]:
    return {name.removeprefix("tenure."): value for name, value in event["tags"].items()}


def raised(event: Any) -> tuple[str, list[str]]:
    exception = event["exception"]["values"][-1]
    return exception["type"], [frame["function"] for frame in exception.get("stacktrace", {}).get("frames", [])]


def test_each_attempt_sends_its_exception_once(
    tenure_local: tenure.Coordinator, form: Form, both_ways: list[Any]
) -> None:
    async def charge(key: str) -> None:
        raise OSError("no route")

    async def job(run: Any) -> None:
        await form.step(run, "charge", charge, key_ttl=DAY)

    assert [form.run(tenure_local, job, max_attempts=2).state for _ in range(2)] == ["waiting", "failed"]
    assert [tags(each) for each in both_ways] == [
        {"job": "job", "run_id": "a", "step": "charge", "attempt": "1", "state": "waiting"},
        {"job": "job", "run_id": "a", "step": "charge", "attempt": "2", "state": "failed"},
    ]
    assert [(kind, frames[-1]) for kind, frames in map(raised, both_ways)] == [("OSError", "charge")] * 2


def test_each_run_has_its_own_scope(tenure_local: tenure.Coordinator, form: Form, events: list[Any]) -> None:
    async def charge(key: str) -> None:
        pass

    async def job(run: Any) -> None:
        sentry_sdk.set_tag(f"customer-{run.id}", "yes")
        sentry_sdk.add_breadcrumb(message=f"crumb {run.id}")
        await form.step(run, "charge", charge)
        if run.id == "2":
            raise ValueError

    for id in "123":
        form.run(tenure_local, job, id, max_attempts=1)
    sentry_sdk.capture_message("afterwards")
    failure, afterwards = events
    assert tags(failure) == {
        "job": "job",
        "run_id": "2",
        "attempt": "1",
        "state": "failed",
        "customer-2": "yes",
    }
    assert [each["message"] for each in failure["breadcrumbs"]["values"] if "crumb" in each["message"]] == ["crumb 2"]
    assert (failure["transaction"], afterwards.get("tags", {}), afterwards.get("transaction")) == ("job", {}, None)


def test_timeout_shows_where_the_call_hangs(tenure_fake: FakeCoordinator, form: Form, events: list[Any]) -> None:
    async def charge(key: str) -> None:
        await form.hang(tenure_fake, 60)

    async def job(run: Any) -> None:
        await form.step(run, "charge", charge, key_ttl=DAY)

    form.run(tenure_fake, job, timeout=60, max_attempts=1)
    ((kind, frames),) = map(raised, events)
    assert (kind, "hang" in frames, tags(events[0])["step"]) == ("TimeoutError", True, "charge")


def test_run_that_fails_because_worker_died_is_reported(tenure_local: tenure.Coordinator, events: list[Any]) -> None:
    job = tenure.job(tenure_local, "job", **QUICK)(kill)
    for _ in range(DEATHS_MAX):
        crash(job)
    assert job.run("a").state == "failed"
    (event,) = events
    assert ("worker died" in event["exception"]["values"][0]["value"], tags(event)["state"]) == (True, "failed")


def test_failure_outside_the_users_code_is_sent(tenure_local: tenure.Coordinator, events: list[Any]) -> None:
    job = tenure.job(tenure_local, "job")(print)
    job.submit("a")
    # The run dates from when the job was a schedule, so it is refused without a call.
    (run := stored(tenure_local)).origin.single_attempt = True
    without_loop(JobStorage(tenure_local).save(run))
    job.run("a")
    assert [(raised(each)[0], tags(each)["run_id"]) for each in events] == [("NonRetryableError", "a")]


def test_worker_sends_the_failure_of_a_schedule(tenure_local: tenure.Coordinator, events: list[Any]) -> None:
    with tenure.scheduled(tenure_local, "report", cron="0 0 29 2 *")(lambda due: 1 / 0):
        eventually(tenure_local.jobs.names, 30)
        tenure_local.jobs.run_now("report")
        eventually(lambda: events, 30)
    assert [(raised(each)[0], tags(each)["job"]) for each in events] == [("ZeroDivisionError", "report")]


def test_without_the_integration_the_error_log_has_the_first_and_the_final_failure(
    tenure_local: tenure.Coordinator, form: Form
) -> None:
    async def job(run: Any) -> None:
        raise OSError("no route")

    events = start()
    assert [form.run(tenure_local, job, max_attempts=3).state for _ in range(3)] == ["waiting", "waiting", "failed"]
    assert [(each["extra"]["tenure_run_id"], each["extra"]["tenure_attempt"]) for each in events] == [
        ("a", 1),
        ("a", 3),
    ]
    assert [(kind, frames[-1]) for kind, frames in map(raised, events)] == [("OSError", "job")] * 2


@pytest.mark.full
def test_example_runs() -> None:
    assert "failed" in run_example("docs/integrations/sentry.md", "sentry")
