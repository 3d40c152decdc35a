"""Tests that a worker with a wrong clock neither runs a schedule at the wrong times nor deletes finished runs early."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import tenure
from tenure.jobs.decorators import definition_of
from tenure.jobs.storage import JobStorage
from tenure.jobs.sweep import sweep
from tenure.runtime.steps import without_loop
from tests.jobs.support_jobs import DAY
from tests.jobs.support_schedules import PATIENCE_S, periodic, problem_ids
from tests.stores.support_postgresql import DurablePostgres
from tests.support import eventually
from tests.support.nodes import NodeGroup


@pytest.fixture(scope="module", params=["memory", "raft", "postgresql"])
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    if request.param == "memory":
        yield f"memory://{uuid4().hex}"
    elif request.param == "postgresql":
        with DurablePostgres().running() as server:
            yield server.url
    else:
        with NodeGroup(Path(tmp_path_factory.mktemp("raft")), 1) as group:
            yield group.endpoints


@contextlib.contextmanager
def wrong_clock(coordinator: tenure.Coordinator, ahead_s: float) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(coordinator._backend.loop._env, "wall", lambda: time.time() + ahead_s)
        yield


@pytest.mark.parametrize("lasts_s", [0, pytest.param(10, marks=pytest.mark.campaign)])
@pytest.mark.parametrize("wrong_from", ["the start", "later"])
@pytest.mark.parametrize("days", [30, -30], ids=["ahead", "behind"])
def test_wrong_clock_causes_no_duplicate_or_mistimed_runs(
    target: Any, days: int, wrong_from: str, lasts_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    suffix, began = uuid4().hex[:8], time.time()
    nights: list[datetime] = []
    ticks: list[datetime] = []
    mails: list[str] = []
    with tenure.connect(target) as coordinator, contextlib.ExitStack() as stack:
        mail = tenure.job(coordinator, f"mail-{suffix}")(lambda run: mails.append(run.id))
        billing = tenure.job(coordinator, f"billing-{suffix}", every=DAY, catch_up="all")(
            lambda run: nights.append(run.due)
        )
        ticker = tenure.scheduled(coordinator, f"ticker-{suffix}", every=0.1)(ticks.append)

        def start() -> None:
            for job in (mail, billing, ticker):
                stack.enter_context(job)
            eventually(lambda: all(coordinator.jobs.state(job.name).workers for job in (mail, billing, ticker)), 20)

        def send(id: str) -> None:
            assert mail.submit(id)
            eventually(lambda: coordinator.jobs.run(mail.name, id).state == "done", PATIENCE_S)

        def sweep_and_tick() -> None:
            without_loop(sweep(definition_of(mail), JobStorage(coordinator)))
            # Any operator command makes the worker check its schedule and its clocks.
            coordinator.jobs.pause(billing.name, below=1)
            coordinator.jobs.resume(billing.name)

        if wrong_from == "later":
            start()
            send("before")
        with wrong_clock(coordinator, days * DAY):
            until = time.monotonic() + lasts_s
            if wrong_from == "the start":
                start()
            send("during")
            sweep_and_tick()
            eventually(lambda: "job.clock_skew" in caplog.text and time.monotonic() > until, PATIENCE_S)
        corrected = time.time()
        sweep_and_tick()
        coordinator.jobs.run_now(billing.name)
        eventually(lambda: nights and not coordinator.jobs.state(billing.name).requested, PATIENCE_S)
        eventually(lambda: ticks and ticks[-1].timestamp() > corrected, PATIENCE_S)
        assert not any(mail.submit(id) for id in mails)
        assert not [id for id in problem_ids(coordinator) if suffix in id]
    assert [due for due in nights + ticks if not began - 2 < due.timestamp() < time.time()] == []
    assert len(ticks) == len(set(ticks))


def test_cursor_that_is_far_ahead_is_reported_until_the_job_is_reset() -> None:
    """``tenure.local`` uses one clock for both the worker and the server, so both are wrong here."""
    ran: list[datetime] = []
    with tenure.local() as coordinator:
        with wrong_clock(coordinator, DAY), periodic(coordinator, "schedule", ran.append, every=0.1):
            eventually(lambda: ran, PATIENCE_S)
        ran.clear()
        with periodic(coordinator, "schedule", ran.append, every=0.1):
            eventually(lambda: problem_ids(coordinator) == ["job:overdue"], PATIENCE_S)
            assert ("tenure jobs forget" in coordinator.jobs.problems()[0].message, ran) == (True, [])
        eventually(lambda: not coordinator.jobs.state("job").workers, PATIENCE_S)
        coordinator.jobs.forget("job")
        with periodic(coordinator, "schedule", ran.append, every=0.1):
            eventually(lambda: ran, PATIENCE_S)
            assert problem_ids(coordinator) == []
