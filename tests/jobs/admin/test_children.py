"""Tests the order, the lateness and the outcome of the runs that a scheduled job submits."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable
from typing import Any

import pytest

import tenure
from tenure.jobs import AsyncRun, Job, Run, sweep
from tenure.jobs.admin import search
from tenure.jobs.admin.children import Children, read_children
from tenure.jobs.admin.status import PILED_UP_AFTER_S
from tenure.jobs.attempt.parent import CHILD_JOBS_MAX, DEADLINE_MAX_S
from tenure.jobs.storage import JobStorage
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, crash, kill, stored, sweep_now
from tests.jobs.support_schedules import problem_ids


def parent_of(fake: FakeCoordinator, child: Job, ids: Callable[[Run], list[str]], **options: Any) -> Job:
    return tenure.job(fake, "job", **options)(lambda run: child.submit_many((id,) for id in ids(run)))


def work(*jobs: Job, seconds: float = 0) -> None:
    with JobDriver(jobs, raise_errors=False) as driver:
        driver.advance(seconds)


def children(fake: FakeCoordinator, id: str = "a") -> list[Children]:
    storage = JobStorage(fake)
    parent = without_loop(storage.find("job", id))
    assert parent is not None
    return without_loop(read_children(storage, parent))


# Deadlines.


@pytest.mark.shows("Q16")
def test_single_runs_and_retries_go_before_the_list(tenure_fake: FakeCoordinator) -> None:
    started = []

    @tenure.job(tenure_fake, "mail", backoff=(1, 1))
    def mail(run: Run) -> None:
        started.append(run.id)
        tenure_fake.clock.advance(1)
        assert started != ["z"]
        if run.id == "y":
            tenure_fake.jobs.retry("mail", "v")

    parent_of(tenure_fake, mail, lambda run: list("zyxwv"), cron="@yearly").run("a")
    work(mail)
    assert started == list("zyvzxw")
    parent_of(tenure_fake, mail, lambda run: ["child"], cron="@yearly").run("b")
    tenure_fake.clock.advance(1)
    mail.submit("single")
    work(mail)
    assert started[-2:] == ["single", "child"]


@pytest.mark.parametrize("every", [60, 366 * DAY])
def test_deadline_is_one_period_away_and_is_inherited(tenure_fake: FakeCoordinator, every: float) -> None:
    last = tenure.job(tenure_fake, "job")(print)
    middle = tenure.job(tenure_fake, "middle")(lambda run: last.submit(run.id))
    tenure_fake.clock.advance((58 - JobStorage(tenure_fake).now()) % 60)
    tenure.job(tenure_fake, "first", every=every)(lambda run: middle.submit("scheduled")).run("a")
    middle.submit("unscheduled")
    work(middle)
    now = JobStorage(tenure_fake).now()
    expected = now + min(every, DEADLINE_MAX_S)
    deadlines = [stored(tenure_fake, id).origin.deadline for id in ("scheduled", "unscheduled")]
    assert deadlines == [pytest.approx(expected, abs=0.01, rel=0), 0]


@pytest.mark.shows("Q15")
def test_children_of_a_poller_that_fall_behind_are_overdue(tenure_fake: FakeCoordinator) -> None:
    seen = []

    @tenure.job(tenure_fake, "mail", late_after=10)
    def mail(run: Run) -> None:
        tenure_fake.clock.advance(5)
        seen.append("mail:overdue" in problem_ids(tenure_fake))

    parent_of(tenure_fake, mail, lambda run: list("abcd"), every=2).run("a")
    work(mail)
    assert seen == [False, False, True, False]


def test_resumed_list_gets_its_time_again(tenure_fake: FakeCoordinator) -> None:
    seen = []

    @tenure.job(tenure_fake, "mail", late_after=10)
    def mail(run: Run) -> None:
        tenure_fake.clock.advance(8)
        seen.append("mail:overdue" in problem_ids(tenure_fake))

    parent_of(tenure_fake, mail, lambda run: list("abcde"), every=20).run("a")
    tenure_fake.jobs.pause("mail")
    tenure_fake.clock.advance(3 * DAY)
    tenure_fake.jobs.resume("mail")
    work(mail)
    assert seen == [False, False, False, True, False]


@pytest.mark.shows("Q19")
@pytest.mark.parametrize(("every", "size", "quiet_s"), [(DAY, 150, DAY), (3600, 1, PILED_UP_AFTER_S)])
def test_lists_that_pile_up_behind_a_paused_job_are_reported(
    tenure_fake: FakeCoordinator, every: float, size: int, quiet_s: float
) -> None:
    mail = tenure.job(tenure_fake, "mail")(print)
    parent = parent_of(tenure_fake, mail, lambda run: [f"{run.id}:{number}" for number in range(size)], every=every)
    with JobDriver([parent, mail]) as driver:
        tenure_fake.jobs.pause("mail")
        driver.advance(quiet_s)
        assert problem_ids(tenure_fake) == []
        driver.advance(2 * every)
        (problem,) = tenure_fake.jobs.problems()
        assert (problem.id, "job keeps submitting" in problem.message) == ("mail:overdue", True)
        tenure_fake.jobs.pause("job")
        assert problem_ids(tenure_fake) == []


# Submissions that nobody awaits.


@pytest.mark.shows("Q17")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("declare", [tenure.job, tenure.scheduled])
@pytest.mark.parametrize("method", ["submit", "submit_many", "run"])
def test_submission_that_is_not_awaited_fails_the_parent(
    tenure_fake: FakeCoordinator, declare: Any, method: str
) -> None:
    mail = tenure.aio.job(tenure_fake.aio, "mail")(lambda run: asyncio.sleep(0))

    def forgetful(_: object) -> None:
        getattr(mail, method)([("a",)] if method == "submit_many" else "a")

    work(declare(tenure_fake, "job", every=60)(forgetful), seconds=60)
    (problem,) = tenure_fake.jobs.problems()
    assert (problem.id, "without awaiting a submission" in problem.message) == ("job:failed", True)


def test_submission_that_is_left_to_a_task_fails_the_parent(tenure_fake: FakeCoordinator) -> None:
    """Nothing would retry such a submission if it failed, or if the worker died, after the parent had completed."""
    mail = tenure.aio.job(tenure_fake.aio, "mail")(lambda run: asyncio.sleep(0))
    tasks = []

    @tenure.aio.job(tenure_fake.aio, "job")
    async def parent(run: AsyncRun) -> None:
        tasks.append(asyncio.create_task(mail.submit("1")))

    assert asyncio.run(parent.run("a")).state == "failed"


def test_awaited_submissions_complete_the_parent(tenure_fake: FakeCoordinator) -> None:
    mail = tenure.aio.job(tenure_fake.aio, "mail")(lambda run: asyncio.sleep(0))

    @tenure.aio.job(tenure_fake.aio, "job")
    async def parent(run: AsyncRun) -> None:
        await asyncio.gather(mail.submit("1"), mail.submit_many([("2",)]))

    assert asyncio.run(parent.run("a")).state == "done"
    assert children(tenure_fake)[0].counts == {"ready": 2}
    # Starlette's background tasks only await a function that passes this check.
    assert (inspect if sys.version_info >= (3, 12) else asyncio).iscoroutinefunction(mail.submit)


# Outcomes.


def outcome(run: Run) -> None:
    if "bad" in run.id:
        raise tenure.NonRetryableError("no")


@pytest.mark.shows("Q22")
@pytest.mark.parametrize(("id", "prefix", "others"), [("{run}:{customer}", "a:", 1), ("{customer}@{run}", "", 4)])
def test_children_are_counted_whatever_their_ids(
    tenure_fake: FakeCoordinator, id: str, prefix: str, others: int
) -> None:
    mail = tenure.job(tenure_fake, "mail")(outcome)
    customers = ("ada", "bad", "eve")
    parent = parent_of(tenure_fake, mail, lambda run: [id.format(run=run.id, customer=each) for each in customers])
    parent.run("a")
    parent.run("b")
    mail.submit("a:single")
    work(mail)
    assert children(tenure_fake) == [Children("mail", prefix, {"failed": 1, "done": 2}, True, 0, 0, others)]


def test_children_of_an_attempt_that_crashed_are_counted(tenure_fake: FakeCoordinator) -> None:
    mail = tenure.job(tenure_fake, "mail")(print)

    @tenure.job(tenure_fake, "job")
    def parent(run: Run) -> None:
        mail.submit_many([("first",), ("second",)][run.attempt - 1 :])
        if run.attempt == 1:
            kill("")

    crash(parent)
    work(parent)
    assert children(tenure_fake) == [Children("mail", "", {"ready": 2}, True, 0, 0, 0)]


@pytest.mark.parametrize(("read_max", "complete"), [(3, True), (2, False)])
def test_counts_say_when_they_are_not_exact(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, read_max: int, complete: bool
) -> None:
    monkeypatch.setattr(search, "COUNT_MAX", read_max)
    parent_of(tenure_fake, tenure.job(tenure_fake, "mail")(print), lambda run: list("xyz")).run("a")
    (found,) = children(tenure_fake)
    assert (found.complete, "There may be more" in "".join(found.notes())) == (complete, not complete)


@pytest.mark.parametrize("excess", [0, 1])
def test_parent_remembers_a_limited_number_of_jobs(tenure_fake: FakeCoordinator, excess: int) -> None:
    jobs = [tenure.job(tenure_fake, f"mail-{number}")(print) for number in range(CHILD_JOBS_MAX + excess)]
    tenure.job(tenure_fake, "job")(lambda run: [job.submit("a") for job in jobs]).run("a")
    assert [each.job for each in children(tenure_fake)] == [job.name for job in jobs[:CHILD_JOBS_MAX]]


@pytest.mark.shows("Q21")
@pytest.mark.parametrize("details_kept", [0, 1000])
def test_extra_run_repeats_nobody_within_its_period_and_says_so(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, details_kept: int
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", details_kept)
    sent: list[str] = []
    mail = tenure.job(tenure_fake, "mail", retention=10)(lambda run: sent.append(run.id))
    parent = parent_of(tenure_fake, mail, lambda run: [f"{run.due.timestamp() // 600}:{n}" for n in "12"], every=600)

    def latest() -> str:
        return tenure_fake.jobs.find("job").runs[-1].id

    with JobDriver([parent, mail]) as driver:
        driver.advance(601 - driver.now().timestamp() % 600)
        first = latest()
        driver.advance(300)
        sweep_now(mail)
        sweep_now(mail)
        tenure_fake.jobs.run_now("job")
        driver.advance(1)
        assert (len(sent), children(tenure_fake, latest())[0].existing) == (2, 2)
        assert "job.ids_in_use name=mail parent=job listed=2 new=0" in caplog.text
        driver.advance(300)
        sweep_now(mail)
        (found,) = children(tenure_fake, first)
        assert (found.counts, found.missing, len(sent)) == ({}, 2, 4)


@pytest.mark.parametrize("method", ["submit", "submit_many", "by name"])
@pytest.mark.parametrize(("retention", "repeats"), [(300, 2), (900, 1)])
def test_next_scheduled_run_can_use_expired_ids_again(
    tenure_fake: FakeCoordinator, method: str, retention: float, repeats: int
) -> None:
    sent: list[str] = []
    mail = tenure.job(tenure_fake, "mail", retention=retention)(lambda run: sent.append(run.id))

    @tenure.job(tenure_fake, "job", every=600)
    def parent(run: Run) -> None:
        if method == "submit":
            mail.submit("ada")
        elif method == "submit_many":
            mail.submit_many([("ada",)])
        else:
            tenure_fake.jobs.submit("mail", "ada")

    with JobDriver([parent, mail]) as driver:
        driver.advance(1199 - driver.now().timestamp() % 600)
        sweep_now(mail)
        tenure_fake.jobs.run_now("job")
        driver.advance(0)
        assert len(sent) == 1
        driver.advance(2)
        assert len(sent) == repeats
