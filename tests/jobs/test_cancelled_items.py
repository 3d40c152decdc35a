"""Tests for ``tenure.Cancel``, and for continuing or repeating an item that has finished."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

import tenure
from tenure.jobs import ItemCounts, Job, Run, sweep
from tenure.testing import FakeCoordinator, JobDriver, every_crash
from tests.jobs.support_jobs import DAY, QUICK, crash, kill, pages, states, sweep_now

pytestmark = [pytest.mark.quick, pytest.mark.shows("M20")]


class Shop:
    """Writes and charges invoices. The payment service repeats its first answer for each key.

    Attributes:
        errors: raised in place of the next answers.
    """

    def __init__(self, *, declines: bool = True) -> None:
        self.declines = declines
        self.errors: list[Exception] = []
        self.written: list[str] = []
        self.answers: dict[str, str] = {}

    def charge(self, key: str) -> None:
        answer = self.answers.setdefault(key, "declined" if self.declines else "paid")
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


def test_each_loop_tries_declined_cards_with_a_new_key(coordinator: tenure.Coordinator) -> None:
    shop = Shop()
    job = shop.job(coordinator, range(12))
    assert [job.run(id).state for id in "ab"] == ["done", "done"]
    assert [run.error for run in coordinator.jobs.runs("job", state="cancelled")] == ["card declined"] * 12
    assert coordinator.jobs.problems() == []
    shop.declines = False
    assert [job.run(id).item_counts for id in "cb"] == [ItemCounts(done=12), ItemCounts(cancelled=12)]
    assert (len(shop.written), list(shop.answers.values())) == (12, ["declined"] * 24 + ["paid"] * 12)


def test_crash_neither_repeats_a_decline_nor_loses_the_payment(tenure_local: tenure.Coordinator) -> None:
    for each in every_crash():
        shop = Shop()
        with JobDriver(shop.job(tenure_local, [1, 2]), each) as driver:
            driver.run("a")
            shop.declines = False
            driver.advance(DAY)
            driver.run("b")
            for id in states(driver.coordinator):
                assert each.happened == "before charge"
                driver.coordinator.jobs.resolve("job", id, done=False, new_key=True)
            driver.advance(0)
        assert list(shop.answers.values()) == ["declined", "declined", "paid", "paid"], each


@pytest.mark.parametrize("wait_s", [0, DAY])
def test_key_stays_until_an_unknown_call_is_resolved(tenure_fake: FakeCoordinator, wait_s: int) -> None:
    shop = Shop()
    shop.errors = [TimeoutError()]
    (job := shop.job(tenure_fake)).run("a")
    shop.declines = False
    tenure_fake.clock.advance(wait_s)
    job.run("b")
    assert (states(tenure_fake), len(shop.answers)) == ({"b:1": "in_doubt"} if wait_s else {}, 1)
    tenure_fake.jobs.resolve("job", "b:1", done=False, new_key=True)
    job.run("c")
    assert list(shop.answers.values()) == ["declined", "paid"]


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


@pytest.mark.parametrize("item", [1, ("2027-01", "a:b")])
def test_done_item_is_only_repeated_with_again(coordinator: tenure.Coordinator, item: Any) -> None:
    shop = Shop(declines=False)
    job = shop.job(coordinator, [item])
    for payments in (1, 2, 3):
        job.run(payments)
        job.run(-payments)
        assert (len(shop.answers), len(set(shop.written))) == (payments, payments)
        done = coordinator.jobs.item("job", item)
        assert done is not None
        with pytest.raises(tenure.UsageError, match=r"loops skip it.*--again"):
            coordinator.jobs.retry("job", done.id)
        coordinator.jobs.retry("job", done.id, again=True)
        for again in (False, True):
            with pytest.raises(tenure.UsageError, match="is cancelled"):
                coordinator.jobs.retry("job", done.id, again=again)


def test_again_repeats_a_step_that_has_returned_a_decline(tenure_fake: FakeCoordinator) -> None:
    answers = ["declined", "paid"]

    @tenure.job(tenure_fake, "job", each=pages([1]), once_per="item")
    def job(run: Run, item: int) -> None:
        if run.step("charge", lambda key: answers.pop(0)) == "declined":
            raise tenure.Cancel("card declined")

    assert [job.run(id).item_counts for id in "ab"] == [ItemCounts(cancelled=1)] * 2
    tenure_fake.jobs.retry("job", "b:1", again=True)
    assert job.run("c").item_counts == ItemCounts(done=1)


def test_again_does_not_forget_an_unknown_call(tenure_fake: FakeCoordinator) -> None:
    shop = Shop()
    shop.errors = [TimeoutError()]
    assert shop.job(tenure_fake).run("a").item_counts == ItemCounts(cancelled=1)
    with pytest.raises(tenure.UsageError, match="outcome is unknown"):
        tenure_fake.jobs.retry("job", "a:1", again=True)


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


def test_new_keys_survive_a_death_and_a_decline(tenure_fake: FakeCoordinator) -> None:
    shop = Shop()
    job = shop.job(tenure_fake)
    for declined, paid in ("ab", "cd"):
        crash(tenure.job(tenure_fake, "job", each=pages([1]), once_per="item")(kill), declined)
        for id in (declined, paid):
            shop.declines = id == declined
            job.run(id)
        tenure_fake.jobs.retry("job", f"{paid}:1", again=True)
    assert list(shop.answers.values()) == ["declined", "paid"] * 2


@pytest.mark.parametrize("id", ["a", "a:1", "a:2"])
def test_again_needs_an_item_that_loops_skip(tenure_fake: FakeCoordinator, id: str) -> None:
    Shop(declines=False).job(tenure_fake, once_per="run").run("a")
    with pytest.raises(tenure.UsageError, match="has no item"):
        tenure_fake.jobs.retry("job", id, again=True)


@pytest.mark.parametrize("declines", [True, False], ids=["declined", "again"])
def test_operator_makes_loops_skip_an_item_that_they_would_resume(tenure_fake: FakeCoordinator, declines: bool) -> None:
    jobs = tenure_fake.jobs
    shop = Shop(declines=declines)
    (job := shop.job(tenure_fake)).run("a")
    if not declines:
        jobs.retry("job", "a:1", again=True)
    jobs.cancel("job", "a:1")
    assert (job.run("b").item_counts, len(shop.answers)) == (ItemCounts(skipped=1), 1)
    with pytest.raises(tenure.UsageError, match="retry job a:1$" if declines else "retry job a:1 --again$"):
        jobs.cancel("job", "a:1")
    jobs.retry("job", "a:1", again=not declines)
    job.run("c")
    assert len(shop.answers) == 2


@pytest.mark.parametrize("killed", [2, 3, 4])
def test_interrupted_loop_still_counts_an_item_that_the_next_has_resumed(
    tenure_fake: FakeCoordinator, killed: int
) -> None:
    @tenure.job(tenure_fake, "job", each=pages(range(1, 6)), once_per="item")
    def job(run: Run, item: int) -> None:
        if (item, run.attempt) == (killed, 1):
            kill()
        if item == 2:
            raise tenure.Cancel("card declined")

    crash(job)
    assert [job.run(id).item_counts for id in "aba"][::2] == [ItemCounts(done=4, cancelled=1)] * 2
