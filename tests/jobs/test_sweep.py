"""Tests for the periodic cleanup: what it deletes, what it keeps, and how much it reads."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

import tenure
from tenure.cluster.protocol.limits import POSITION_BYTES, RECORDS_MAX, RECORDS_MAX_BYTES
from tenure.core.index import Indexed
from tenure.core.limits import FULL_THRESHOLD
from tenure.jobs import Job, Run, sweep
from tenure.jobs.execution.items import BETWEEN_TURNS_S
from tenure.jobs.model.records import HISTORY_LENGTH
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import FIRST_PAGE, BackendAccess
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, QUICK, Service, crash, kill, pages, states, stepping, stored_keys, sweep_now

pytestmark = pytest.mark.quick

both_identities = pytest.mark.parametrize("once_per", ["run", "item"])
RETENTION = 1000
EXPIRED = RETENTION * (1 + sweep.SEEN_RESOLUTION) + 2


@pytest.fixture(params=["with stubs", "without stubs"])
def fake(request: pytest.FixtureRequest, tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide a coordinator with limited storage, like a Raft group, and one that keeps whole records like a store."""
    monkeypatch.setattr(type(tenure_fake._backend), "limits_records", request.param == "with stubs")
    return tenure_fake


def shelves(coordinator: tenure.Coordinator) -> dict[str, int]:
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
    assert (shelves(fake), job.submit("a")) == ({"run": 1}, False)
    fake.clock.advance(2)
    sweep_now(job)
    assert (shelves(fake), job.submit("a")) == ({}, True)


def test_older_runs_shrink_to_stubs_that_keep_their_id_and_expire(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 2)
    job = declare(tenure_fake)
    for id in "abcde":
        job.run(id)
        tenure_fake.clock.advance(1)
    sweep_now(job)
    assert shelves(tenure_fake) == {"id": 3, "run": 2}
    assert [run.id for run in tenure_fake.jobs.runs(state="done")] == ["d", "e"]
    assert (job.submit("a"), tenure_fake.jobs.run("job", "a").state) == (False, "done")
    tenure_fake.clock.advance(RETENTION + 1)
    sweep_now(job)
    assert shelves(tenure_fake) == {}


@both_identities
def test_items_are_kept_for_the_retention(fake: FakeCoordinator, once_per: str) -> None:
    job = declare(fake, lambda run, item: None if item else fails_once(run), each=pages(range(3)), once_per=once_per)
    job.run("a")
    fake.clock.advance(RETENTION - 1)
    sweep_now(job)
    assert shelves(fake) == {"run": 1, "retried": 1, "item" if once_per == "run" else "identity": 2}
    fake.clock.advance(EXPIRED - RETENTION)
    sweep_now(job)
    assert stored_keys(fake, "job/run/", "job/item/") == []


