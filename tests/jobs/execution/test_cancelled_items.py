"""Tests for ``tenure.Cancel``, and for resuming an item that was cancelled."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

import tenure
from tenure.jobs import ItemCounts, Job, Run, sweep
from tenure.testing import FakeCoordinator
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, pages, states, sweep_now

pytestmark = [pytest.mark.quick, pytest.mark.shows("M20")]


class Shop:
    """Writes and charges invoices.

    Attributes:
        errors: raised in place of the next answers.
    """

    def __init__(self, *, declines: bool = True) -> None:
        self.declines = declines
        self.errors: list[Exception] = []
        self.written: list[str] = []
        self.answers: dict[str, str] = {}

    def charge(self, key: str) -> None:
        answer = self.answers[key] = "declined" if self.declines else "paid"
        if self.errors:
            raise self.errors.pop()
        if answer == "declined":
            raise tenure.Cancel("card declined")

    def write(self, key: str) -> str:
        self.written.append(key)
        return "x" * 1000

    def job(self, coordinator: tenure.Coordinator, items: Iterable[Any] = (1,), once_per: Any = "item") -> Job:
        @tenure.job(coordinator, "job", each=pages(items), once_per=once_per, **QUICK)
        def bill(run: Run, item: Any) -> None:
            assert len(run.step("write", self.write, key_ttl=DAY)) == 1000
            run.step("charge", self.charge, key_ttl=DAY)

        return bill


def test_cancel_ends_a_run_with_its_reason_and_without_an_alarm(tenure_fake: FakeCoordinator) -> None:
    errors: list[object] = []
    job = tenure.job(tenure_fake, "job", on_error=lambda *args: errors.append(args))(lambda run: Shop().charge(""))
    run = job.run("a")
    assert (run.state, run.error, errors, tenure_fake.jobs.problems()) == ("cancelled", "card declined", [], [])
    with pytest.raises(tenure.UsageError, match="final"):
        tenure_fake.jobs.retry("job", "a")


@pytest.mark.parametrize(("once_per", "next_loop"), [("run", ItemCounts(done=12)), ("item", ItemCounts(skipped=12))])
def test_no_loop_resumes_an_item_that_raised_cancel(
    coordinator: tenure.Coordinator, once_per: str, next_loop: ItemCounts
) -> None:
    shop = Shop()
    job = shop.job(coordinator, range(12), once_per)
    assert job.run("a").state == "done"
    assert [run.error for run in coordinator.jobs.runs("job", state="cancelled")] == ["card declined"] * 12
    assert coordinator.jobs.problems() == []
    shop.declines = False
    coordinator.jobs.rerun("job", "a")
    assert [job.run(id).item_counts for id in "ab"] == [ItemCounts(cancelled=12), next_loop]
    assert len(shop.written) == 12 + next_loop.done


@pytest.mark.parametrize("once_per", ["run", "item"])
@pytest.mark.parametrize("by", ["code", "operator"])
def test_retry_resumes_a_cancelled_item(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, once_per: str, by: str
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)
    shop = Shop(declines=by == "code")
    shop.errors = [tenure.NonRetryableError()] * 2 if by == "operator" else []
    (job := shop.job(tenure_fake, [1, 2], once_per)).run("a")
    for id in states(tenure_fake):
        tenure_fake.jobs.cancel("job", id)
    sweep_now(job)
    shop.declines = False
    tenure_fake.jobs.retry("job", "a:1")
    assert (job.run("a").item_counts, len(shop.written)) == (ItemCounts(done=1, cancelled=1), 2)
    assert len(shop.answers) == 2, "the step keeps its key"


def test_cancel_before_a_step_does_not_hide_its_unknown_call(tenure_fake: FakeCoordinator) -> None:
    shop = Shop(declines=False)
    shop.errors = [TimeoutError()]

    @tenure.job(tenure_fake, "job", **QUICK)
    def job(run: Run) -> None:
        if shop.answers:
            raise tenure.Cancel("the order was withdrawn")
        run.step("charge", shop.charge, key_ttl=DAY)

    job.run("a")
    assert job.run("a").state == "in_doubt"
    tenure_fake.jobs.resolve("job", "a", done=True)
    assert job.run("a").state == "cancelled"


def test_operator_makes_loops_skip_an_item_that_was_cancelled_with_its_loop(tenure_fake: FakeCoordinator) -> None:
    jobs = tenure_fake.jobs
    crash(tenure.job(tenure_fake, "job", each=pages([1]), once_per="item")(kill), "a")
    jobs.cancel("job", "a")
    jobs.cancel("job", "a:1")
    shop = Shop(declines=False)
    job = shop.job(tenure_fake)
    assert (job.run("b").item_counts, shop.answers) == (ItemCounts(skipped=1), {})
    with pytest.raises(tenure.UsageError, match=r"retry job a:1$"):
        jobs.cancel("job", "a:1")
    jobs.retry("job", "a:1")
    job.run("c")
    assert list(shop.answers.values()) == ["paid"]
    with pytest.raises(tenure.UsageError, match="it is done, so loops skip it"):
        jobs.retry("job", "a:1")


@pytest.mark.parametrize("killed", [2, 3, 4])
def test_interrupted_loop_still_counts_a_cancelled_item(tenure_fake: FakeCoordinator, killed: int) -> None:
    @tenure.job(tenure_fake, "job", each=pages(range(1, 6)), once_per="item")
    def job(run: Run, item: int) -> None:
        if (item, run.attempt) == (killed, 1):
            kill()
        if item == 2:
            raise tenure.Cancel("card declined")

    crash(job)
    assert [job.run(id).item_counts for id in "aba"][::2] == [ItemCounts(done=4, cancelled=1)] * 2
