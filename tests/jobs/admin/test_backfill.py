"""Tests for rerunning a finished loop, making up a skipped time, and retiring a job."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta
from typing import Any

import pytest

import tenure
from tenure.jobs import ItemCounts, Job, NonRetryableError, Run, sweep
from tenure.jobs.decorators import definition_of
from tenure.jobs.model import states as machine
from tenure.jobs.model.records import HISTORY_LENGTH, LoopProgress
from tenure.jobs.model.times import ms_of, run_id
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver, every_crash
from tests.jobs.support_jobs import QUICK, Service, before_write, only, pages, stored, stored_keys, sweep_now
from tests.jobs.support_schedules import PERIOD, Timeline, periodic, problem_ids
from tests.jobs.test_sweep import EXPIRED, RETENTION, both_identities
from tests.jobs.test_sweep import fake as fake
from tests.support.losses import declare_restore

pytestmark = pytest.mark.quick

HOUR = 3600


def billing(coordinator: tenure.Coordinator, customers: list[int], bank: Service, once_per: Any, **more: Any) -> Job:
    def charge(run: Run, customer: int) -> None:
        if customer == 13:
            raise NonRetryableError("the card was declined")
        run.step("charge", lambda key: bank.charge((*run.args, customer), key), key_ttl=HOUR)

    def each(run: Run, after: int | None) -> list[int]:
        return pages(sorted(customers))(run, after)

    options = {"retention": RETENTION, **QUICK, **more}
    return tenure.job(coordinator, "job", each=each, once_per=once_per, **options)(charge)


@pytest.mark.shows("L12")
@both_identities
def test_rerun_processes_only_the_missing_items(fake: FakeCoordinator, once_per: str) -> None:
    customers, bank = [1, 3, 5, 13], Service()
    job = billing(fake, customers, bank, once_per)
    args = ["EUR" * 200] if once_per == "run" else []
    job.run("night", *args)
    customers[:] = [0, 3, 4, 13, 20]
    for _ in range(2):
        fake.clock.advance(5)
        asyncio.run(fake.aio.jobs.rerun("job", "night"))
        assert job.run("night").item_counts == ItemCounts(done=6, failed=1)
        assert bank.effects == {(*args, customer): 1 for customer in (0, 1, 3, 4, 5, 20)}


@pytest.mark.full
@both_identities
def test_rerun_of_a_scheduled_loop_survives_every_crash(once_per: str) -> None:
    for crash in every_crash():
        customers, bank = list[int](), Service(knows_keys=True)
        with (
            FakeCoordinator() as fake,
            JobDriver(billing(fake, customers, bank, once_per, every=HOUR), crash) as driver,
        ):
            driver.advance(HOUR - driver.now().timestamp() % HOUR + 1)
            (first,) = fake.jobs.state("job").runs
            for more in ([2], [1, 3]):
                customers += more
                fake.jobs.rerun("job", run_id(ms_of(first.due.timestamp())))
                driver.advance(60)
            (last,) = fake.jobs.state("job").runs
            assert (last.due, last.outcome, last.item_counts) == (first.due, "completed", ItemCounts(done=3))
            assert bank.effects == {(1,): 1, (2,): 1, (3,): 1}


@both_identities
@pytest.mark.parametrize("is_counted", [False, True])
def test_rerun_continues_the_items_that_were_cancelled_with_the_loop(
    fake: FakeCoordinator, once_per: Any, is_counted: bool
) -> None:
    bank, cancels = Service(), [True]

    def bill(run: Run, customer: int) -> None:
        run.step("charge", lambda key: bank.charge(customer, key))
        if customer == 2:
            raise NonRetryableError
        if customer == 3 and cancels:
            cancels.clear()
            if is_counted:
                # With item_concurrency, the loop's cursor can pass an item that is still running.
                (loop := stored(fake, "night")).loop = LoopProgress(once_per, after=3, items=3, unfinished=1)
                without_loop(JobStorage(fake).save(loop))
            fake.jobs.cancel("job", "night")
        run.step("mail", lambda key: bank.charge(-customer, key))

    job = tenure.job(fake, "job", each=pages([1, 2, 3, 4]), once_per=once_per)(bill)
    assert job.run("night").state == "cancelled"
    fake.jobs.cancel("job", "night:2")
    fake.clock.advance(5)
    fake.jobs.rerun("job", "night")
    assert job.run("night").item_counts == ItemCounts(done=3, cancelled=1)
    assert bank.effects == dict.fromkeys([1, -1, 2, 3, -3, 4, -4], 1)


def test_rerun_refuses_what_is_not_a_finished_loop(fake: FakeCoordinator) -> None:
    billing(fake, [1], Service(), "run").submit("open")
    tenure.job(fake, "plain")(print).run("a")
    for name, id, reason in [("job", "open", "is ready"), ("job", "b", "not stored"), ("plain", "a", "only a loop")]:
        with pytest.raises(tenure.UsageError, match=reason):
            fake.jobs.rerun(name, id)


def test_rerun_refuses_a_loop_that_has_shrunk(tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 0)
    (job := billing(tenure_fake, [1], Service(), "run")).run("night")
    sweep_now(job)
    with pytest.raises(tenure.UsageError, match="kept only its outcome"):
        tenure_fake.jobs.rerun("job", "night")


def test_rerun_refuses_after_a_restore(fake: FakeCoordinator) -> None:
    billing(fake, [1], Service(), "run").run("night")
    fake.clock.advance(1)
    declare_restore(fake.jobs)
    with pytest.raises(tenure.UsageError, match="may have lost writes"):
        fake.jobs.rerun("job", "night")


def finished_loop(fake: FakeCoordinator, bank: Service, once_per: str, *, scheduled: bool) -> tuple[Job, str]:
    """Return a job and the id of its loop, which has missed customer 2 and is due for deletion."""
    customers = [1, 3]
    job = billing(fake, customers, bank, once_per, **({"cron": "0 0 29 2 *"} if scheduled else {}))
    with JobDriver(job) as driver:
        driver.advance(0)
        fake.jobs.run_now("job") if scheduled else driver.submit("night")
        driver.advance(0)
    customers.append(2)
    fake.clock.advance(EXPIRED)
    return job, fake.jobs.find("job").runs[0].id


@both_identities
@pytest.mark.parametrize("scheduled", [False, True])
def test_rerun_refuses_if_the_cleanup_overtakes_it(
    fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, once_per: str, scheduled: bool
) -> None:
    job, id = finished_loop(fake, Service(), once_per, scheduled=scheduled)
    before_write(monkeypatch, lambda key, value: b"rerun_at" in value, lambda: sweep_now(job))
    with pytest.raises(tenure.UsageError, match="retention of its items has passed" if scheduled else "has expired"):
        fake.jobs.rerun("job", id)
    assert len(stored_keys(fake, "job/item/")) == (2 if scheduled and once_per == "item" else 0)


@both_identities
@pytest.mark.parametrize("scheduled", [False, True])
def test_cleanup_that_a_rerun_overtakes_repeats_nothing(
    fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, once_per: str, scheduled: bool
) -> None:
    job, id = finished_loop(fake, bank := Service(), once_per, scheduled=scheduled)
    reopened = stored(fake, id)
    machine.reopen(reopened, JobStorage(fake).now())
    # The operator has passed all checks before the cleanup began.
    save = JobStorage(fake).save
    before_write(monkeypatch, lambda key, value: key.startswith("job/run/"), lambda: without_loop(save(reopened)))
    sweep_now(job)
    assert len(stored_keys(fake, "job/item/")) == 2
    expected = ("done", [(1,), (3,), (2,)]) if once_per == "run" or scheduled else ("failed", [(1,), (3,)])
    assert (job.run(id).state, list(bank.effects.elements())) == expected


def test_rerun_whose_items_expired_while_it_waited_can_only_be_cancelled(fake: FakeCoordinator) -> None:
    job, id = finished_loop(fake, Service(), "item", scheduled=False)
    fake.jobs.rerun("job", id)
    sweep_now(job)
    assert job.run(id).state == "failed"
    for force in (False, True):
        with pytest.raises(tenure.UsageError, match="cancel it; start an extra run"):
            fake.jobs.retry("job", id, force=force)
    fake.jobs.cancel("job", id)
    assert fake.jobs.problems() == []


def test_rerun_does_not_repeat_an_expired_item_of_an_earlier_loop(fake: FakeCoordinator) -> None:
    job = billing(fake, [1], bank := Service(), "item")
    job.run("first")
    assert job.run("waits").item_counts == ItemCounts(skipped=1)
    fake.jobs.rerun("job", "waits")
    fake.clock.advance(EXPIRED)
    sweep_now(job)
    assert stored_keys(fake, "job/item/") == []
    assert ("retention of the loop's items has passed" in str(job.run("waits").error), bank.effects) == (
        True,
        {(1,): 1},
    )


def test_rerun_knows_that_a_skipped_item_expires_before_the_loop(fake: FakeCoordinator) -> None:
    job = billing(fake, [1], Service(), "item", retention=10 * RETENTION)
    job.run("first")
    fake.clock.advance(0.9 * RETENTION)
    job.run("second")
    fake.clock.advance(0.3 * RETENTION)
    sweep_now(billing(fake, [1], Service(), "item"))
    assert stored_keys(fake, "job/item/") == []
    with pytest.raises(tenure.UsageError, match="retention of its items has passed"):
        fake.jobs.rerun("job", "second")


def skip_hours(driver: JobDriver, count: int) -> list[datetime]:
    """Pause an hourly job for ``count`` scheduled times, and return them."""
    jobs = driver.coordinator.jobs
    driver.advance(0)
    jobs.pause("job")
    driver.advance(count * HOUR)
    jobs.resume("job")
    driver.advance(0)
    (skipped,) = jobs.state("job").skipped
    return [skipped.first + timedelta(hours=hours) for hours in range(count)]


@pytest.mark.parametrize("kind", ["job", "schedule"])
def test_skipped_time_is_made_up_once_under_its_own_id(fake: FakeCoordinator, kind: str) -> None:
    ran: list[datetime] = []
    with JobDriver(job := periodic(fake, kind, ran.append, every=HOUR)) as driver:
        times = skip_hours(driver, 4)
        for due in (times[1], times[3], times[1]):
            fake.jobs.run_now("job", due)
        assert fake.jobs.state("job").requested
        driver.advance(0)
        state = fake.jobs.state("job")
        assert (ran, state.requested) == ([times[1], times[3]], False)
        assert [(each.first, each.last) for each in state.skipped] == [(times[0],) * 2, (times[2],) * 2]
        assert fake.jobs.run("job", run_id(ms_of(times[1].timestamp()))).state == "done"
        with pytest.raises(tenure.UsageError, match="its run exists"):
            fake.jobs.run_now("job", times[1])
        driver.advance((HISTORY_LENGTH + 1) * HOUR)
        sweep_now(job)
        with pytest.raises(tenure.UsageError, match="not recorded as skipped, so it may have run"):
            fake.jobs.run_now("job", times[1])
        fake.jobs.run_now("job", times[0])
        driver.advance(HOUR)
        sweep_now(job)
        assert fake.jobs.run("job", run_id(ms_of(times[0].timestamp()))).state == "done", "it counts as a recent run"
    assert len(ran) == len(set(ran)) == 3 + HISTORY_LENGTH + 2


@pytest.mark.parametrize(("catch_up", "ran"), [("latest", [1, 4, 2]), ("all", [1, 3, 2, 4])])
def test_made_up_times_take_turns_with_due_ones(tenure_fake: FakeCoordinator, catch_up: str, ran: list[int]) -> None:
    times = Timeline(tenure_fake, HOUR)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        skipped = skip_hours(driver, 2)
    for due in skipped:
        tenure_fake.jobs.run_now("job", due)
    tenure_fake.clock.advance(2 * HOUR)
    with JobDriver(times.periodic(catch_up=catch_up)) as driver:
        driver.advance(0)
    assert times.ran == ran


@pytest.mark.shows("M24")
@pytest.mark.parametrize("command", ["make up", "dismiss"])
def test_skipped_time_is_a_problem_until_it_is_handled(tenure_fake: FakeCoordinator, command: str) -> None:
    Timeline(tenure_fake, HOUR)
    jobs = tenure_fake.jobs
    with JobDriver(periodic(tenure_fake, "job", print, every=HOUR)) as driver:
        first, second = skip_hours(driver, 2)
        jobs.run_now("job", first)
        driver.advance(HOUR)
        assert problem_ids(tenure_fake) == ["job:skipped"]
        jobs.run_now("job", second) if command == "make up" else jobs.dismiss_skipped("job")
        driver.advance(0)
        assert problem_ids(tenure_fake) == []
        tenure_fake.clock.advance(2 * HOUR)
        driver.advance(0)
        assert problem_ids(tenure_fake) == ["job:skipped"]


@pytest.mark.parametrize(
    ("kind", "options"), [("schedule", {}), ("job", {"catch_up": "none"}), ("job", {"late_after": HOUR})]
)
def test_skipped_time_that_nobody_needs_is_no_problem(tenure_fake: FakeCoordinator, kind: str, options: Any) -> None:
    Timeline(tenure_fake, HOUR).fake.clock.advance(60)
    with JobDriver(periodic(tenure_fake, kind, print, every=HOUR, **options)) as driver:
        skip_hours(driver, 1)
        assert problem_ids(tenure_fake) == []


def test_submitted_run_cannot_take_the_id_of_a_scheduled_time(tenure_fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    with JobDriver(periodic(tenure_fake, "job", ran.append, every=HOUR)) as driver:
        (due,) = skip_hours(driver, 1)
        id = run_id(ms_of(due.timestamp()))
        with pytest.raises(tenure.UsageError, match=f"tenure jobs run job --due {id}"):
            tenure_fake.jobs.submit("job", id)
        tenure_fake.jobs.run_now("job", due)
        driver.advance(0)
    assert ran == [due]
    tenure.job(tenure_fake, "unscheduled")(print).submit("registers the job")
    assert tenure_fake.jobs.submit("unscheduled", id)


def test_making_up_a_time_of_an_earlier_schedule_invents_no_other(tenure_fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    jobs = Timeline(tenure_fake, HOUR).fake.jobs
    with JobDriver(periodic(tenure_fake, "job", ran.append, cron="0 * * * *")) as driver:
        times = skip_hours(driver, 2)
    with JobDriver(periodic(tenure_fake, "job", ran.append, cron="30 * * * *")) as driver:
        driver.advance(0)
        with pytest.raises(tenure.UsageError, match="schedule has changed"):
            jobs.run_now("job", times[0] + timedelta(minutes=30))
        for _ in times:
            jobs.run_now("job", jobs.state("job").skipped[0].first)
            driver.advance(0)
    assert (ran, list(jobs.state("job").skipped)) == (times, [])


class Nights:
    """A loop whose months have five nights, with a retention of seven. It fails or is paused in nights 13 and 14.

    Night 12 is therefore the last to meet "month 2", which night 14 would have met too.
    """

    def __init__(self, fake: FakeCoordinator, missed_by: str) -> None:
        self.times, self.bank, self.jobs, self.missed_by = Timeline(fake), Service(), fake.jobs, missed_by
        self.broken = {13, 14} if missed_by == "failure" else set()
        self.job = tenure.job(fake, "job", every=PERIOD, each=self.each, once_per="item", retention=7 * PERIOD)(
            lambda run, item: run.step("charge", lambda key: self.bank.charge(item, key))
        )

    def each(self, run: Run, after: object) -> list[str]:
        if (night := self.times.number(run.due)) in self.broken:
            raise NonRetryableError("bad query")
        return [] if after else [f"month {night // 5:.0f}", f"night {night:.0f}"]

    def work_until(self, driver: JobDriver, night: int) -> None:
        driver.advance(12 * PERIOD)
        if self.missed_by == "pause":
            self.jobs.pause("job")
        driver.advance(2 * PERIOD)
        self.jobs.resume("job")
        driver.advance((night - 14) * PERIOD)
        self.broken.clear()
        assert self.jobs.item("job", "night 1") is None, "the cleanup is deleting items"

    def revive(self, *, force: bool = False) -> None:
        if self.missed_by == "pause":
            self.jobs.run_now("job", self.jobs.state("job").skipped[0].last, force=force)
        else:
            self.jobs.retry("job", list(self.jobs.runs("job", state="failed"))[-1].id, force=force)


both_ways_to_miss = pytest.mark.parametrize("missed_by", ["pause", "failure"])


@pytest.mark.full
@both_ways_to_miss
def test_recent_loop_is_revived_while_older_items_expire(tenure_fake: FakeCoordinator, missed_by: str) -> None:
    nights = Nights(tenure_fake, missed_by)
    with JobDriver(nights.job, raise_errors=False) as driver:
        nights.work_until(driver, 18)
        nights.revive()
        driver.advance(1)
    assert (nights.bank.effects["night 14"], nights.bank.effects["month 2"]) == (1, 1)


@pytest.mark.full
@both_ways_to_miss
def test_loop_needs_force_once_the_items_of_its_predecessor_expire(
    tenure_fake: FakeCoordinator, missed_by: str
) -> None:
    nights = Nights(tenure_fake, missed_by)
    with JobDriver(nights.job, raise_errors=False) as driver:
        nights.work_until(driver, 20)
        with pytest.raises(tenure.UsageError, match=r"would be repeated.*--force"):
            nights.revive()
        driver.advance(1)
        assert (nights.bank.effects["night 14"], nights.bank.effects["month 2"]) == (0, 1)
        nights.revive(force=True)
        driver.advance(1)
    assert (nights.bank.effects["night 14"], nights.bank.effects["month 2"]) == (1, 2)


@pytest.mark.parametrize("nights", [1, 1.3])
def test_latest_loop_can_be_rerun_for_as_long_as_its_items_are_kept(
    tenure_fake: FakeCoordinator, nights: float
) -> None:
    customers, bank = [1], Service()
    Timeline(tenure_fake)
    job = billing(tenure_fake, customers, bank, "item", every=PERIOD, retention=nights * PERIOD)
    with JobDriver(job) as driver:
        driver.advance(3.7 * PERIOD)
        sweep_now(job)
        customers.append(2)
        tenure_fake.jobs.rerun("job", run_id(ms_of(tenure_fake.jobs.state("job").runs[0].due.timestamp())))
        driver.advance(0)
    assert bank.effects == {(1,): 1, (2,): 1}


def test_loop_that_was_only_waiting_continues_after_the_retention(tenure_fake: FakeCoordinator) -> None:
    errors, bank = [OSError("no route")], Service()

    def each(run: Run, after: int | None) -> list[int]:
        if errors:
            raise errors.pop()
        return [] if after else [1]

    job = tenure.job(tenure_fake, "job", each=each, once_per="item", retention=RETENTION)(
        lambda run, item: run.step("charge", lambda key: bank.charge(item, key))
    )
    job.run("night")
    tenure_fake.clock.advance(EXPIRED)
    sweep_now(job)
    assert only(tenure_fake).state == "waiting"
    tenure_fake.jobs.retry("job", "night")
    assert (job.run("night").state, bank.effects) == ("done", {1: 1})


def test_time_is_not_made_up_unless_it_is_known_to_be_skipped(fake: FakeCoordinator) -> None:
    with JobDriver(periodic(fake, "job", print, every=HOUR)) as driver:
        times = skip_hours(driver, 2)
    refusals = {
        times[0].replace(tzinfo=None): "with a time zone",
        times[0] + timedelta(minutes=1): "not in the schedule",
        times[0] - timedelta(hours=1): "not recorded as skipped",
        times[1] + timedelta(hours=1): "has not passed it yet",
        times[1]: "may have lost",
    }
    declare_restore(fake.jobs)
    for due, reason in refusals.items():
        with pytest.raises(tenure.UsageError, match=reason):
            fake.jobs.run_now("job", due)
    assert not fake.jobs.state("job").requested


def test_run_that_a_stale_worker_makes_up_again_is_discarded(fake: FakeCoordinator) -> None:
    ran: list[datetime] = []
    with JobDriver(job := periodic(fake, "job", ran.append, every=HOUR)) as driver:
        (due,) = skip_hours(driver, 1)
        fake.jobs.run_now("job", due)
        driver.advance((HISTORY_LENGTH + 1) * HOUR)
        sweep_now(job)
        stale = definition_of(job).new_run(run_id(ms_of(due.timestamp())))
        stale.origin.due_ms, stale.origin.made_up, stale.origin.unverified = ms_of(due.timestamp()), True, True
        assert without_loop(JobStorage(fake).create(stale))
        driver.advance(60)
    assert (ran.count(due), list(fake.jobs.runs("job"))) == (1, [])


def test_job_is_retired_as_the_docs_describe(tenure_fake: FakeCoordinator) -> None:
    jobs, outage, bank = tenure_fake.jobs, [True], Service()

    def release(**schedule: Any) -> Job:
        def renamed(run: Run, customer: int) -> None:
            if outage:
                raise OSError("no route")
            run.step("charge", lambda key: bank.charge(customer, key))

        return tenure.job(tenure_fake, "job", each=pages([1, 2]), once_per="run", **schedule)(renamed)

    with JobDriver(release(cron="0 0 29 2 *"), raise_errors=False) as driver:
        driver.advance(0)
        jobs.pause("job")
        jobs.run_now("job")
        driver.advance(0)
        jobs.resume("job")
    outage.clear()
    with pytest.raises(tenure.UsageError, match="2 open runs"):
        jobs.forget("job")
    with JobDriver(release()) as driver:
        driver.advance(60)
    jobs.forget("job")
    assert (bank.effects, jobs.names(), jobs.problems()) == ({1: 1, 2: 1}, [], [])


def test_items_that_outlive_each_can_be_cancelled(tenure_fake: FakeCoordinator) -> None:
    tenure.job(tenure_fake, "job", each=pages([1]), once_per="run")(lambda run, item: 1 / 0).run("a")
    with JobDriver(tenure.job(tenure_fake, "job")(print)) as driver:
        driver.advance(60)
    (item,) = tenure_fake.jobs.find("job", state="waiting").runs
    tenure_fake.jobs.cancel("job", item.id)
    tenure_fake.jobs.forget("job")
