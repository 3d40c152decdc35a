"""Tests for finding and counting runs, with their details."""

from __future__ import annotations

import itertools
from datetime import date
from decimal import Decimal
from functools import partial
from typing import Any

import pytest

import tenure
from tenure.jobs import NonRetryableError, Run, sweep
from tenure.jobs.admin import search
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator
from tests.jobs.admin.support import check_rows_read_to_find_a_run
from tests.jobs.support_jobs import QUICK, sweep_now


def ids(coordinator: tenure.Coordinator, name: str | None = "job", **filters: Any) -> list[str]:
    """Follow the pages of a search, two runs at a time."""
    found, after = list[str](), None
    while True:
        page = coordinator.jobs.find(name, limit=2, after=after, **filters)
        assert len(page.runs) <= 2
        found += [run.id for run in page.runs]
        if (after := page.next) is None:
            return found


def declined(run: Run, customer: int) -> None:
    if customer == 13:
        raise NonRetryableError("the card was declined")


def test_finished_run_shows_its_arguments_steps_results_and_attempts(fake: FakeCoordinator) -> None:
    @tenure.job(fake, "job", **QUICK)
    def job(run: Run, amount: Decimal, day: date) -> None:
        run.step("charge", lambda key: {"paid": amount})
        if run.attempt < 3:
            raise OSError(f"attempt {run.attempt}")

    job.run("a", Decimal("1.50"), date(2026, 1, 2))
    for _ in range(2):
        job.run("a", Decimal(0), date.min)
    run = fake.jobs.run("job", "a")
    assert (run.state, run.kept, run.args) == ("done", "all", (Decimal("1.50"), date(2026, 1, 2)))
    assert [(step.name, step.outcome, step.result) for step in run.steps] == [
        ("charge", "done", {"paid": Decimal("1.50")})
    ]
    assert [(each.error[-1], bool(each.traceback)) for each in run.failures] == [("1", False), ("2", True)]
    assert "Decimal" not in repr(run), "a logged state does not reveal the values"


