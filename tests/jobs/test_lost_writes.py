"""Tests how runs behave after a declared restore. See ``test_lost_writes_servers.py`` for automatic detection."""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.core.runtime.steps import without_loop
from tenure.jobs import NotDone, Run
from tenure.jobs.storage import JobStorage, queues
from tenure.jobs.storage.encoding import decode_run
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, Service, only, pages, states, stepping
from tests.jobs.support_schedules import KINDS, NEVER, PERIOD, Timeline, outcomes, periodic, problem_ids

pytestmark = [pytest.mark.quick, pytest.mark.shows("K13")]

RUNS = ("job/run/", "job/item/")


class Backup:
    """A copy of all job records."""

    def __init__(self, fake: FakeCoordinator) -> None:
        fake.clock.advance(1)
        self._fake, self._records = fake, dict(fake.records.list("job/"))
        self.taken = datetime.fromtimestamp(round(JobStorage(fake).now(), 3), timezone.utc)

    def restore(self, **options: Any) -> None:
        fake = self._fake
        fake.clock.advance(1)
        for key, _ in list(fake.records.list("job/")):
            fake.records.delete(key)
        for key, record in self._records.items():
            position = queues.position_of(decode_run(key, record), 0.0) if key.startswith(RUNS) else None
            without_loop(JobStorage(fake)._write(Write(key.encode(), record.value, None, None, position=position)))
        fake.jobs.declare_restore(**{"since": self.taken, **options})
        fake.clock.advance(1)


def work(job: tenure.jobs.Job, seconds: float = 0) -> None:
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(seconds)


def finish_and_restore(fake: FakeCoordinator, job: tenure.jobs.Job, after_s: float = 0, **options: Any) -> Backup:
    """Finish the run ``a``, then restore a backup that was taken before it started."""
    job.submit("a")
    backup = Backup(fake)
    work(job)
    fake.clock.advance(after_s)
    backup.restore(**options)
    return backup


@pytest.mark.parametrize(("after_s", "state"), [(0.8 * DAY, "done"), (0.95 * DAY, "in_doubt")])
def test_keyed_step_continues_while_its_key_is_valid(tenure_fake: FakeCoordinator, after_s: float, state: str) -> None:
    keys: list[str] = []
    job = stepping(tenure_fake, keys.append, key_ttl=DAY)
    finish_and_restore(tenure_fake, job, after_s)
    work(job)
    assert (tenure_fake.jobs.run("job", "a").state, keys) == (state, keys[:1] * (2 if state == "done" else 1))


@pytest.mark.quick
def test_key_counts_from_an_intent_that_is_older_than_the_backup(tenure_fake: FakeCoordinator) -> None:
    def times_out(key: str) -> None:
        calls.append(key)
        raise TimeoutError

    calls: list[str] = []
    job = stepping(tenure_fake, times_out, key_ttl=DAY)
    job.run("a")
    tenure_fake.clock.advance(0.6 * DAY)
    backup = Backup(tenure_fake)
    tenure_fake.clock.advance(0.6 * DAY)
    backup.restore()
    # A longer key_ttl in a later release does not apply to a key that was already sent.
    work(stepping(tenure_fake, times_out, key_ttl=7 * DAY))
    assert (only(tenure_fake).state, len(calls)) == ("in_doubt", 1)


