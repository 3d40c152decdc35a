"""Tests for the events that the real Sentry SDK sends when a job, a leader or a connection fails."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs.model.states import DEATHS_MAX
from tenure.jobs.storage import JobStorage
from tenure.runtime import logs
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

# Sentry sends the source lines around each frame, so the password is kept away from the tests that use it.
PASSWORD = "horse-battery-staple"


class Sent(Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []

    def capture_envelope(self, envelope: Any) -> None:
        if (event := envelope.get_event()) is not None:
            self.events.append(event)


def start(*integrations: Any, event_level: int | None = logging.ERROR) -> list[Any]:
    """Initialize Sentry and return the list that collects its events.

    The default integrations are disabled, because they would patch the standard library for all later tests.
    """
    sent, logged = Sent(), LoggingIntegration(event_level=event_level)
    options: Any = {"transport": sent, "default_integrations": False, "release": "1", "auto_session_tracking": False}
    sentry_sdk.init("http://key@127.0.0.1:1/1", integrations=[logged, *integrations], **options)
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


@pytest.fixture(params=[None, logging.ERROR], ids=["logs are no events", "logs are events"])
def with_either_default(request: pytest.FixtureRequest) -> list[Any]:
    """Start Sentry with the logging defaults of version 3, and with those of version 2."""
    return start(TenureIntegration(), event_level=request.param)


@pytest.mark.shows("U14")
@pytest.mark.parametrize("kind", ["leader", "supervisor"])
def test_each_error_of_a_loop_is_sent_once(
    kind: str, tenure_local: tenure.Coordinator, with_either_default: list[Any]
) -> None:
    calls = []

    def work(key: str = "") -> None:
        calls.append(key)
        if len(calls) == 1:
            raise OSError("no route")

    service: Any
    if kind == "leader":
        service = tenure.leader(tenure_local, "feeds", pause=0.01)(work)
    else:
        service = tenure.Supervisor(tenure_local, lambda: ["acme"], work, name="feeds", pause=0.01)
    with service:
        eventually(lambda: len(calls) > 1, 30)
    logs.flush(30)
    assert [(error, frames[-1]) for error, frames in map(raised, with_either_default)] == [("OSError", "work")]


@pytest.mark.shows("U14")
def test_failure_of_a_job_is_not_sent_again_as_a_log_record(
    tenure_local: tenure.Coordinator, with_either_default: list[Any]
) -> None:
    tenure.job(tenure_local, "job", max_attempts=1)(lambda run: 1 / 0).run("a")
    logs.flush(30)
    assert [tags(each)["state"] for each in with_either_default] == ["failed"]


@pytest.mark.shows("U14")
def test_only_errors_of_tenure_are_added() -> None:
    events = start(TenureIntegration(), event_level=None)
    logging.getLogger("shop").error("of the application")
    logs.Logger("tenure.example").warning("a warning")
    logs.Logger("tenure.example").error("an error")
    assert [each["logentry"]["message"] for each in events] == ["an error"]


@pytest.mark.shows("U14")
def test_later_init_without_the_integration_turns_it_off() -> None:
    start(TenureIntegration())
    events = start(event_level=None)
    logs.Logger("tenure.example").error("an error")
    assert events == []


@pytest.mark.shows("U14")
def test_error_that_a_filter_drops_is_not_sent(with_either_default: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("tenure.example"), "filters", [logging.Filter("shop")])
    logs.Logger("tenure.example").error("an error")
    assert with_either_default == []


@pytest.mark.shows("U14")
def test_stack_of_an_error_without_an_exception_has_no_password(with_either_default: list[Any]) -> None:
    def work(url: str) -> None:
        logs.Logger("tenure.example").error("an error")

    sentry_sdk.get_client().options["attach_stacktrace"] = True
    work(f"postgresql://app:{PASSWORD}@db/shop")
    (event,) = with_either_default
    assert PASSWORD not in json.dumps(event)


WITH_DEFAULTS = """
import logging.config, sys, threading
import sentry_sdk, tenure
from tenure.integrations.sentry import TenureIntegration

def show(event, hint):
    print(event["exception"]["values"][-1]["type"])
    sent.set()

sent = threading.Event()
# The integrations for other libraries would import each one that is installed.
options = {"before_send": show, "auto_enabling_integrations": False}
sentry_sdk.init("http://key@127.0.0.1:1/1", integrations=[TenureIntegration()], **options)
# Django applies LOGGING after the settings have run. That removes the handlers of each logger that it names.
logging.config.dictConfig({"version": 1, "disable_existing_loggers": False, "loggers": {"tenure": {}}})
with tenure.local() as coordinator:
    with tenure.leader(coordinator, "feeds", pause=3600)(lambda: 1 / 0):
        sent.wait(30)
"""


@pytest.mark.shows("U14")
def test_with_the_defaults_an_error_reaches_sentry_and_still_reaches_stderr() -> None:
    done = subprocess.run([sys.executable, "-c", WITH_DEFAULTS], capture_output=True, text=True, timeout=60, check=True)
    # On a slow machine, the leader may have been called again before it was closed.
    logged = done.stderr.count("leader.work_failed")
    assert done.stdout.split() == ["ZeroDivisionError"] * logged != []


def sent_for(call: Any, events: list[Any]) -> str:
    with pytest.raises(tenure.CoordinationError) as failure:
        call()
    sentry_sdk.capture_exception(failure.value)
    (event,) = events
    return json.dumps(event)


@pytest.mark.shows("U14")
@pytest.mark.parametrize("form", ["blocking", "asyncio"])
@pytest.mark.parametrize(
    "template",
    [
        "postgresql://app:{}@127.0.0.1:1/shop",
        "postgresql://127.0.0.1:1/shop?password={}",
        "redis://:{}@127.0.0.1:1/0",
        "redis://:{}@127.0.0.1:1/0?unknown=1",
        "mysql://app:{}@127.0.0.1:1/shop",
        "etcd://app:{}@127.0.0.1:1",
    ],
)
def test_failed_connect_sends_no_password(template: str, form: str, events: list[Any]) -> None:
    def connect() -> None:
        settings = {"urls": [url := template.format(PASSWORD)], "timeout": 0.1}
        if form == "blocking":
            tenure.connect(url, timeout=0.1)
        asyncio.run(tenure.aio.connect(url, timeout=0.1))
        del settings

    assert PASSWORD not in sent_for(connect, events)


@pytest.mark.shows("U14")
def test_failed_connect_sends_no_secret_of_a_raft_group(events: list[Any]) -> None:
    assert PASSWORD not in sent_for(lambda: tenure.connect("127.0.0.1:1", secret=PASSWORD, timeout=0.1), events)


@pytest.mark.shows("U14")
def test_variables_of_a_job_are_still_sent(tenure_local: tenure.Coordinator, events: list[Any]) -> None:
    def job(run: Any) -> None:
        order = "key=17"
        raise ValueError(order)

    tenure.job(tenure_local, "job", max_attempts=1)(job).run("a")
    assert events[0]["exception"]["values"][-1]["stacktrace"]["frames"][-1]["vars"]["order"] == "'key=17'"


@pytest.mark.full
def test_example_runs() -> None:
    assert "failed" in run_example("docs/monitoring.md", "sentry")
