"""The state of a job that has more unfinished runs than are read."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

import tenure
from tenure.core.index import TAKE_MAX
from tenure.jobs import Run
from tenure.jobs.model.records import HISTORY_LENGTH
from tenure.jobs.storage.access import BackendAccess
from tenure.testing import FakeCoordinator, JobDriver

pytestmark = pytest.mark.shows("V48")

MANY = TAKE_MAX + 10
HOUR = 3600


def fail(run: Run) -> None:
    raise tenure.NonRetryableError(f"no address for {run.id}")


def submit(job: Any, prefix: str, count: int, **when: Any) -> None:
    job.submit_many(((f"{prefix}-{number}",) for number in range(count)), **when)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Has an entry for each request, which is the number of records for a listing, and otherwise 1."""
    sizes = list[int]()
    call = BackendAccess._call

    async def counted(*arguments: Any) -> Any:
        answer = await call(*arguments)
        sizes.append(len(answer) if isinstance(answer, list) else 1)
        return answer

    monkeypatch.setattr(BackendAccess, "_call", counted)
    return sizes


def cost_of_state(fake: FakeCoordinator, reads: list[int]) -> list[int]:
    reads.clear()
    fake.jobs.state("job")
    return list(reads)


@pytest.mark.parametrize("options", [{}, {"cron": "@yearly"}], ids=["job", "with a schedule"])
def test_backlog_is_counted_at_a_constant_cost(
    tenure_fake: FakeCoordinator, reads: list[int], options: dict[str, Any]
) -> None:
    job = tenure.job(tenure_fake, "job", **options)(fail)
    with JobDriver(job, raise_errors=False) as driver:
        job.submit("broken")
        driver.advance(0)
    costs = []
    for count in (2 * TAKE_MAX, 8 * TAKE_MAX):
        submit(job, "now", count)
        submit(job, "later", count + 1, delay=HOUR)
        state = tenure_fake.jobs.state("job")
        assert state.open_by_state == {"failed": 1, "ready": count, "scheduled": count + 1}
        assert state.open == 2 * count + 2
        assert "no address for broken" in str(state.error)
        costs.append(cost_of_state(tenure_fake, reads))
    assert costs[0] == costs[1]
    assert Counter(run.state for run in tenure_fake.jobs.runs("job")) == state.open_by_state
    with pytest.raises(tenure.UsageError, match=f"{state.open} open runs"):
        tenure_fake.jobs.forget("job")


def test_runs_that_wait_for_a_resource_are_counted_at_a_constant_cost(
    tenure_fake: FakeCoordinator, reads: list[int]
) -> None:
    job = tenure.job(tenure_fake, "job", resources=lambda: ["printer"])(lambda run: None)
    assert tenure_fake.acquire("printer")
    costs = []
    for count in (2 * TAKE_MAX, 4 * TAKE_MAX):
        with JobDriver(job) as driver:
            submit(job, "page", count)
            driver.advance(0)
        assert tenure_fake.jobs.state("job").open_by_state == {"waiting": count}
        costs.append(cost_of_state(tenure_fake, reads))
    assert costs[0] == costs[1]


@pytest.mark.parametrize("times", [{"every": HOUR}, {"cron": "0 * * * *", "timezone": "Europe/Berlin"}], ids=str)
def test_latest_scheduled_runs_are_found_behind_many_failed_ones(
    tenure_fake: FakeCoordinator, times: dict[str, Any]
) -> None:
    jobs = tenure_fake.jobs
    with JobDriver(tenure.job(tenure_fake, "job", **times)(fail), raise_errors=False) as driver:
        driver.advance(MANY * HOUR)
        jobs.pause("job")
        driver.advance(2 * HISTORY_LENGTH * HOUR)
        jobs.resume("job")
        driver.advance(3 * HOUR)
        jobs.run_now("job")
        driver.advance(0)
    newest_first = list(jobs.runs("job"))[::-1]
    state = jobs.state("job")
    assert state.open_by_state == {"failed": len(newest_first)}
    assert len(newest_first) > MANY
    assert [run.error for run in state.runs] == [run.error for run in newest_first[:HISTORY_LENGTH]]
    assert state.error == newest_first[0].error


def test_state_can_be_hashed(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "job")(fail).submit("a")
    assert len({tenure_fake.jobs.state("job"), tenure_fake.jobs.state("job")}) == 1
