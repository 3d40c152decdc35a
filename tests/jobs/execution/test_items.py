"""Tests that each item of a loop has an identity and an outcome, and that a loop's rules also apply to its retries."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest

import tenure
from tenure.jobs import ItemCounts, Job, Run
from tenure.jobs.attempt.loop import PAUSE_AFTER_DEATHS
from tenure.jobs.execution.items import RATE_SLACK_S
from tenure.jobs.model.brake import PAUSE_MAX_S
from tenure.jobs.model.states import DEATHS_MAX
from tenure.recipes import Limit
from tenure.testing import Crash, FakeCoordinator, JobDriver, every_crash
from tests.jobs.support_jobs import DAY, QUICK, Killed, Service, crash, kill, pages, states, sweep_now
from tests.jobs.support_schedules import NEVER, Timeline, problem_ids
from tests.support import eventually

pytestmark = pytest.mark.quick

both_identities = pytest.mark.parametrize("once_per", ["run", "item"])
with_and_without_cron = pytest.mark.parametrize("cron", [None, NEVER], ids=["without cron", "with cron"])


def looping(
    coordinator: tenure.Coordinator,
    items: Iterable[Any],
    do: Callable[[Any, str], object],
    key_ttl: float | None = DAY,
    **options: Any,
) -> Job:
    """Define a loop whose only step calls ``do(item, key)``."""
    terms: dict[str, Any] = {} if key_ttl is None else {"key_ttl": key_ttl}
    return tenure.job(coordinator, "job", **{"each": pages(items, 50), "once_per": "run", **options})(
        lambda run, item: run.step("charge", lambda key: do(item, key), **terms)
    )


def refuse(*_: object) -> None:
    raise tenure.NotDone("declined")


# The identity of an item.


@pytest.mark.full
@pytest.mark.shows("L10")
def test_outage_that_outlasts_the_interval_charges_each_unpaid_invoice_once(tenure_fake: FakeCoordinator) -> None:
    service, unpaid, back_at = Service(knows_keys=True), [1, 2, 3, 4, 5], tenure_fake.clock.now() + 15

    def charge(invoice: int, key: str) -> None:
        service.charge(invoice, key)
        if tenure_fake.clock.now() < back_at:
            raise TimeoutError
        unpaid.remove(invoice)

    with JobDriver(looping(tenure_fake, unpaid, charge, every=3, once_per="item"), raise_errors=False) as driver:
        driver.advance(90)
    assert (service.effects, unpaid, states(tenure_fake)) == (Counter(range(1, 6)), [], {})


@pytest.mark.parametrize(("once_per", "charges"), [("run", 2), ("item", 1)])
def test_later_run_repeats_or_skips_an_item(coordinator: tenure.Coordinator, once_per: str, charges: int) -> None:
    service = Service()
    job = looping(coordinator, [1, 2], service.charge, once_per=once_per)
    job.run("monday")
    assert job.run("tuesday").item_counts == (ItemCounts(done=2) if once_per == "run" else ItemCounts(skipped=2))
    assert (service.effects, len(service.by_key)) == ({1: charges, 2: charges}, 2 * charges)


@pytest.mark.parametrize(
    ("once_per", "key"),
    [("run", "d95a249c-b0e8-5803-93e7-38c0ac79013a"), ("item", "45781e7f-8fe6-576b-b652-b6b76f806eca")],
)
def test_step_of_an_item_gets_the_key_of_its_identity(
    tenure_local: tenure.Coordinator, once_per: Any, key: str
) -> None:
    keys: list[str] = []
    job = tenure.job(tenure_local, "billing", each=pages([4]), once_per=once_per)
    job(lambda run, item: run.step("charge", keys.append)).run("night")
    assert keys == [key]


def test_period_in_the_item_bills_each_customer_once_per_period(tenure_local: tenure.Coordinator) -> None:
    service, items = Service(), list[tuple[str, str]]()
    job = looping(tenure_local, items, service.charge, once_per="item")
    for month in ("2027-01", "2027-02"):
        items[:] = [(month, "ada"), (month, "bob")]
        assert [job.run(f"{month}-{day}").state for day in (1, 2)] == ["done", "done"]
    assert list(service.effects.values()) == [1] * 4


@pytest.mark.parametrize("state", ["waiting", "failed", "in_doubt"])
def test_later_run_skips_an_open_item_however_old_it_is(tenure_fake: FakeCoordinator, state: str) -> None:
    calls: list[int] = []

    def charge(item: int, key: str) -> None:
        calls.append(item)
        raise TimeoutError

    options: dict[str, Any] = {"backoff": (DAY, DAY)} if state == "waiting" else {"max_attempts": 1}
    key_ttl = None if state == "in_doubt" else DAY
    job = looping(tenure_fake, [1], charge, key_ttl, once_per="item", retention=100, **options)
    job.run("first")
    tenure_fake.clock.advance(300)
    sweep_now(job)
    assert (job.run("second").state, calls, states(tenure_fake)) == ("done", [1], {"first:1": state})


def test_retention_of_an_item_counts_from_when_it_was_last_seen(tenure_fake: FakeCoordinator) -> None:
    service, charges = Service(), []
    job = looping(tenure_fake, [1], service.charge, once_per="item", retention=100)
    # The sighting after 9 seconds is too early to be recorded, but it still counts.
    for number, wait_s in enumerate([0, 9, 99, 99, 99, 112]):
        tenure_fake.clock.advance(wait_s)
        sweep_now(job)
        job.run(number)
        charges.append(service.effects[1])
    assert charges == [1, 1, 1, 1, 1, 2]


@pytest.mark.parametrize("obstacle", ["pause", "failing each"])
def test_item_does_not_expire_while_scheduled_loops_cannot_meet_it(tenure_fake: FakeCoordinator, obstacle: str) -> None:
    service, items, broken = Service(), [1, 2], list[bool]()

    def each(run: Run, after: int | None) -> list[int]:
        assert not broken
        return [item for item in items if item > (after or 0)]

    options: dict[str, Any] = {"once_per": "item", "every": 100, "retention": 300, "backoff": (100, 100)}
    with JobDriver(looping(tenure_fake, [], service.charge, each=each, **options), raise_errors=False) as driver:
        driver.advance(150)
        if obstacle == "pause":
            tenure_fake.jobs.pause("job")
        else:
            broken.append(True)
        driver.advance(500)
        tenure_fake.jobs.resume("job")
        broken.clear()
        items.remove(2)
        driver.advance(250)
        assert (tenure_fake.jobs.item("job", 2), service.effects) == (None, Counter([1, 2]))


@pytest.mark.shows("M22")
@pytest.mark.parametrize("other", ["nothing", "extra run", "submitted run", "backfill", "empty loop", "later time"])
def test_only_the_loop_of_a_later_time_lets_an_item_expire(tenure_fake: FakeCoordinator, other: str) -> None:
    Timeline(tenure_fake, 100)
    jobs = tenure_fake.jobs
    service = Service()
    items = [1]
    with JobDriver(
        job := looping(tenure_fake, items, service.charge, once_per="item", every=100, retention=10)
    ) as driver:
        tenure_fake.clock.advance(200)
        driver.advance(20)
        items[:] = [] if other == "empty loop" else [2]
        if other in ("extra run", "backfill"):
            jobs.run_now("job", jobs.state("job").skipped[0].first if other == "backfill" else None, force=True)
        elif other == "submitted run":
            job.submit("a")
        driver.advance(100 if other in ("empty loop", "later time") else 20)
        sweep_now(job)
        items[:] = [1]
        jobs.run_now("job")
        driver.advance(0)
    assert service.effects[1] == (2 if other == "later time" else 1)


@pytest.mark.shows("M22")
def test_arguments_are_refused_if_they_do_not_tell_items_apart(tenure_local: tenure.Coordinator) -> None:
    job = looping(tenure_local, [1], refuse, once_per="item")
    job.submit("registers the job")
    submitters: list[Any] = [job.submit, job.run, lambda *entry: job.submit_many([entry])]
    for submit in (*submitters, lambda *entry: tenure_local.jobs.submit("job", *entry)):
        with pytest.raises(tenure.UsageError, match=r"tenant.*into the item"):
            submit("a", "acme")
    looping(tenure_local, [1], refuse).submit("from an earlier release", "acme")
    assert job.run("from an earlier release").state == "failed"


@pytest.mark.parametrize("once_per", [None, "customer"])
def test_error_for_a_missing_once_per_explains_both_values(tenure_local: tenure.Coordinator, once_per: Any) -> None:
    with pytest.raises(tenure.UsageError, match=r'"run".*nightly report.*"item".*retention.*\(customer, month\)'):
        tenure.job(tenure_local, "job", each=pages([]), once_per=once_per)


@pytest.mark.parametrize(("before", "after"), [("run", "item"), ("item", "run")])
def test_loop_keeps_its_identities_when_once_per_changes(
    tenure_local: tenure.Coordinator, before: str, after: str
) -> None:
    service = Service(knows_keys=True)

    def charge_and_die(item: int, key: str) -> None:
        service.charge(item, key)
        if item == 2:
            kill()

    crash(looping(tenure_local, [1, 2, 3], charge_and_die, once_per=before))
    assert looping(tenure_local, [1, 2, 3], service.charge, once_per=after).run("a").state == "done"
    assert (service.effects, states(tenure_local)) == (Counter([1, 2, 3]), {})
    with tenure.local() as unchanged:
        looping(unchanged, [1, 2, 3], service.charge, once_per=before).run("a")
    assert len(service.by_key) == 3


@pytest.mark.shows("L12")
@pytest.mark.parametrize(("before", "after"), [("run", "item"), ("item", "run")])
def test_new_once_per_waits_for_the_open_items_of_the_old_one(
    tenure_fake: FakeCoordinator, before: str, after: str
) -> None:
    service, unpaid = Service(knows_keys=True), [1, 2, 3]

    def charge(invoice: int, key: str) -> None:
        service.charge(invoice, key)
        unpaid.remove(invoice)

    def time_out(invoice: int, key: str) -> None:
        service.charge(invoice, key)
        raise TimeoutError

    options: dict[str, Any] = {"each": lambda run, last: [n for n in unpaid if n > (last or 0)], "backoff": (600, 600)}
    looping(tenure_fake, [], time_out, once_per=before, **options).run("old")
    unpaid.append(4)
    with JobDriver(looping(tenure_fake, [], charge, once_per=after, **options)) as driver:
        assert "once_per has changed" in (driver.run("new").error or "")
        driver.advance(700)
    assert (service.effects, states(tenure_fake)) == (Counter([1, 2, 3, 4]), {})


@both_identities
def test_submit_cannot_reach_the_run_of_an_item(tenure_local: tenure.Coordinator, once_per: str) -> None:
    job = looping(tenure_local, [1], refuse, once_per=once_per, max_attempts=1)
    job.run("night")
    failed = tenure_local.jobs.item("job", 1)
    assert job.submit("night:1")
    assert tenure_local.jobs.item("job", 1) == failed
    assert [(run.id, run.state) for run in tenure_local.jobs.runs("job")] == [
        ("night:1", "failed"),
        ("night:1", "ready"),
    ]


@pytest.mark.shows("L12")
def test_second_run_charges_only_the_customers_that_the_first_missed(tenure_local: tenure.Coordinator) -> None:
    service, customers = Service(), [1, 2, 5]
    job = looping(tenure_local, customers, service.charge, once_per="item")
    job.run("night")
    customers[:] = range(1, 7)
    assert (job.run("again").item_counts, service.effects) == (ItemCounts(done=3, skipped=3), Counter(customers))


# The outcome of an item.


@pytest.mark.shows("L13")
@both_identities
def test_finished_loop_shows_what_happened_to_each_item(coordinator: tenure.Coordinator, once_per: Any) -> None:
    @tenure.job(coordinator, "job", each=pages(range(5)), once_per=once_per, backoff=(DAY, DAY))
    def job(run: Run, item: int) -> None:
        if item == 0:
            raise tenure.NonRetryableError("declined")
        if item == 1:
            raise OSError
        run.step("charge", lambda key: 1 / (item - 2))

    assert job.run("night").state == "done"
    outcomes = [coordinator.jobs.item("job", item) for item in range(6)]
    assert [each and each.id for each in outcomes] == [*(f"night:{item}" for item in range(5)), None]
    assert [each and each.state for each in outcomes] == ["failed", "waiting", "waiting", "done", "done", None]
    coordinator.jobs.retry("job", "night:2")
    assert job.run("night").item_counts == ItemCounts(done=2, retrying=1, failed=1, in_doubt=1)


def test_item_that_needs_a_person_or_a_retry_does_not_hold_up_the_schedule(tenure_fake: FakeCoordinator) -> None:
    service = Service()

    def charge(item: int, key: str) -> None:
        if item == 1:
            raise tenure.NonRetryableError("declined")
        refuse() if item == 2 else service.charge(item, key)

    job = looping(tenure_fake, [1, 2, 3], charge, every=60, backoff=(DAY, DAY))
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(180)
    assert (service.effects, Counter(states(tenure_fake).values())) == ({3: 3}, {"failed": 3, "waiting": 3})


@both_identities
def test_crash_at_any_point_neither_repeats_nor_loses_an_item(tenure_local: tenure.Coordinator, once_per: str) -> None:
    for each in every_crash():
        service = Service(knows_keys=True)
        with JobDriver(looping(tenure_local, [1, 2], service.charge, once_per=once_per), each) as driver:
            assert driver.run("a").item_counts == ItemCounts(done=2), each
        assert service.effects == {1: 1, 2: 1}


def test_item_that_kills_its_workers_fails_without_its_loop(tenure_fake: FakeCoordinator) -> None:
    service, deaths = Service(), 0
    job = looping(tenure_fake, range(4), lambda item, key: kill() if item == 1 else service.charge(item, key), **QUICK)
    for _ in range(DEATHS_MAX + 1):
        try:
            job.run("a")
        except Killed:
            deaths += 1
            tenure_fake.clock.advance(0)
    assert (deaths, states(tenure_fake), service.effects) == (DEATHS_MAX, {"a:1": "failed"}, Counter([0, 2, 3]))


@pytest.mark.shows("L14")
def test_loop_backs_off_if_all_of_its_items_kill_their_workers(tenure_fake: FakeCoordinator) -> None:
    service, deaths = Service(), 0
    job = looping(tenure_fake, range(40), kill)
    for _ in range(20):
        try:
            job.run("a")
        except Killed:
            deaths += 1
            tenure_fake.clock.advance(0)
    assert (deaths, states(tenure_fake)["a"]) == (PAUSE_AFTER_DEATHS, "waiting")
    with JobDriver(looping(tenure_fake, range(40), service.charge)) as driver:
        driver.advance(3600)
    assert (service.effects, states(tenure_fake)) == (Counter(range(40)), {})


def test_postponed_item_survives_a_death_after_its_loop_was_deleted(tenure_fake: FakeCoordinator) -> None:
    calls, blocker = list[int](), tenure_fake.acquire("api", lease_time=3600)
    assert blocker is not None

    @tenure.job(tenure_fake, "job", each=pages([1]), once_per="run", item_concurrency=2, retention=1)
    def job(run: Run, item: int) -> None:
        with Limit(tenure_fake, "api", 1, wait_time=0):
            calls.append(item)

    assert job.run("a").state == "done"
    blocker.release()
    tenure_fake.clock.advance(60)
    sweep_now(job)
    with JobDriver(job, Crash("end")) as driver:
        driver.advance(0)
    assert (calls, states(tenure_fake)) == ([1, 1], {})


@pytest.mark.full
def test_driver_handles_hundreds_of_failing_items(tenure_fake: FakeCoordinator) -> None:
    with JobDriver(looping(tenure_fake, range(300), refuse, max_attempts=2), raise_errors=False) as driver:
        driver.submit("a")
        driver.advance(3600)
    assert tenure_fake.jobs.run("job", "a").item_counts == ItemCounts(failed=300)


# Cancelling a loop.


@both_identities
def test_later_run_takes_the_items_that_a_cancelled_loop_left(coordinator: tenure.Coordinator, once_per: Any) -> None:
    service, cancelled = Service(), threading.Event()

    @tenure.job(coordinator, "job", each=pages([1, 2, 3]), once_per=once_per)
    def job(run: Run, item: int) -> None:
        run.step("charge", lambda key: service.charge(item, key))
        if item == 2 and not cancelled.is_set():
            coordinator.jobs.cancel("job", "first")
            cancelled.set()
        run.step("mail", lambda key: service.charge(-item, key))

    assert (job.run("first").state, states(coordinator)) == ("cancelled", {})
    assert service.effects == Counter([1, -1, 2])
    assert job.run("second").state == "done"
    assert service.effects == Counter([1, -1, 2, -2, 3, -3] + ([1, -1, 2] if once_per == "run" else []))


def test_item_cancelled_by_id_is_skipped_and_retry_says_what_to_do(tenure_local: tenure.Coordinator) -> None:
    calls: list[str] = []

    @tenure.job(tenure_local, "job", each=pages([1]), once_per="item")
    def job(run: Run, item: int) -> None:
        calls.append(run.id)
        raise tenure.NonRetryableError

    job.run("first")
    tenure_local.jobs.cancel("job", "first:1")
    assert (job.run("second").state, calls) == ("done", ["first"])
    with pytest.raises(tenure.UsageError, match=r"it is done, which is final\. To repeat its work.*'rerun'"):
        tenure_local.jobs.retry("job", "second")


def test_cancelling_a_dead_workers_loop_keeps_the_doubt_of_its_item(tenure_local: tenure.Coordinator) -> None:
    crash(looping(tenure_local, [1], kill, None, once_per="item"))
    tenure_local.jobs.cancel("job", "a")
    assert states(tenure_local) == {}
    service = Service()
    looping(tenure_local, [1], service.charge, None, once_per="item").run("b")
    assert (states(tenure_local), service.effects) == ({"b:1": "in_doubt"}, {})


def test_item_of_a_cancelled_loop_survives_the_death_of_its_next_worker(tenure_local: tenure.Coordinator) -> None:
    calls: list[str] = []

    @tenure.job(tenure_local, "job", each=pages([1]), once_per="item")
    def job(run: Run, item: int) -> None:
        calls.append(run.id)
        if len(calls) < 3:
            kill()

    crash(job, "a")
    tenure_local.jobs.cancel("job", "a")
    crash(job, "b")
    assert (job.run("b").item_counts, len(calls)) == (ItemCounts(done=1), 3)
    assert "b:1" in [each.id for each in tenure_local.jobs.failures("job")]


def test_cancelling_a_loop_leaves_the_items_that_wait_for_a_retry(tenure_local: tenure.Coordinator) -> None:
    looping(tenure_local, range(20), refuse, backoff=(DAY, DAY)).run("a")
    tenure_local.jobs.cancel("job", "a")
    assert states(tenure_local) == {f"a:{item}": "waiting" for item in range(10)}


# The rules of a loop, which also apply to its retries.


def failed_and_retried(coordinator: tenure.Coordinator, count: int) -> None:
    """Leave a finished loop whose items are all ready for another attempt."""
    job = looping(coordinator, range(count), refuse, max_attempts=1, **QUICK)
    eventually(lambda: job.run("a").state == "done", 60)
    for item in range(count):
        coordinator.jobs.retry("job", f"a:{item}")


@pytest.mark.shows("L11")
@with_and_without_cron
def test_slow_retry_does_not_hold_up_the_loop(
    tenure_local: tenure.Coordinator, cron: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.execution.items.BETWEEN_TURNS_S", 0.05)
    retrying, last_done = threading.Event(), threading.Event()

    def each(run: Run, after: int | None) -> list[int]:
        following = 0 if after is None else after + 1
        return [] if last_done.is_set() else [following]

    @tenure.job(tenure_local, "job", each=each, once_per="run", cron=cron, item_concurrency=2, **QUICK)
    def job(run: Run, item: int) -> None:
        if (item, run.attempt) == (0, 1):
            raise TimeoutError
        if item == 0:
            retrying.set()
            waited.append(last_done.wait(60))
        elif retrying.is_set() and item >= 20:
            last_done.set()

    waited: list[bool] = []
    with job:
        job.submit("a")
        eventually(lambda: not states(tenure_local), 90)
    assert waited == [True]


@pytest.mark.shows("L11")
@with_and_without_cron
def test_retries_of_several_workers_use_exactly_item_concurrency(
    tenure_local: tenure.Coordinator, cron: str | None
) -> None:
    together, inside, most = threading.Barrier(3), set[int](), list[int]()

    def charge(item: int, key: str) -> None:
        inside.add(item)
        together.wait(60)
        most.append(len(inside))
        inside.remove(item)

    failed_and_retried(tenure_local, 9)
    first, second = (looping(tenure_local, [], charge, cron=cron, item_concurrency=3) for _ in range(2))
    with first, second:
        eventually(lambda: not states(tenure_local), 90)
    assert (len(most), max(most)) == (9, 3)


@pytest.mark.shows("L11")
def test_retries_wait_for_a_loop_that_is_due_instead_of_running_beside_it(tenure_local: tenure.Coordinator) -> None:
    alone, overlapped = threading.Lock(), threading.Event()

    def charge(item: int, key: str) -> None:
        if alone.acquire(blocking=False):
            overlapped.wait(0.1)
            alone.release()
        else:
            overlapped.set()

    failed_and_retried(tenure_local, 3)
    job = looping(tenure_local, range(3), charge)
    job.submit("b")
    with job:
        eventually(lambda: not states(tenure_local), 60)
    assert not overlapped.is_set()


@pytest.mark.shows("L11")
@with_and_without_cron
def test_first_attempts_and_retries_share_item_rate(tenure_local: tenure.Coordinator, cron: str | None) -> None:
    calls: list[int] = []

    @tenure.job(
        tenure_local, "job", each=pages(range(5)), once_per="run", cron=cron, item_concurrency=8, item_rate=20, **QUICK
    )
    def job(run: Run, item: int) -> None:
        calls.append(item)
        assert run.attempt == 3

    began = time.monotonic()
    assert (job.run("a").state, len(calls)) == ("done", 15)
    assert time.monotonic() - began >= 14 / 20 - RATE_SLACK_S


@pytest.mark.shows("L11")
def test_pause_of_the_job_holds_back_retries(tenure_fake: FakeCoordinator) -> None:
    calls: list[int] = []

    def charge(item: int, key: str) -> None:
        calls.append(item)
        if len(calls) == 1:
            tenure_fake.jobs.pause("job")

    failed_and_retried(tenure_fake, 3)
    with JobDriver(looping(tenure_fake, [], charge)) as driver:
        driver.advance(60)
        assert len(calls) == 1
        tenure_fake.jobs.resume("job")
        driver.advance(0)
    assert sorted(calls) == [0, 1, 2]


@pytest.mark.shows("L11")
@pytest.mark.parametrize("retry_after", [PAUSE_MAX_S, DAY])
def test_retry_after_of_one_retry_holds_back_the_others_for_at_most_a_minute(
    tenure_fake: FakeCoordinator, retry_after: float
) -> None:
    calls: list[int] = []

    def charge(item: int, key: str) -> None:
        calls.append(item)
        if len(calls) == 1:
            raise tenure.NotDone(retry_after=retry_after)

    failed_and_retried(tenure_fake, 3)
    with JobDriver(looping(tenure_fake, [], charge)) as driver:
        driver.advance(59)
        assert len(calls) == 1
        driver.advance(2)
        assert len(set(calls)) == 3
        driver.advance(retry_after)
    assert (len(calls), states(tenure_fake)) == (4, {})


def test_loop_pauses_less_and_less_often_while_its_items_are_refused(tenure_fake: FakeCoordinator) -> None:
    job, reached = looping(tenure_fake, range(50), refuse, backoff=(DAY, DAY)), []
    for _ in range(4):
        reached.append(job.run("a").items)
        tenure_fake.clock.advance(PAUSE_MAX_S - 1)
        assert job.run("a").items == reached[-1]
        tenure_fake.clock.advance(2)
    assert (reached, job.run("a").state) == ([10, 20, 40, 50], "done")


@pytest.mark.parametrize("attempts", ["first", pytest.param("retries", marks=pytest.mark.shows("L11"))])
def test_failures_that_leave_doubts_are_probed_one_at_a_time(tenure_fake: FakeCoordinator, attempts: str) -> None:
    calls: list[int] = []
    down = True

    def charge(item: int, key: str) -> None:
        calls.append(item)
        if down:
            raise TimeoutError

    if attempts == "retries":
        failed_and_retried(tenure_fake, 25)
        tenure_fake.clock.advance(1)
    job = looping(tenure_fake, range(25), charge, None, item_concurrency=4, max_attempts=1)
    job.run("a")
    assert 10 <= (doubts := len(calls)) < 10 + 4
    for probes in range(1, 4):
        tenure_fake.clock.advance(PAUSE_MAX_S + 1)
        job.run("a")
        assert len(calls) == doubts + probes
    down = False
    tenure_fake.clock.advance(PAUSE_MAX_S + 1)
    assert job.run("a").item_counts == ItemCounts(done=25 - doubts - 3, in_doubt=doubts + 3)
    assert sorted(calls) == list(range(25))


# Lateness.


@pytest.mark.shows("M24")
@pytest.mark.parametrize("obstacle", ["retry_after", "failures", "once_per"])
def test_postponed_loop_is_late_until_it_completes_an_item(tenure_fake: FakeCoordinator, obstacle: str) -> None:
    def charge(item: int, key: str) -> None:
        if item not in good:
            raise tenure.NotDone(retry_after=30 if good or obstacle == "retry_after" else None)

    good = range(0)
    if obstacle == "once_per":
        looping(tenure_fake, [1], refuse, once_per="item", max_attempts=1).run("old")
    with JobDriver(looping(tenure_fake, range(99), charge, late_after=70, backoff=(DAY, DAY))) as driver:
        driver.submit("a")
        driver.advance(65)
        assert "job:overdue" not in problem_ids(tenure_fake)
        driver.advance(10)
        assert "job:overdue" in problem_ids(tenure_fake)
        tenure_fake.jobs.pause("job")
        assert "job:overdue" not in problem_ids(tenure_fake)
        tenure_fake.jobs.resume("job")
        if obstacle == "once_per":
            tenure_fake.jobs.cancel("job", "old:1")
        good = range(0, 99, 2)
        driver.advance(150)
        assert (states(tenure_fake)["a"], "job:overdue" in problem_ids(tenure_fake)) == ("waiting", False)
