"""Tests for finding runs and items: what a listing costs, what it must not miss, and what it says about a loop."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

import tenure
from tenure.core.index import TAKE_MAX, Indexed
from tenure.core.problems import NO_WORKER_S
from tenure.jobs import ItemCounts, NonRetryableError, Run, sweep
from tenure.jobs.admin import status
from tenure.jobs.admin.status import read_failures
from tenure.jobs.model import states as machine
from tenure.jobs.model.records import Owner
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import pages, stored, sweep_now
from tests.support import eventually

pytestmark = pytest.mark.quick


def submit(fake: FakeCoordinator, name: str, count: int, **when: Any) -> None:
    tenure.job(fake, name)(print).submit_many([(f"{number:04}",) for number in range(count)], **when)


@pytest.fixture
def page_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    sizes, real = list[int](), BackendAccess.index_page

    async def counted(self: BackendAccess, *args: Any) -> list[Indexed]:
        sizes.append(len(page := await real(self, *args)))
        return page

    monkeypatch.setattr(BackendAccess, "index_page", counted)
    return sizes


def test_health_check_counts_a_backlog_without_reading_it(tenure_fake: FakeCoordinator, page_sizes: list[int]) -> None:
    costs = []
    for count in (200, 1000):
        submit(tenure_fake, "job", count)
        tenure_fake.clock.advance(NO_WORKER_S + 1)
        page_sizes.clear()
        assert tenure_fake.jobs.problems()[0].message.startswith(f"{count} runs are waiting, such as 0000")
        costs.append(list(page_sizes))
    assert costs[0] == costs[1]
    assert len(list(tenure_fake.jobs.runs("job"))) == len(tenure_fake.jobs.state("job").open) == 1000
    page_sizes.clear()
    assert list(tenure_fake.jobs.runs("job", state="failed")) == []
    assert sum(page_sizes) <= TAKE_MAX


def test_short_queues_share_requests_and_are_found_behind_a_long_one(
    tenure_fake: FakeCoordinator, page_sizes: list[int]
) -> None:
    submit(tenure_fake, "a", 300, delay=3600)
    for number in range(50):
        submit(tenure_fake, f"job-{number}", 1, delay=3600)
    page_sizes.clear()
    jobs = without_loop(status.read_status(JobStorage(tenure_fake)))
    assert Counter(len(job.open) + job.unread.total() for job in jobs) == {300: 1, 1: 50}
    assert len(page_sizes) == 4


@pytest.mark.parametrize("before_request", range(5))
@pytest.mark.parametrize("target", ["failed", "ready", "running"])
def test_listing_finds_a_run_that_changes_its_queue(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, before_request: int, target: str
) -> None:
    submit(tenure_fake, "job", TAKE_MAX + 1)
    tenure.job(tenure_fake, "job")(print).submit("moves", delay=3600)
    run, real, requests = stored(tenure_fake, "moves"), BackendAccess.index_page, iter(range(100))

    async def moving(self: JobStorage, *args: Any) -> list[Indexed]:
        if next(requests) == before_request:
            await self.apply(run, machine.claimed(run, Owner("worker", 1), "web-1", 1, True))
            if target != "running":
                await self.apply(run, machine.handed_back(run) if target == "ready" else machine.rejected(run, "no"))
        return await real(self, *args)

    monkeypatch.setattr(BackendAccess, "index_page", moving)
    assert [each.id for each in tenure_fake.jobs.runs("job")].count("moves") == 1
    assert run.state == target


def bill(run: Run, item: int) -> None:
    if item == 1:
        raise NonRetryableError("declined")
    if item == 2:
        raise OSError("busy")
    if item == 3:
        run.step("charge", lambda key: 1 / 0)


@pytest.mark.shows("L13")
def test_loop_counts_the_outcomes_of_its_items(tenure_fake: FakeCoordinator) -> None:
    items, jobs = [1, 2, 3, 4, 5], tenure_fake.jobs
    job = tenure.job(tenure_fake, "job", each=pages(items), once_per="item", backoff=(3600, 3600))(bill)
    job.run("monday")
    jobs.retry("job", "monday:3")
    assert job.run("monday").item_counts == ItemCounts(done=2, retrying=1, failed=1, in_doubt=1)
    jobs.cancel("job", "monday:1")
    jobs.resolve("job", "monday:3", done=True)
    items.append(6)
    assert job.run("tuesday").item_counts == ItemCounts(done=1, skipped=5)
    assert jobs.run("job", "monday").item_counts == ItemCounts(done=3, retrying=1, cancelled=1)


def test_operator_retries_an_item_while_its_job_waits_for_retry_after(tenure_local: tenure.Coordinator) -> None:
    @tenure.job(tenure_local, "job", each=pages([1]), once_per="run")
    def job(run: Run, item: int) -> None:
        if run.attempt == 1:
            raise tenure.NotDone(retry_after=3600)

    job.run("a")
    with job:
        eventually(lambda: tenure_local.jobs.state("job").workers, 30)
        tenure_local.jobs.retry("job", "a:1")
        eventually(lambda: tenure_local.jobs.run("job", "a:1").state == "done", 30)


def test_items_that_were_not_read_do_not_count_as_done(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "ITEMS_READ", 2)
    submit(tenure_fake, "other", TAKE_MAX)
    job = tenure.job(tenure_fake, "job", each=pages(range(6)), once_per="run", max_attempts=1)
    assert job(lambda run, item: 1 / (item == 0)).run("a").item_counts == ItemCounts(done=1, failed=2, unknown=3)


@pytest.mark.shows("L13")
@pytest.mark.parametrize("once_per", ["run", "item"])
def test_item_is_found_by_its_value(coordinator: tenure.Coordinator, once_per: Any) -> None:
    job = tenure.job(coordinator, "job", each=pages([1, 4]), once_per=once_per)(bill)
    loops = ["monday", "a loop with a hashed id"]
    for loop in loops:
        job.run(loop)

    def found(item: int, run: str | None = None) -> object:
        state = coordinator.jobs.item("job", item, run)
        return state and (state.id, state.state)

    assert found(1) == (f"{loops[once_per == 'run']}:1", "failed")
    assert found(4, "monday") == ("monday:4", "done")
    assert found(4, loops[1]) == ((f"{loops[1]}:4", "done") if once_per == "run" else None)
    newest = coordinator.jobs.item("job", 4)
    assert newest is not None
    assert coordinator.jobs.run("job", newest.id).state == "done"
    assert (found(2), found(1, "never")) == (None, None)


def test_failure_that_is_only_kept_as_an_example_is_shown(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    job = tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(bill)
    job.run("a")
    tenure_fake.jobs.retry("job", "a:1")
    tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(print).run("a")
    sweep_now(job)
    assert stored(tenure_fake, "a:1").stub
    for state in (tenure_fake.jobs.run("job", "a:1"), tenure_fake.jobs.item("job", 1)):
        assert state is not None
        assert (state.id, state.state, "in bill" in str(state.traceback)) == ("a:1", "done", True)


def test_limited_list_of_failures_reads_only_recent_runs(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: 1 / 0)
    for number in range(30):
        job.run(number)
        tenure_fake.jobs.cancel("job", number)
        tenure_fake.clock.advance(300)

    def listed(limit: int) -> list[int]:
        return [int(each.id) for each in without_loop(read_failures(JobStorage(tenure_fake), "job", limit))]

    assert listed(3) == [29, 28, 27]
    assert listed(100) == list(reversed(range(30)))
