"""Tests runs that submit runs. ``tests/integrations/test_nightly_mail.py`` has the real failovers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs import Job, Run, submission, sweep
from tenure.jobs.attempt import invocation
from tenure.jobs.attempt.claim import Claim
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, before_write, crash, kill, states, stored, stored_keys, sweep_now
from tests.jobs.support_lost_writes import Backup
from tests.support import eventually

BATCH = 3


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submission, "ENTRIES_PER_BATCH", BATCH)


@pytest.fixture
def sent() -> list[str]:
    return []


@pytest.fixture
def mail(tenure_fake: FakeCoordinator, sent: list[str]) -> Job:
    return tenure.job(tenure_fake, "mail", retention=DAY)(lambda run: run.step("send", lambda key: sent.append(run.id)))


def work(*jobs: Job, seconds: float = 0) -> None:
    with JobDriver(jobs, raise_errors=False) as driver:
        driver.advance(seconds)


def entries(count: int) -> Iterator[tuple[int]]:
    return ((number,) for number in range(count))


def count_mails(coordinator: tenure.Coordinator) -> int:
    return len(stored_keys(coordinator, "job/run/mail/"))


# Lost writes.


@pytest.mark.parametrize("way", ["submit", "submit_many", "by name", "delayed", "through a child"])
def test_lost_child_is_in_doubt_and_later_children_are_not(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str], way: str
) -> None:
    middle = tenure.job(tenure_fake, "middle")(lambda run: mail.submit(run.id))
    ways: dict[str, Callable[[Run], object]] = {
        "submit": lambda run: mail.submit(run.id),
        "submit_many": lambda run: mail.submit_many([(run.id,)]),
        "by name": lambda run: tenure_fake.jobs.submit("mail", run.id),
        "delayed": lambda run: mail.submit(run.id, delay=1000 if sent else 30),
        "through a child": lambda run: middle.submit(run.id),
    }
    parent = tenure.job(tenure_fake, "job")(ways[way])
    parent.submit("lost")
    backup = Backup(tenure_fake)
    work(parent, middle, mail, seconds=60)
    backup.restore()
    parent.submit("later")
    work(parent, middle, mail, seconds=1001)
    assert sent == ["lost", "later"]
    assert states(tenure_fake, "mail") == {"lost": "in_doubt"}


def test_job_that_submits_its_own_next_run_leaves_an_incident_behind(
    tenure_fake: FakeCoordinator, sent: list[str]
) -> None:
    def poll(run: Run) -> None:
        job.submit(int(run.id) + 1, delay=100)
        run.step("send", lambda key: sent.append(run.id))

    job: Job = tenure.job(tenure_fake, "job")(poll)
    job.submit(0)
    work(job, seconds=250)
    backup = Backup(tenure_fake)
    work(job, seconds=200)
    backup.restore()
    work(job, seconds=350)
    assert sent == list("0123456")
    assert states(tenure_fake) == {"3": "in_doubt", "4": "in_doubt", "7": "scheduled"}


def test_child_is_not_in_doubt_if_its_parent_never_got_that_far(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str]
) -> None:
    parent = tenure.job(tenure_fake, "job")(lambda run: [run.step("ship", str), mail.submit("a")])
    parent.submit("a")
    Backup(tenure_fake).restore()
    work(parent, mail)
    tenure_fake.jobs.resolve("job", "a", done=False, incident=True)
    work(parent, mail)
    assert sent == ["a"]


def test_child_stays_in_doubt_if_the_step_that_submitted_it_is_repeated(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str]
) -> None:
    parent = tenure.job(tenure_fake, "job")(lambda run: run.step("submit", lambda key: mail.submit("a")))
    parent.submit("a")
    backup = Backup(tenure_fake)
    work(parent, mail)
    backup.restore()
    work(parent, mail)
    tenure_fake.jobs.resolve("job", "a", done=False, incident=True)
    work(parent, mail)
    assert (sent, states(tenure_fake, "mail")) == (["a"], {"a": "in_doubt"})


def test_outage_that_outlasts_the_lease_does_not_repeat_a_finished_parent(
    tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = tenure.job(tenure_local, "mail")(lambda run: None)

    def refuse() -> None:
        raise tenure.Unavailable("the store is down")

    @tenure.job(tenure_local, "job")
    def parent(run: Run) -> None:
        child.submit("a")
        monkeypatch.setattr(Claim, "_is_lease_valid", lambda claim: False)
        before_write(monkeypatch, lambda key, value: key == "job/run/job/a", refuse)

    assert parent.run("a").state == "done"


@pytest.fixture
def submit_and_fail_over(
    tenure_fake: FakeCoordinator, mail: Job, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Any], None]:
    """Provide a function that submits a mail. The first time, a failover then loses it."""

    def submit(_: object) -> None:
        mail.submit("a")
        if not tenure_fake._backend.epoch_changes():
            tenure_fake.records.delete("job/run/mail/a")
            monkeypatch.setattr(type(tenure_fake._backend), "epoch_changes", lambda backend: 1)

    return submit


@pytest.mark.parametrize("in_step", [False, True])
def test_parent_starts_again_after_a_failover(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str], submit_and_fail_over: Any, in_step: bool
) -> None:
    def with_step(run: Run) -> None:
        run.step("submit", submit_and_fail_over, at_least_once=True)

    parent = tenure.job(tenure_fake, "job", max_attempts=1)(with_step if in_step else submit_and_fail_over)
    parent.submit("a")
    work(parent, mail, seconds=1)
    assert (sent, states(tenure_fake)) == (["a"], {})


def test_scheduled_function_is_not_repeated_after_a_failover_but_reported(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str], submit_and_fail_over: Callable[[Any], None]
) -> None:
    work(tenure.scheduled(tenure_fake, "job", every=60)(submit_and_fail_over), mail, seconds=60)
    (problem,) = tenure_fake.jobs.problems()
    assert "may have lost runs that this one has submitted" in problem.message
    assert sent == []


# Retention.


def test_children_are_kept_until_their_parent_has_finished(
    tenure_fake: FakeCoordinator, mail: Job, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "DETAILS_KEPT", 1)

    @tenure.job(tenure_fake, "job", max_attempts=1)
    def parent(run: Run) -> None:
        mail.submit_many(entries(2))
        assert run.attempt > 1

    parent.submit("a")
    work(parent, mail)
    sweep_now(mail)
    tenure_fake.clock.advance(2 * DAY)
    sweep_now(mail)
    tenure_fake.jobs.retry("job", "a")
    work(parent, mail)
    assert sorted(sent) == ["0", "1"]
    sweep_now(mail)
    assert count_mails(tenure_fake) == 0


# Long lists.


def test_list_is_read_one_batch_at_a_time(tenure_fake: FakeCoordinator, mail: Job) -> None:
    written = []

    def watched() -> Iterator[tuple[int]]:
        for entry in entries(2 * BATCH + 1):
            written.append(count_mails(tenure_fake))
            yield entry

    assert mail.submit_many(watched()) == 2 * BATCH + 1
    assert written == [0] * BATCH + [BATCH] * BATCH + [2 * BATCH]


@pytest.mark.shows("V28")
@pytest.mark.parametrize("place", [1, 2 * BATCH], ids=["same batch", "later batch"])
def test_one_id_for_two_customers_is_refused_after_the_other_entries(tenure_fake: FakeCoordinator, place: int) -> None:
    served = []
    job = tenure.job(tenure_fake, "mistaken")(lambda run, customer: served.append(customer))
    listed = [(number, number) for number in range(3 * BATCH)]
    with pytest.raises(tenure.UsageError, match=r"the id '0' again with other arguments.*\(1 in all\)"):
        job.submit_many([*listed[:place], (0, "bob"), *listed[place:]])
    work(job)
    assert sorted(served) == list(range(3 * BATCH))


@pytest.mark.shows("V28")
def test_equal_entries_may_be_repeated(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "joined")(lambda run, customer: None)
    assert job.submit_many([("a", {"x": 1, "y": 2}), ("a", {"y": 2, "x": 1})] * BATCH) == 1


def test_asyncio_job_takes_an_asynchronous_list(tenure_fake: FakeCoordinator) -> None:
    async def rows() -> AsyncIterator[tuple[int]]:
        for entry in entries(BATCH + 1):
            yield entry

    job = tenure.aio.job(tenure_fake.aio, "mail")(lambda run: asyncio.sleep(0))
    assert asyncio.run(job.submit_many(rows())) == count_mails(tenure_fake) == BATCH + 1


@pytest.mark.parametrize(
    ("valid", "submitted", "message"), [(BATCH - 1, 0, "nothing was"), (BATCH, BATCH, f"first {BATCH} entries were")]
)
def test_invalid_entry_says_how_many_were_submitted(
    tenure_fake: FakeCoordinator, mail: Job, valid: int, submitted: int, message: str
) -> None:
    with pytest.raises(tenure.UsageError, match=f"{message} submitted, because the entry at index {valid} "):
        mail.submit_many([*entries(valid), "x"])
    assert count_mails(tenure_fake) == submitted


@pytest.mark.parametrize("event", ["cancellation", "lost lease"])
def test_parent_stops_between_two_batches(tenure_fake: FakeCoordinator, mail: Job, event: str) -> None:
    def interrupted() -> Iterator[tuple[int]]:
        if event == "cancellation":
            tenure_fake.jobs.cancel("job", "a")
        else:
            tenure_fake.lose("job/job/a")
        yield from entries(3 * BATCH)

    tenure.job(tenure_fake, "job")(lambda run: mail.submit_many(interrupted())).run("a")
    assert count_mails(tenure_fake) == BATCH


def test_cancelled_parent_submits_nothing(tenure_fake: FakeCoordinator, mail: Job) -> None:
    ended = threading.Event()

    def slow_query(run: Run) -> None:
        tenure_fake.jobs.cancel("job", "a")
        eventually(run.lease.lost.is_set, 30)
        try:
            mail.submit_many(entries(1))
        finally:
            ended.set()

    with tenure.job(tenure_fake, "job")(slow_query) as parent:
        parent.submit("a")
        assert ended.wait(30)
    assert count_mails(tenure_fake) == 0


def test_parent_that_keeps_submitting_is_not_stalled(tenure_fake: FakeCoordinator, mail: Job) -> None:
    def kinds() -> list[str]:
        return [problem.kind for problem in tenure_fake.jobs.problems()]

    def slow_list() -> Iterator[tuple[int]]:
        yield from entries(BATCH)
        tenure_fake.clock.advance(2)
        assert kinds() == ["too_long"]
        yield from entries(2 * BATCH)
        eventually(lambda: not kinds(), 30)

    parent = tenure.job(tenure_fake, "job", late_after=1)(lambda run: mail.submit_many(slow_list()))
    assert parent.run("a").error is None


@pytest.mark.parametrize(("further", "deaths"), [(BATCH, 0), (0, 1)])
def test_deaths_are_forgotten_only_if_the_list_gets_further(
    tenure_fake: FakeCoordinator, mail: Job, further: int, deaths: int
) -> None:
    @tenure.job(tenure_fake, "job")
    def parent(run: Run) -> None:
        mail.submit_many(entries(2 * BATCH + run.attempt * further))
        run.step("crash", kill, at_least_once=True)

    crash(parent)
    tenure_fake.clock.advance(1)
    crash(parent)
    assert stored(tenure_fake).work.deaths == deaths


def test_scheduled_function_finishes_its_list_without_its_lease(tenure_fake: FakeCoordinator, mail: Job) -> None:
    def submit_all(due: object) -> None:
        assert tenure_fake.lose("job")
        mail.submit_many(entries(3 * BATCH))

    work(tenure.scheduled(tenure_fake, "job", every=60)(submit_all), seconds=60)
    assert (count_mails(tenure_fake), tenure_fake.jobs.problems()) == (3 * BATCH, [])


def test_parent_finishes_although_every_worker_is_stopped_during_its_list(
    tenure_fake: FakeCoordinator, mail: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Claim, "is_winding_down", lambda *args: True)
    parent = tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: mail.submit_many(entries(3 * BATCH)))
    assert [parent.run("a").state for _ in range(6)] == ["ready"] * 5 + ["done"]
    assert count_mails(tenure_fake) == 3 * BATCH


def test_parent_returns_to_the_queue_at_a_shutdown(
    tenure_fake: FakeCoordinator, mail: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = itertools.count()

    def submit_forever(run: Run) -> None:
        # As ``asyncio.gather`` does with ``return_exceptions``.
        with contextlib.suppress(BaseException):
            mail.submit_many((number,) for number in numbers)

    monkeypatch.setattr(invocation, "HAND_BACK_AFTER_S", 0.0)
    with tenure.job(tenure_fake, "job")(submit_forever) as parent:
        parent.submit("a")
        eventually(lambda: count_mails(tenure_fake), 30)
    run = stored(tenure_fake)
    assert (run.state, run.work.attempts, run.failures) == ("ready", 0, [])
    assert count_mails(tenure_fake) == next(numbers)