@both_identities
def test_retried_items_shrink_to_stubs_and_leave_an_example(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, once_per: str
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    job = declare(tenure_fake, fails_once, each=pages(range(4)), once_per=once_per)
    job.run("a")
    sweep_now(job)
    assert shelves(tenure_fake) == {
        "run": 1,
        "retried": 1,
        "example": 1,
        "item" if once_per == "run" else "identity": 3,
    }
    assert [getattr(tenure_fake.jobs.item("job", item), "id", None) for item in range(4)] == [
        "a:0",
        "a:1",
        "a:2",
        "a:3",
    ]
    tenure_fake.clock.advance(EXPIRED)
    sweep_now(job)
    assert shelves(tenure_fake) == {}


def test_items_of_a_rare_schedule_expire_although_its_latest_runs_are_kept(fake: FakeCoordinator) -> None:
    with JobDriver(job := declare(fake, each=pages(range(3)), once_per="run", every=2 * RETENTION)) as driver:
        driver.advance(4 * RETENTION)
    fake.clock.advance(EXPIRED)
    sweep_now(job)
    assert shelves(fake) == {"scheduled": 2}


@pytest.mark.full
@pytest.mark.shows("K36")
def test_failure_of_a_schedule_stays_visible_for_the_retention(fake: FakeCoordinator) -> None:
    divisors = iter([0])
    job = tenure.scheduled(fake, "job", every=3600)(lambda due: 1 / next(divisors, 1))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(2 * DAY)
    assert shelves(fake)["scheduled"] < 48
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
    assert (shelves(tenure_fake), [each.id for each in tenure_fake.jobs.failures("job")]) == (
        {"id": 3, "example": 2},
        ["c", "b"],
    )


def test_resolution_is_kept_while_its_run_is_open(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, kill)
    crash(job)
    assert job.run("a").state == "in_doubt"
    tenure_fake.jobs.resolve("job", "a", done=True)
    # The first sweep only starts the resolution's retention.
    for _ in range(2):
        tenure_fake.clock.advance(8 * DAY)
        sweep_now(job)
    assert (shelves(tenure_fake), job.run("a").state) == ({"resolution": 1}, "done")
    tenure_fake.clock.advance(8 * DAY)
    sweep_now(job)
    assert shelves(tenure_fake) == {}


@pytest.mark.full
def test_loop_with_an_expired_id_processes_an_item_that_outlived_the_earlier_loop(fake: FakeCoordinator) -> None:
    processed: list[int] = []

    def process(run: Run, item: int) -> None:
        fails_once(run)
        processed.append(item)

    job = declare(fake, process, each=pages([1]), once_per="run")
    job.run("a")
    fake.clock.advance(RETENTION + 1)
    sweep_now(job)
    assert (processed, shelves(fake)) == ([1], {"retried": 1})
    with JobDriver(job, raise_errors=False) as driver:
        driver.run("a")
        driver.advance(1)
    assert (processed, states(fake)) == ([1, 1], {})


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


@both_identities
@pytest.mark.parametrize("retried", [False, True], ids=["first attempt", "retried"])
def test_open_loop_never_loses_the_outcome_of_an_item(fake: FakeCoordinator, once_per: str, retried: bool) -> None:
    service, deaths = Service(), [kill]

    def charge(run: Run, item: int) -> None:
        if item == 1 and retried:
            fake.clock.advance(BETWEEN_TURNS_S)
            fails_once(run)
        run.step("charge", lambda key: service.charge(item, key))

    def each(run: Run, after: int | None) -> list[int]:
        # The worker dies before the loop has saved a position past its item.
        return [1] if after is None else deaths.pop()() if deaths else []

    job = declare(fake, charge, each=each, once_per=once_per)
    crash(job)
    for _ in range(3):
        fake.clock.advance(EXPIRED)
        sweep_now(job)
    assert sum(shelves(fake).values()) == 1
    assert (job.run("a").state, service.effects, states(fake)) == ("done", {1: 1}, {})
    fake.clock.advance(EXPIRED)
    sweep_now(job)
    assert shelves(fake) == {}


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
@pytest.mark.parametrize("kind", ["runs", "run", "item"])
def test_sweep_reads_about_what_it_deletes(tenure_fake: FakeCoordinator, reads: Counter[str], kind: str) -> None:
    items: list[int] = []
    job = declare(tenure_fake) if kind == "runs" else declare(tenure_fake, each=pages(items, 200), once_per=kind)
    for first, count in ((0, 8), (100, 120)):
        tenure_fake.clock.advance(0.6 * RETENTION)
        items[:] = range(first, first + count)
        for id in items if kind == "runs" else [first]:
            job.run(id)
    tenure_fake.clock.advance(0.6 * RETENTION)
    kept = sum(shelves(tenure_fake).values())
    reads.clear()
    sweep_now(job)
    deleted = kept - sum(shelves(tenure_fake).values())
    assert deleted == 8 + (kind != "runs")
    assert reads["listed"] <= deleted + 5 * FIRST_PAGE
    reads.clear()
    sweep_now(job)
    assert reads.total() <= 2 * FIRST_PAGE


@pytest.mark.full
@pytest.mark.parametrize(("tenants", "duration"), [(2, 330)])
@pytest.mark.parametrize("other", ["done", "failed"])
def test_frequent_loop_stays_bounded_beside_another_loop_that_is_kept(
    tenure_fake: FakeCoordinator, other: str, tenants: int, duration: int
) -> None:
    def each(run: Run, after: int | None) -> list[int]:
        if after is not None and (run.id, other) == ("by hand", "failed"):
            raise OSError
        return list(range(tenants)) if after is None else []

    job = tenure.job(tenure_fake, "job", every=5, each=each, once_per="run", max_attempts=9)(lambda run, item: None)
    most = 0
    with JobDriver(job, raise_errors=False) as driver:
        driver.submit("by hand")
        for _ in range(duration // 10):
            driver.advance(10)
            most = max(most, sum(shelves(tenure_fake).values()))
    assert tenure_fake.jobs.run("job", "by hand").state == other
    assert most <= (2 * HISTORY_LENGTH + 3) * (tenants + 1)


# A nightly loop over this many customers must fit a Raft group with the default retention of seven days.
CUSTOMERS = 100_000
NIGHTS_KEPT = 9


def nightly(coordinator: tenure.Coordinator, once_per: str, customers: int) -> Job:
    """Define a loop whose items are as large as usual ones get: UUIDs, and with ``"item"`` a new period every night."""

    def each(run: Run, after: Any) -> list[Any]:
        first = 0 if after is None else int((after if once_per == "run" else after[1]).replace("-", ""), 16) + 1
        ids = [f"00000000-0000-0000-0000-{number:012x}" for number in range(first, min(customers, first + 1000))]
        return ids if once_per == "run" else [(run.id, id) for id in ids]

    options: dict[str, Any] = {"each": each, "once_per": once_per, "item_concurrency": 32}
    return tenure.job(coordinator, "nightly-billing", **options)(lambda run, item: run.step("charge", str))


@both_identities
def test_stubs_of_a_nightly_loop_are_small_enough(tenure_local: tenure.Coordinator, once_per: str) -> None:
    nightly(tenure_local, once_per, 1).run("2027-01-01T02:00:00Z")
    ((key, stub),) = tenure_local.records.list("job/item/")
    records = CUSTOMERS * NIGHTS_KEPT
    assert records < FULL_THRESHOLD * RECORDS_MAX
    assert records * (len(key) + len(stub.value) + POSITION_BYTES) < FULL_THRESHOLD * RECORDS_MAX_BYTES
