"""A list that submits the same id for weeks gets its work done once, and the other uses of ids stay as they are."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
from tenure.jobs import Job, Run, sweep
from tenure.jobs.storage import JobStorage
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, stored, stored_keys, sweep_now

pytestmark = pytest.mark.shows("V27")


class Shop:
    """A parent that submits two invoices whenever the test says, and the days on which the first was served."""

    def __init__(self, fake: FakeCoordinator, way: str = "submit_many", cancels: bool = False, **options: Any) -> None:
        self.fake = fake
        self.day = 0
        self.served: list[int] = []

        def serve(run: Run) -> None:
            if run.id == "invoice-17":
                self.served.append(self.day)
            if cancels:
                raise tenure.Cancel("declined")

        def submit(run: Run) -> None:
            if way == "submit":
                self.mail.submit("invoice-17")
            elif way == "by name":
                fake.jobs.submit("job", "invoice-17")
            else:
                self.mail.submit_many([("invoice-17",), ("invoice-18",)])

        self.mail = tenure.job(fake, "job", **options)(serve)
        self.list = tenure.job(fake, "list")(submit)

    def run_lists(self, days: int, every: int = 1) -> list[int]:
        for _ in range(0, days, every):
            with JobDriver([self.list, self.mail]) as driver:
                driver.run(f"day-{self.day}")
            self.wait(every)
        return self.served

    def wait(self, days: int) -> None:
        self.day += days
        self.fake.clock.advance(days * DAY - 1)
        sweep_now(self.mail)
        self.fake.clock.advance(1)


@pytest.mark.parametrize("way", ["submit", "submit_many", "by name"])
@pytest.mark.parametrize("every", [1, 7])
def test_id_in_every_list_is_served_once_and_expires_afterward(fake: FakeCoordinator, way: str, every: int) -> None:
    shop = Shop(fake, way)
    assert shop.run_lists(30, every) == [0]
    shop.wait(8)
    assert stored_keys(fake, "job/run/job/") == []


def test_cancelled_run_is_tried_again_after_a_week(fake: FakeCoordinator) -> None:
    assert Shop(fake, cancels=True).run_lists(17) == [0, 8, 16]


@pytest.mark.parametrize(("days", "served"), [(2, [0, 3, 6, 9]), (7, [0, 8])])
@pytest.mark.parametrize("way", ["submit_many", "by name"])
def test_own_retention_is_a_throttle(fake: FakeCoordinator, way: str, days: int, served: list[int]) -> None:
    assert Shop(fake, way, retention=timedelta(days=days)).run_lists(10) == served


def test_submission_from_outside_a_run_keeps_nothing(fake: FakeCoordinator) -> None:
    shop = Shop(fake)
    shop.run_lists(5, every=5)
    assert not shop.mail.submit("invoice-17")
    shop.wait(3)
    assert shop.mail.submit("invoice-17")


def test_run_is_moved_once_a_day_and_keeps_its_end(fake: FakeCoordinator) -> None:
    shop = Shop(fake)
    shop.run_lists(2, every=2)
    seen = [stored(fake, "invoice-17")]
    for number in range(3):
        shop.list.run(number)
        seen.append(stored(fake, "invoice-17"))
    assert seen[0].revision < seen[1].revision == seen[3].revision
    assert seen[3].ended == pytest.approx(seen[0].ended, abs=1)


def test_kept_runs_leave_the_details_to_new_ones(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 2)
    shop = Shop(tenure_fake)
    shop.run_lists(2, every=2)
    shop.list.run("again")
    shop.mail.run("new")
    sweep_now(shop.mail)
    assert not stored(tenure_fake, "new").outcome_only


def test_asyncio_list_keeps_its_runs(fake: FakeCoordinator) -> None:
    served = []

    @tenure.aio.job(fake, "mail")
    async def mail(run: Any) -> None:
        served.append(run.id)
        await asyncio.sleep(0)

    @tenure.aio.job(fake, "list", cron="0 2 * * *")
    async def nightly(run: Any) -> None:
        await mail.submit_many([("a",), ("b",)])

    with JobDriver([nightly, mail]) as driver:
        driver.advance(10 * DAY)
    assert sorted(served) == ["a", "b"]


@pytest.fixture
def october(tenure_fake: FakeCoordinator) -> FakeCoordinator:
    """Provide a coordinator whose clock shows the next 2 October, some weeks before Europe's clocks go back."""
    while (datetime.fromtimestamp(JobStorage(tenure_fake).now(), timezone.utc).strftime("%m-%d")) != "10-02":
        tenure_fake.clock.advance(DAY)
    return tenure_fake


def scheduled_list(fake: FakeCoordinator, cron: str, served: list[str]) -> list[Job]:
    mail = tenure.job(fake, "mail")(lambda run: served.append(run.id))
    parent = tenure.job(fake, "list", cron=cron, timezone="Europe/Berlin")(lambda run: mail.submit("customer-17"))
    return [parent, mail]


def test_weekly_list_is_not_repeated_when_the_clocks_go_back(october: FakeCoordinator) -> None:
    served: list[str] = []
    with JobDriver(scheduled_list(october, "0 12 * * WED", served)) as driver:
        driver.advance(40 * DAY)
    assert served == ["customer-17"]


def test_extra_run_does_not_make_a_monthly_list_skip_a_month(october: FakeCoordinator) -> None:
    served: list[str] = []
    with JobDriver(scheduled_list(october, "0 12 3 * *", served)) as driver:
        driver.advance(28 * DAY)
        october.jobs.run_now("list")
        driver.advance(DAY)
        assert len(served) == 1
        driver.advance(5 * DAY)
    assert len(served) == 2
