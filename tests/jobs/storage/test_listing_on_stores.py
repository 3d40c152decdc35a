"""Tests for the list of failures on the stores that leave out the finished runs without failures."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator

import pytest

import tenure
from tenure.core.index import Position
from tenure.jobs import Job, Run
from tenure.jobs.admin.status import read_failures
from tenure.jobs.storage import JobStorage, run_key
from tenure.runtime.steps import without_loop
from tenure.stores import Document, Swap, lookup
from tenure.stores.index import LISTING_SKIPS_MAX
from tests.jobs.support_queue import Counts, backend

TIMEOUT_S = 60.0


@pytest.fixture(scope="module", params=["sqlite", "postgresql", "redis"])
def targets(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], str]]:
    if request.param == "sqlite":
        yield lambda: f"sqlite:///{tmp_path_factory.mktemp('listing')}/tenure.db"
    else:
        with backend(request.param, None) as make:
            yield make


@pytest.fixture
def coordinator(targets: Callable[[], str]) -> Iterator[tenure.Coordinator]:
    with tenure.connect(targets()) as opened:
        yield opened


@pytest.fixture
def job(coordinator: tenure.Coordinator) -> Job:
    """A job with one run that has succeeded on its second attempt."""

    @tenure.job(coordinator, "job", backoff=(0, 0))
    def bill(run: Run, failures: int = 0) -> None:
        assert run.attempt > failures

    assert [bill.run("recovered", 1).state for _ in range(2)] == ["waiting", "done"]
    return bill


@pytest.mark.parametrize("limit", [math.inf, 10])
def test_finished_runs_without_failures_are_not_transferred(
    coordinator: tenure.Coordinator, job: Job, monkeypatch: pytest.MonkeyPatch, limit: float
) -> None:
    storage, counts, costs = JobStorage(coordinator), Counts(monkeypatch), []
    for numbers in (range(2), range(2, 30)):
        assert {job.run(number).state for number in numbers} == {"done"}
        for id in ("recovered", str(numbers[0])):
            without_loop(storage.keep_longer(run_key("job", id), storage.now(), lambda run: True))
        counts.rows = 0
        assert [each.id for each in without_loop(read_failures(storage, "job", limit))] == ["recovered"]
        costs.append(counts.rows)
    assert 0 < costs[0] == costs[1]
    assert len(coordinator.jobs.find("job").runs) == 31


def test_run_without_failures_replaces_an_example_with_its_id(coordinator: tenure.Coordinator, job: Job) -> None:
    storage = JobStorage(coordinator)
    run = without_loop(storage.find("job", "recovered"))
    assert run is not None
    without_loop(storage.keep_example(run))
    without_loop(storage.discard(run.key, run.revision))
    assert [each.id for each in coordinator.jobs.failures("job")] == ["recovered"]
    assert job.run("recovered").state == "done"
    assert coordinator.jobs.failures("job") == []


@pytest.mark.parametrize("targets", ["postgresql", "redis"], indirect=True)
def test_server_skips_a_limited_number_of_records_for_one_page(targets: Callable[[], str]) -> None:
    last = LISTING_SKIPS_MAX + 4
    documents = [Document(f"{at:016}", b"{}", position=Position("q", at, int(at < last))) for at in range(last + 1)]
    swaps = [Swap(f"r/job/{at}", None, document) for at, document in enumerate(documents)]
    with contextlib.closing(lookup.find(targets()).store()) as store:
        store.open(TIMEOUT_S)
        for start in range(0, len(swaps), 64):
            store.many(swaps[start : start + 64], TIMEOUT_S)
        first = store._indexed_up_to("q", ("q", 0, ""), 2, 0, TIMEOUT_S)
        second = store._indexed_up_to("q", first[-1][:3], 2, 0, TIMEOUT_S)
    assert [each.time for each in first + second] == [LISTING_SKIPS_MAX, LISTING_SKIPS_MAX + 1, last]
