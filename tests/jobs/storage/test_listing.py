"""Tests for finding runs: what a listing costs, and what it must not miss."""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.index import TAKE_MAX, Indexed
from tenure.core.problems import NO_WORKER_S
from tenure.jobs import Run, sweep
from tenure.jobs.admin import status
from tenure.jobs.admin.status import read_failures
from tenure.jobs.model import states as machine
from tenure.jobs.model.records import Owner
from tenure.jobs.storage import JobStorage, encoding
from tenure.jobs.storage.access import BackendAccess
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import stored, sweep_now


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
    assert len(list(tenure_fake.jobs.runs("job"))) == tenure_fake.jobs.state("job").open == 1000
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


def test_status_and_failures_do_not_read_a_queue_twice(tenure_fake: FakeCoordinator, page_sizes: list[int]) -> None:
    job = tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: 1 / 0)
    for number in range(20):
        job.run(f"fails-{number}")
    submit(tenure_fake, "job", 1000, delay=3600)
    page_sizes.clear()
    assert tenure_fake.jobs.state("job").open_by_state == {"failed": 20, "scheduled": 1000}
    assert len(tenure_fake.jobs.failures("job")) == 20
    assert [size for size in page_sizes if size] == [TAKE_MAX, TAKE_MAX]


@pytest.mark.parametrize("before_request", range(5))
@pytest.mark.parametrize("others", [0, 2], ids=["empty", "in the first page"])
@pytest.mark.parametrize("target", ["failed", "ready", "running"])
def test_listing_finds_a_run_that_changes_its_queue(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, before_request: int, others: int, target: str
) -> None:
    for number in range(others):
        tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: 1 / 0).run(f"fails-{number}")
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


def test_listing_finds_the_end_of_a_queue_that_shrinks_to_the_first_page(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit(tenure_fake, "job", TAKE_MAX + 1)
    run, real = stored(tenure_fake, "0001"), BackendAccess.queue_sizes

    async def shrinking(self: JobStorage, prefix: str) -> Any:
        if run.owner is None:
            await self.apply(run, machine.claimed(run, Owner("worker", 1), "web-1", 1, True))
        return await real(self, prefix)

    monkeypatch.setattr(BackendAccess, "queue_sizes", shrinking)
    assert len(list(tenure_fake.jobs.runs("job"))) == TAKE_MAX + 1


def test_failure_that_is_only_kept_as_an_example_is_shown(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)

    @tenure.job(tenure_fake, "job", backoff=(0, 0))
    def bill(run: Run) -> None:
        assert run.attempt > 1

    assert [bill.run("a").state for _ in range(2)] == ["waiting", "done"]
    sweep_now(bill)
    assert stored(tenure_fake).outcome_only
    state = tenure_fake.jobs.run("job", "a")
    assert (state.id, state.state, "in bill" in str(state.traceback)) == ("a", "done", True)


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


def test_list_of_failures_decodes_only_runs_that_have_failed(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    @tenure.job(tenure_fake, "job", backoff=(0, 0))
    def bill(run: Run) -> None:
        assert run.attempt > 1 or run.id not in ("recovered", "retried")

    for id in ("recovered", "recovered", "retried", *range(20)):
        bill.run(id)
    tenure_fake.jobs.retry("job", "retried")
    submit(tenure_fake, "job", 2 * TAKE_MAX)
    tenure.job(tenure_fake, "job")(print).submit("lookalike", {"failures": []})
    monkeypatch.setattr(encoding, "decode_run", decode := Mock(wraps=encoding.decode_run))
    found = {each.id: each.state for each in tenure_fake.jobs.failures("job")}
    assert found == {"recovered": "done", "retried": "ready"}
    decoded = sorted(call.args[0].removeprefix("job/run/job/") for call in decode.call_args_list)
    assert decoded == ["lookalike", "recovered", "retried"]


def test_example_is_not_listed_as_a_failure_of_a_later_run_with_its_id(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", max_attempts=1)(lambda run, divisor: 1 / divisor)
    job.run("a", 0)
    tenure_fake.jobs.cancel("job", "a")
    storage, run = JobStorage(tenure_fake), stored(tenure_fake)
    without_loop(storage.keep_example(run))
    without_loop(storage.discard(run.key, run.revision))
    assert [each.id for each in tenure_fake.jobs.failures("job")] == ["a"]
    assert job.run("a", 1).state == "done"
    assert tenure_fake.jobs.failures("job") == []


@pytest.mark.parametrize(
    ("filters", "sizes"),
    [({"limit": 10}, [11]), ({"limit": 200}, [TAKE_MAX, TAKE_MAX]), ({"limit": 1, "contains": "000"}, [TAKE_MAX])],
)
def test_search_reads_only_as_many_runs_as_its_page_needs(
    tenure_fake: FakeCoordinator, page_sizes: list[int], filters: dict[str, Any], sizes: list[int]
) -> None:
    submit(tenure_fake, "job", 3 * TAKE_MAX)
    page_sizes.clear()
    page = tenure_fake.jobs.find("job", **filters)
    assert (len(page.runs), page.next is None) == (filters["limit"], False)
    assert [size for size in page_sizes if size] == sizes
