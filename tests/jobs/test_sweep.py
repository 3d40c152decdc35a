"""Tests for the periodic cleanup: what it deletes, what it keeps, and how much it reads."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

import tenure
from tenure.core.index import Indexed
from tenure.jobs import Job, Run, sweep
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import FIRST_PAGE, BackendAccess
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, stepping, stored_keys, sweep_now

pytestmark = pytest.mark.quick

RETENTION = 1000
EXPIRED = RETENTION + 2


def kept_counts(coordinator: tenure.Coordinator) -> dict[str, int]:
    sizes = without_loop(JobStorage(coordinator).queue_sizes("kept/job/"))
    return {queue.split("/")[2]: size.records for queue, size in sizes.items() if size.records}


def declare(coordinator: tenure.Coordinator, function: Any = lambda run, *args: None, **options: Any) -> Job:
    return tenure.job(coordinator, "job", **{"retention": RETENTION, **QUICK, **options})(function)


def fails_once(run: Run, *args: object) -> None:
    if run.attempt == 1:
        raise OSError("no route")


def test_finished_run_keeps_its_id_for_the_retention(fake: FakeCoordinator) -> None:
    job = declare(fake)
    job.run("a")
    fake.clock.advance(RETENTION - 1)
    sweep_now(job)
    assert (kept_counts(fake), job.submit("a")) == ({"run": 1}, False)
    fake.clock.advance(2)
    sweep_now(job)
    assert (kept_counts(fake), job.submit("a")) == ({}, True)


def test_older_runs_shrink_but_keep_their_id_and_expire(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 2)
    job = declare(tenure_fake)
    for id in "abcde":
        job.run(id)
        tenure_fake.clock.advance(1)
    sweep_now(job)
    assert kept_counts(tenure_fake) == {"id": 3, "run": 2}
    assert [run.id for run in tenure_fake.jobs.runs(state="done")] == ["d", "e"]
    assert (job.submit("a"), tenure_fake.jobs.run("job", "a").state) == (False, "done")
    tenure_fake.clock.advance(RETENTION + 1)
    sweep_now(job)
    assert kept_counts(tenure_fake) == {}


@pytest.mark.full
@pytest.mark.shows("K36")
def test_failure_of_a_schedule_stays_visible_for_the_retention(fake: FakeCoordinator) -> None:
    divisors = iter([0])
    job = tenure.scheduled(fake, "job", every=3600)(lambda due: 1 / next(divisors, 1))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(2 * DAY)
    assert kept_counts(fake)["scheduled"] < 48
    (failure,) = fake.jobs.failures("job")
    assert (failure.error.partition(":")[0], __file__ in str(failure.traceback)) == ("ZeroDivisionError", True)
    fake.clock.advance(5 * DAY + 3601)
    sweep_now(job)
    assert fake.jobs.failures("job") == []


def test_number_of_examples_is_limited(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    monkeypatch.setattr(sweep, "EXAMPLES_KEPT", 2)
    job = declare(tenure_fake, fails_once, retention=DAY)
    for id in "abc":
        assert [job.run(id).state for _ in range(2)] == ["waiting", "done"]
        tenure_fake.clock.advance(3600)
    sweep_now(job)
    assert (kept_counts(tenure_fake), [each.id for each in tenure_fake.jobs.failures("job")]) == (
        {"id": 3, "example": 2},
        ["c", "b"],
    )


def test_resolution_is_kept_while_its_run_is_open(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, kill)
    crash(job)
    assert job.run("a").state == "in_doubt"
    tenure_fake.jobs.resolve("job", "a", done=True, result=None)
    # The first sweep only starts the resolution's retention.
    for _ in range(2):
        tenure_fake.clock.advance(8 * DAY)
        sweep_now(job)
    assert (kept_counts(tenure_fake), job.run("a").state) == ({"resolution": 1}, "done")
    tenure_fake.clock.advance(8 * DAY)
    sweep_now(job)
    assert kept_counts(tenure_fake) == {}


@pytest.mark.full
def test_newest_scheduled_run_is_never_deleted(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers rely on it to recognize a run that a frozen worker has created again, or that the store has lost."""
    job = declare(tenure_fake, every=10)
    with JobDriver(job) as driver:
        driver.advance(30)
    runs = stored_keys(tenure_fake, "job/run/")
    monkeypatch.setattr(sweep, "HISTORY_LENGTH", 0)
    sweep_now(job)
    assert (len(runs), stored_keys(tenure_fake, "job/run/")) == (3, runs[-1:])


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the records that are listed from the index, and those that are read by key."""
    counts, index_page, get = Counter[str](), BackendAccess.index_page, BackendAccess._get

    async def listed(self: BackendAccess, *args: Any) -> list[Indexed]:
        counts["listed"] += len(page := await index_page(self, *args))
        return page

    async def read(self: BackendAccess, key: str) -> Any:
        counts["read"] += 1
        return await get(self, key)

    monkeypatch.setattr(BackendAccess, "index_page", listed)
    monkeypatch.setattr(BackendAccess, "_get", read)
    return counts


@pytest.mark.full
def test_sweep_reads_about_what_it_deletes(tenure_fake: FakeCoordinator, reads: Counter[str]) -> None:
    job = declare(tenure_fake)
    for first, count in ((0, 8), (100, 120)):
        tenure_fake.clock.advance(0.6 * RETENTION)
        for id in range(first, first + count):
            job.run(id)
    tenure_fake.clock.advance(0.6 * RETENTION)
    kept = sum(kept_counts(tenure_fake).values())
    reads.clear()
    sweep_now(job)
    deleted = kept - sum(kept_counts(tenure_fake).values())
    assert deleted == 8
    assert reads["listed"] <= deleted + 5 * FIRST_PAGE
    reads.clear()
    sweep_now(job)
    assert reads.total() <= 2 * FIRST_PAGE
