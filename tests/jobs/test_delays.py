"""Tests for delayed runs, and for submitting a run by job name."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.storage import JobStorage
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, only, states
from tests.support import eventually

pytestmark = pytest.mark.quick


def test_worker_starts_a_delayed_run_when_it_is_due_and_not_before(coordinator: tenure.Coordinator) -> None:
    began: list[datetime] = []
    with tenure.job(coordinator, "job")(lambda run: began.append(datetime.now(timezone.utc))) as job:
        job.submit("a", at=(due := datetime.now(timezone.utc) + timedelta(seconds=0.3)))
        eventually(lambda: began, 20)
    assert began[0] >= due


def test_delay_outlasts_retention_leases_and_a_deployment(tenure_fake: FakeCoordinator) -> None:
    calls: list[int] = []
    old, new = (
        tenure.job(tenure_fake, "job", version=version, retention=DAY)(lambda run, n=version: calls.append(n))
        for version in (1, 2)
    )
    assert old.submit("a", delay=timedelta(days=3))
    assert (only(tenure_fake).state, tenure_fake.jobs.problems()) == ("scheduled", [])
    with JobDriver(old) as driver:
        driver.advance(2 * DAY)
        assert (old.submit("a"), old.run("a").state) == (False, "scheduled")
    with JobDriver(new) as driver:
        driver.advance(DAY - 1)
        assert not calls
        driver.advance(2 * DAY)
    assert calls == [2]


def test_retry_starts_a_delayed_run_and_cancel_ends_it(tenure_local: tenure.Coordinator) -> None:
    job = tenure.job(tenure_local, "job")(lambda run: None)
    for id in "ab":
        job.submit(id, delay=DAY)
    tenure_local.jobs.retry("job", "a")
    tenure_local.jobs.cancel("job", "b")
    assert [job.run(id).state for id in "ab"] == ["done", "cancelled"]


def test_worker_whose_clock_is_behind_does_not_start_a_delayed_run(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, wall = tenure.job(tenure_fake, "job")(lambda run: None), JobStorage(tenure_fake).now()
    job.submit("a", delay=DAY)
    monkeypatch.setattr(JobStorage, "clocks", lambda storage: (wall, wall + 2 * DAY))
    assert job.run("a").state == "scheduled"


def test_submitter_whose_clock_is_ahead_does_not_make_a_run_start_early(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, wall = tenure.job(tenure_fake, "job")(lambda run: None), JobStorage(tenure_fake).now()
    with monkeypatch.context() as patch:
        patch.setattr(JobStorage, "clocks", lambda storage: (wall + 90, wall + 90))
        job.submit("a", at=datetime.fromtimestamp(wall + 60, timezone.utc))
    job.submit("past", at=datetime.fromtimestamp(wall - DAY, timezone.utc))
    assert (job.run("a").state, job.run("past").state) == ("scheduled", "done")


@pytest.mark.parametrize(
    "options",
    [
        {"at": datetime(2100, 1, 1)},
        {"at": 5},
        {"at": datetime(2100, 1, 1, tzinfo=timezone.utc)},
        {"delay": -1},
        {"at": datetime.now(timezone.utc), "delay": 1},
    ],
    ids=["naive", "number", "too far", "negative", "both"],
)
def test_invalid_at_or_delay_is_rejected(tenure_local: tenure.Coordinator, options: dict[str, Any]) -> None:
    with pytest.raises(tenure.UsageError):
        tenure.job(tenure_local, "job")(print).submit("a", **options)
    assert not states(tenure_local)


def test_submit_by_name_works_without_job_code(coordinator: tenure.Coordinator) -> None:
    seen: list[object] = []

    @tenure.job(coordinator, "job", version=3)
    def job(run: Run, name: str) -> None:
        seen.append((run.id, name))

    with job:
        eventually(coordinator.jobs.names, 20)
        assert [coordinator.jobs.submit("job", 17, "ada", delay=0.01) for _ in range(2)] == [True, False]
        eventually(lambda: seen == [("17", "ada")], 20)


def test_submit_by_name_refuses_an_unknown_job_and_a_schedule(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.admin.api.REGISTRATION_RETRY_DELAYS_S", ())
    with tenure.scheduled(tenure_local, "report", every=DAY)(print):
        eventually(tenure_local.jobs.names, 20)
    for name, message in [("reprot", "no job is registered"), ("report", "is a schedule")]:
        with pytest.raises(tenure.UsageError, match=message):
            tenure_local.jobs.submit(name, "a")