@pytest.mark.parametrize("command", ["resolve as done", "resolve as not done", "clear_suspect"])
def test_steps_without_a_key_wait_for_an_operator(tenure_fake: FakeCoordinator, command: str) -> None:
    service, jobs = Service(), tenure_fake.jobs

    @tenure.job(tenure_fake, "job")
    def job(run: Run) -> None:
        for step in ("first", "second"):
            run.step(step, lambda key, step=step: service.charge(step, key))  # type: ignore[misc]

    backup = finish_and_restore(tenure_fake, job)
    work(job)
    jobs.retry("job", "a")
    work(job, DAY)
    run = only(tenure_fake)
    assert run.doubt is not None
    assert (run.suspect_since, run.doubt.sent, run.doubt.key in service.by_key) == (backup.taken, backup.taken, True)
    assert "may have lost writes since" in str(run.error)
    assert (service.effects, "job:in_doubt" in problem_ids(tenure_fake)) == ({"first": 1, "second": 1}, True)
    if command == "clear_suspect":
        jobs.retry("job", "a", clear_suspect=True)
        assert only(tenure_fake).suspect_since is None
        work(job)
    else:
        for step in ("first", "second"):
            assert getattr(only(tenure_fake).doubt, "step", None) == step
            jobs.resolve("job", "a", done=command == "resolve as done")
            work(job)
    calls = 1 if command == "resolve as done" else 2
    assert (jobs.run("job", "a").state, service.effects) == ("done", {"first": calls, "second": calls})


def test_clear_suspect_keeps_doubt_about_recorded_call(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append)
    with JobDriver(job, Crash("after")) as driver:
        driver.run("a")
    Backup(tenure_fake).restore()
    for clear_suspect in (False, True):
        tenure_fake.jobs.retry("job", "a", clear_suspect=clear_suspect)
        work(job)
    assert (only(tenure_fake).state, len(calls)) == ("in_doubt", 1)


def test_lookup_resolves_step_without_operator(tenure_fake: FakeCoordinator) -> None:
    service = Service()
    job = stepping(tenure_fake, lambda key: service.charge("a", key), lookup=service.by_key.get)
    finish_and_restore(tenure_fake, job)
    work(job)
    assert (states(tenure_fake), service.effects) == ({}, {"a": 1})


