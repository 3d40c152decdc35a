"""An application inside a ``JobDriver`` block, as in its users' tests."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest

import tenure
from tenure.electors.reports.status import read_elections
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver, eventually

pytest.importorskip("starlette")
pytest.importorskip("flask")

import flask
from anyio.from_thread import start_blocking_portal

from tenure.integrations.flask import Tenure as FlaskTenure
from tenure.integrations.starlette import Tenure

pytestmark = pytest.mark.shows("V40")


@pytest.fixture(params=["lifespan", "thread"])
def jobs(request: pytest.FixtureRequest) -> Iterator[Any]:
    """An application that starts as under FastAPI, or as under Flask and Django."""
    application: Any = Tenure("local")
    if request.param == "thread":
        app = flask.Flask("shop")
        app.config["TENURE"] = {"CONNECT": "local"}
        application = FlaskTenure(app)
    yield application
    application.coordinator.close()


@contextlib.contextmanager
def running(jobs: Any) -> Iterator[None]:
    if isinstance(jobs, Tenure):
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(jobs.lifespan()):
            yield
    else:
        jobs.start()
        try:
            yield
        finally:
            jobs._stop()


def test_only_the_driver_works_in_its_block(jobs: Any) -> None:
    done: list[str] = []
    export = jobs.job("export")(lambda run: done.append(run.id))
    mail = jobs.job("mail")(lambda run: done.append(run.id))
    jobs.leader("prices", pause=1)(lambda: done.append("leader"))
    jobs.supervisor("totals", keys=lambda: ["supervisor"])(done.append)
    jobs.migration("schema", is_applied=lambda: "schema" in done)(lambda: done.append("schema"))
    with JobDriver(export) as driver:
        for id in ("first", "second"):
            with running(jobs):
                eventually(lambda: "schema" in done and jobs.is_ready(), 60)
                assert not export.started
                assert not mail.started
                export.submit(id)
                mail.submit(f"mail about {id}")
                assert jobs.coordinator.jobs.run("export", id).state == "ready"
                driver.advance(5)
                assert jobs.coordinator.jobs.run("export", id).state == "done"
        assert {each.kind for each in without_loop(read_elections(driver.coordinator))} <= {"migration"}
    assert done == ["schema", "first", "second"]
    with running(jobs):
        export.submit("real")
        eventually(lambda: {"real", "leader", "supervisor"} <= set(done), 60)


def test_work_starts_on_a_coordinator_whose_driver_has_ended(jobs: Any, tenure_fake: FakeCoordinator) -> None:
    export = jobs.job("export")(lambda run: None)
    with JobDriver(tenure.job(tenure_fake, "other")(lambda run: None)):
        pass
    with jobs.override(tenure_fake), running(jobs):
        assert export.started


@pytest.mark.parametrize("is_async", [False, True])
def test_driver_takes_a_scheduled_function(jobs: Any, is_async: bool) -> None:
    called: list[datetime] = []

    def clean_up(due: datetime) -> None:
        called.append(due)

    async def clean_up_async(due: datetime) -> None:
        await asyncio.sleep(0)
        clean_up(due)

    function = clean_up_async if is_async else clean_up
    assert jobs.scheduled("cleanup", every=60)(function) is function
    with JobDriver([jobs.job("export")(lambda run: None), function]) as driver:
        driver.advance(200)
    assert [(due - called[-3]).total_seconds() for due in called[-3:]] == [0, 60, 120]


def test_driver_runs_every_schedule_of_a_function(jobs: Any) -> None:
    function = functools.partial(lambda unused, due: None, None)
    for name in ("often", "seldom"):
        jobs.scheduled(name, every=60)(function)
    with JobDriver(function) as driver:
        driver.advance(120)
        assert all(driver.coordinator.jobs.find(name, state="done").runs for name in ("often", "seldom"))


def test_scheduled_callable_is_left_as_it_was(jobs: Any) -> None:
    function = jobs.scheduled("often", every=60)(functools.partial(print, end=""))
    assert not vars(function)
    with pytest.raises(tenure.UsageError, match="needs a job"):
        JobDriver(functools.wraps(function)(lambda due: None))


def test_driver_refuses_a_function_that_has_no_schedule() -> None:
    with pytest.raises(tenure.UsageError, match=r"got function.*scheduled"):
        JobDriver(lambda due: None)