def test_raft_group_says_which_details_it_has_dropped(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job")(lambda run, text: run.step("echo", lambda key: text))
    run = job.run("a", "x" * 300)
    assert (run.kept, run.args, [(step.has_result, step.result) for step in run.steps]) == (
        "summary",
        None,
        [(False, None)],
    )
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    sweep_now(job)
    (run,) = tenure_fake.jobs.find("job").runs
    assert (run.id, run.state, run.kept, run.args, run.steps) == ("a", "done", "outcome", None, ())


def test_runs_are_found_by_prefix_and_state(coordinator: tenure.Coordinator) -> None:
    long = "order-" + "0" * 70
    job = tenure.job(coordinator, "job")(declined)
    for id in ("order-1", "order-2", "ada@example.com", "ada@example.org", "ada+1@example.com", long + "1", long[:40]):
        job.run(id, 13 if id == "order-2" else 0)
    job.submit("order-3", 0, delay=3600)
    tenure.job(coordinator, "job2")(print).submit("order-4")
    assert ids(coordinator, prefix="ada@") == ["ada@example.com", "ada@example.org"]
    assert sorted(ids(coordinator, prefix=long[:30])) == [long[:40], long + "1"]
    assert ids(coordinator, None, prefix="order-")[2:] == ["order-1", "order-2", "order-3", "order-4"]
    assert ids(coordinator, prefix="order", state="failed") == ids(coordinator, state="failed") == ["order-2"]
    everything = ids(coordinator)
    assert (everything[:2], len(set(everything)), len(everything)) == (["order-2", "order-3"], 8, 8)
    assert ids(coordinator, state="done") == everything[2:]
    assert ids(coordinator, None) == [*everything, "order-4"]


@pytest.mark.shows("V38")
def test_runs_are_found_by_any_part_of_their_id(coordinator: tenure.Coordinator) -> None:
    long = "x" * 100 + "é17"
    job = tenure.job(coordinator, "job")(declined)
    for id in ("2027-01-04:17", "2027-01-04:18", "2027-01-05:17", "17", long, "100%_"):
        job.run(id, 13 if id == "17" else 0)
    tenure.job(coordinator, "job2")(print).submit("a17b")
    assert sorted(ids(coordinator, contains="17")) == ["17", "2027-01-04:17", "2027-01-05:17", long]
    assert ids(coordinator, contains="17", state="failed") == ["17"]
    assert ids(coordinator, contains=":17", prefix="2027-01-05") == ["2027-01-05:17"]
    assert ids(coordinator, None, contains="7b") == ["a17b"]
    assert [ids(coordinator, contains=text) for text in ("%", "é", ".*", "job", "X")] == [["100%_"], [long], [], [], []]


@pytest.mark.shows("V38")
@pytest.mark.parametrize("prefix", ["", "night"])
def test_search_for_a_text_continues_after_each_bounded_page(
    fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    monkeypatch.setattr(search, "SCAN_MAX", 3)
    job = tenure.job(fake, "job")(print)
    for number in range(19):
        job.run(f"night:{number}")
        fake.clock.advance(1)
    first = fake.jobs.find("job", contains="7", prefix=prefix, limit=2)
    assert (first.runs, first.next is None, first.complete) == ((), False, True)
    assert ids(fake, contains="7", prefix=prefix) == ["night:7", "night:17"]


@pytest.mark.shows("V38")
def test_search_says_when_only_the_start_of_an_id_is_left(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job")(print)
    for id in ("night:17", "ada@example.com/" + "x" * 20 + "17"):
        job.run(id)
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    sweep_now(job)
    for filters, found, complete in (
        ({"contains": "17"}, ["night:17"], False),
        ({"contains": "17", "prefix": "night"}, ["night:17"], True),
        ({"contains": "ada@example.com/" + "x" * 20 + "17"}, ["ada_example.com_xxxxxxxx…"], True),
        ({"contains": "@example"}, ["ada_example.com_xxxxxxxx…"], True),
    ):
        page = tenure_fake.jobs.find("job", **dict[str, Any](filters))
        assert ([run.id for run in page.runs], page.complete) == (found, complete)


@pytest.mark.shows("V38")
def test_every_command_tells_a_missing_run_from_a_finished_one(fake: FakeCoordinator) -> None:
    tenure.job(fake, "job")(print).run("a")
    changes: list[Any] = [fake.jobs.cancel, fake.jobs.retry, partial(fake.jobs.resolve, done=False)]
    for command in (fake.jobs.run, *changes):
        with pytest.raises(tenure.jobs.RunNotFound, match="job 'job' has no run 'b'"):
            command("job", "b")
    for command in changes:
        with pytest.raises(tenure.UsageError, match="it is done") as raised:
            command("job", "a")
        assert type(raised.value) is tenure.UsageError


def test_page_ends_after_a_bounded_scan(fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "SCAN_MAX", 3)
    job = tenure.job(fake, "job")(print)
    for number in range(12):
        job.run(f"a{number}")
        fake.clock.advance(1)
    job.submit("last")
    fake.jobs.cancel("job", "last")
    first = fake.jobs.find("job", state="cancelled", limit=2)
    assert (first.runs, first.next is None, ids(fake, state="cancelled")) == ((), False, ["last"])
    assert [fake.jobs.find("job", prefix=text).complete for text in ("a", "a2")] == [False, True]


@pytest.mark.parametrize(
    "wrong", [{"limit": 0}, {"prefix": 17}, {"contains": 17}, {"state": "lost"}, {"after": "kept/other/run/,1,x"}]
)
def test_invalid_filter_is_refused(tenure_fake: FakeCoordinator, wrong: dict[str, Any]) -> None:
    with pytest.raises(tenure.UsageError, match=next(iter(wrong))):
        tenure_fake.jobs.find("job", **wrong)


@pytest.mark.shows("L13")
def test_open_runs_are_found_among_too_many_with_the_prefix(
    fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "SCAN_MAX", 3)
    job = tenure.job(fake, "job")(declined)
    for night, number in itertools.product(("mon", "tue"), range(5)):
        job.run(f"{night}:{number}", 13 if number > 1 else 0)
    assert fake.jobs.find("job", prefix="tue", state="failed").complete
    assert ids(fake, prefix="tue", state="failed") == ["tue:2", "tue:3", "tue:4"]


def find_and_count(coordinator: tenure.Coordinator, prefix: str, after: str | None = None) -> search.CountedRuns:
    return without_loop(
        search.find_and_count(JobStorage(coordinator), "job", search.RunQuery(prefix), 1000, after, str)
    )


@pytest.mark.shows("L13")
def test_counting_covers_more_runs_than_a_search_reads(tenure_local: tenure.Coordinator) -> None:
    wanted = [f"mon:{number:04}" for number in range(search.SCAN_MAX + 100)]
    tenure.job(tenure_local, "job")(print).submit_many((id,) for id in ["mo", *wanted, "tue:1"])
    first = find_and_count(tenure_local, "mon")
    second = find_and_count(tenure_local, "mon", first.page.next)
    assert first.counts == second.counts == {"ready": len(wanted)}
    assert ([run.id for run in first.page.runs + second.page.runs], second.page.next) == (wanted, None)


@pytest.mark.shows("L13")
@pytest.mark.parametrize(
    ("prefix", "other", "uncertain"),
    [("n" * 23 + "1", "n" * 23 + "2", 0), ("n" * 24 + "1", "n" * 24 + "2", 2), ("a/", "a@", 2)],
)
def test_long_ids_are_matched_exactly_or_reported_as_uncertain(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, prefix: str, other: str, uncertain: int
) -> None:
    job = tenure.job(tenure_fake, "job")(declined)
    for start in (prefix, other):
        job.run(start + "d" * 200, 0)
        job.run(start + "f" * 200, 13)
        job.submit(start + "r", 0)
    assert find_and_count(tenure_fake, prefix)[1:3] == ({"done": 1, "failed": 1, "ready": 1}, 0)
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    sweep_now(job)
    assert find_and_count(tenure_fake, prefix)[1:3] == ({"done": uncertain or 1, "failed": 1, "ready": 1}, uncertain)
    found = without_loop(search.open_with_prefix(JobStorage(tenure_fake), "job", prefix, str))
    assert [run.id for run in found] == [prefix + "f" * 200, prefix + "r"]


@pytest.mark.parametrize("count", [30_000])
def test_finding_a_run_on_postgresql_reads_a_bounded_number_of_rows(count: int) -> None:
    check_rows_read_to_find_a_run(count)