def test_job_that_accepts_lost_writes_repeats_its_step(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = tenure.job(tenure_fake, "job", accept_lost_writes=True)(lambda run: run.step("mail", calls.append))
    finish_and_restore(tenure_fake, job)
    work(job)
    assert (states(tenure_fake), len(calls)) == ({}, 2)


def test_run_that_is_submitted_after_the_restore_is_not_suspect(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    finish_and_restore(tenure_fake, job)
    job.submit("b")
    work(job)
    assert states(tenure_fake) == {"a": "in_doubt"}


def test_second_restore_keeps_suspect_since_and_puts_step_in_doubt_again(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append)
    first = finish_and_restore(tenure_fake, job)
    work(job)
    tenure_fake.jobs.resolve("job", "a", done=False)
    second = Backup(tenure_fake)
    work(job)
    second.restore()
    work(job)
    assert (only(tenure_fake).state, only(tenure_fake).suspect_since, len(calls)) == ("in_doubt", first.taken, 2)


def test_restore_without_since_uses_each_runs_last_write(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str, key_ttl=DAY)
    job.submit("old")
    tenure_fake.clock.advance(DAY)
    finish_and_restore(tenure_fake, job, since=None)
    work(job)
    assert states(tenure_fake) == {"old": "in_doubt"}


def test_run_is_shown_as_suspect_before_any_worker_has_seen_it(tenure_fake: FakeCoordinator) -> None:
    backup = finish_and_restore(tenure_fake, stepping(tenure_fake, str))
    assert [run.suspect_since for run in tenure_fake.jobs.runs()] == [backup.taken]


def test_since_requires_time_zone(tenure_fake: FakeCoordinator) -> None:
    with pytest.raises(tenure.UsageError, match="time zone"):
        tenure_fake.jobs.declare_restore(since=datetime(2026, 1, 1))


def test_item_inherits_suspect_since(tenure_fake: FakeCoordinator) -> None:
    service, down = Service(knows_keys=True), set[int]()

    def charge(item: int, key: str) -> None:
        if item in down:
            raise NotDone
        service.charge(item, key)

    @tenure.job(tenure_fake, "job", each=pages([1, 2, 3]), once_per="run", backoff=(2 * DAY, 2 * DAY))
    def job(run: Run, item: int) -> None:
        run.step("charge", lambda key: charge(item, key), key_ttl=DAY)

    backup = finish_and_restore(tenure_fake, job)
    down.add(2)
    work(job)
    assert (states(tenure_fake), only(tenure_fake).suspect_since) == ({"a:2": "waiting"}, backup.taken)
    down.clear()
    # By the next attempt, the idempotency key of the call that the restore erased has expired.
    work(job, 2 * DAY)
    assert (states(tenure_fake), service.effects) == ({"a:2": "in_doubt"}, {1: 1, 2: 1, 3: 1})


@pytest.mark.parametrize("catch_up", ["latest", "all"])
@pytest.mark.parametrize("key_ttl", [0, DAY])
def test_scheduled_run_that_the_restore_has_erased_is_suspect(
    tenure_fake: FakeCoordinator, key_ttl: int, catch_up: Any
) -> None:
    times, service = Timeline(tenure_fake), Service(knows_keys=bool(key_ttl))

    @tenure.job(tenure_fake, "job", every=PERIOD, catch_up=catch_up)
    def job(run: Run) -> None:
        run.step("charge", lambda key: service.charge(times.number(run.due), key), key_ttl=key_ttl)

    work(job)
    backup = Backup(tenure_fake)
    work(job, PERIOD)
    backup.restore()
    work(job, PERIOD)
    assert service.effects == {1: 1, 2: 1}
    assert outcomes(tenure_fake) == ["completed" if key_ttl else "in_doubt", "completed"]
    assert [times.number(run.suspect_since) for run in tenure_fake.jobs.runs()] == ([] if key_ttl else [1])


@pytest.mark.shows("E15")
@pytest.mark.parametrize("catch_up", ["latest", "all", "none"])
def test_schedule_skips_runs_that_may_have_executed(tenure_fake: FakeCoordinator, catch_up: str) -> None:
    times = Timeline(tenure_fake)
    job = times.periodic(catch_up=catch_up)
    work(job, PERIOD)
    backup = Backup(tenure_fake)
    work(job, 2 * PERIOD)
    backup.restore()
    work(job, PERIOD)
    assert (times.ran, times.skipped()) == ([1, 2, 3, 4], [(2, 3, "lost_writes")])


@KINDS
def test_run_now_request_from_backup_is_not_silently_repeated(tenure_fake: FakeCoordinator, kind: str) -> None:
    ran: list[object] = []
    stepped = tenure.job(tenure_fake, "job", cron=NEVER)(lambda run: run.step("mail", ran.append))
    job = stepped if kind == "job" else periodic(tenure_fake, kind, ran.append, cron=NEVER)
    work(job)
    tenure_fake.jobs.run_now("job")
    backup = Backup(tenure_fake)
    work(job)
    backup.restore()
    work(job)
    tenure_fake.jobs.run_now("job")
    work(job)
    assert (len(ran), outcomes(tenure_fake)) == (2, ["in_doubt" if kind == "job" else "failed", "completed"])


@pytest.mark.parametrize("options", [{"key_ttl": DAY}, {"accept_lost_writes": True}], ids=str)
def test_open_run_in_a_copy_waits_for_an_operator(tenure_fake: FakeCoordinator, options: dict[str, Any]) -> None:
    calls: list[str] = []

    @tenure.job(tenure_fake, "job", accept_lost_writes="key_ttl" not in options)
    def job(run: Run) -> None:
        run.step("charge", calls.append, key_ttl=options.get("key_ttl", 0))

    finish_and_restore(tenure_fake, job, copy=True)
    work(job, PERIOD)
    assert (states(tenure_fake), len(calls)) == ({"a": "failed"}, 1)
    assert "the store is a copy" in str(only(tenure_fake).error)
    tenure_fake.jobs.retry("job", "a")
    work(job)
    assert (states(tenure_fake), len(calls)) == ({}, 2)
