"""Tests how runs behave during and after an incident. See ``test_lost_writes_servers.py`` for automatic detection."""

from __future__ import annotations

import contextlib
import functools
from datetime import datetime
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.admin.recovery import affected_jobs
from tenure.jobs.model.states import HELD
from tenure.jobs.storage import JobStorage
from tenure.runtime.errors import VersionConflictError
from tenure.runtime.steps import without_loop
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.jobs.support_jobs import DAY, Service, before_write, only, states, stepping, stored_keys
from tests.jobs.support_lost_writes import Backup
from tests.jobs.support_schedules import KINDS, NEVER, PERIOD, Timeline, outcomes, periodic, problem_ids
from tests.support import eventually
from tests.support.losses import open_incident

pytestmark = pytest.mark.shows("K13")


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


@pytest.mark.quick
@pytest.mark.parametrize(("after_s", "state"), [(0.8 * DAY, "done"), (0.95 * DAY, "in_doubt")])
def test_keyed_step_continues_while_its_key_is_valid(tenure_fake: FakeCoordinator, after_s: float, state: str) -> None:
    keys: list[str] = []
    job = stepping(tenure_fake, keys.append, key_ttl=DAY)
    finish_and_restore(tenure_fake, job, after_s)
    work(job)
    assert (tenure_fake.jobs.run("job", "a").state, keys) == (state, keys[:1] * (2 if state == "done" else 1))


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


@pytest.mark.quick
@pytest.mark.parametrize("command", ["resolve as done", "resolve as not done"])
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
    assert (run.doubt.sent, run.doubt.key in service.by_key) == (backup.taken, True)
    assert "has lost writes: check the service for a call since" in str(run.error)
    assert "'tenure jobs resolve job a'" in jobs.problems()[0].message
    assert (service.effects, "job:in_doubt" in problem_ids(tenure_fake)) == ({"first": 1, "second": 1}, True)
    for step in ("first", "second"):
        assert getattr(only(tenure_fake).doubt, "step", None) == step
        jobs.resolve("job", "a", done=command == "resolve as done", result=None)
        work(job)
    calls = 1 if command == "resolve as done" else 2
    assert (jobs.run("job", "a").state, service.effects) == ("done", {"first": calls, "second": calls})


def test_nothing_lost_keeps_doubt_about_recorded_call(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append)
    with JobDriver(job, Crash("after")) as driver:
        driver.run("a")
    open_incident(tenure_fake)
    tenure_fake.jobs.answer_incident("nothing_lost")
    tenure_fake.jobs.retry("job", "a")
    work(job)
    assert (only(tenure_fake).state, len(calls)) == ("in_doubt", 1)


@pytest.mark.quick
def test_lookup_resolves_step_without_operator(tenure_fake: FakeCoordinator) -> None:
    service = Service()
    job = stepping(tenure_fake, lambda key: service.charge("a", key), lookup=service.by_key.get)
    finish_and_restore(tenure_fake, job)
    work(job)
    assert (states(tenure_fake), service.effects) == ({}, {"a": 1})


@pytest.mark.parametrize("answer", [False, True])
def test_step_with_at_least_once_is_repeated(tenure_fake: FakeCoordinator, answer: bool) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append, at_least_once=True)
    finish_and_restore(tenure_fake, job, 30 * DAY, answer=answer)
    work(job)
    assert (states(tenure_fake), len(calls)) == ({}, 2)


@pytest.mark.parametrize("options", [{"at_least_once": 1}, {"at_least_once": True, "lookup": str}], ids=["1", "lookup"])
def test_invalid_at_least_once_fails_the_run(tenure_fake: FakeCoordinator, options: dict[str, Any]) -> None:
    run = stepping(tenure_fake, pytest.fail, **options).run("a")
    assert (run.state, "at_least_once" in str(run.error)) == ("failed", True)


def test_run_that_is_submitted_after_the_restore_is_not_affected(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    finish_and_restore(tenure_fake, job)
    job.submit("b")
    work(job)
    assert states(tenure_fake) == {"a": "in_doubt"}


def test_second_restore_puts_step_in_doubt_again(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append)
    finish_and_restore(tenure_fake, job)
    work(job)
    tenure_fake.jobs.resolve("job", "a", done=False)
    second = Backup(tenure_fake)
    work(job)
    second.restore()
    work(job)
    assert (only(tenure_fake).state, len(calls)) == ("in_doubt", 2)


def test_open_incident_is_one_problem_and_holds_only_unsafe_steps(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []

    @tenure.job(tenure_fake, "job", max_attempts=1)
    def job(run: Run) -> None:
        calls.append(f"{run.id} starts")
        run.step("charge", lambda key: calls.append(f"{run.id} charges"), key_ttl=DAY)
        run.step("mail", lambda key: calls.append(f"{run.id} mails"))

    job.submit("old")
    Backup(tenure_fake).restore(answer=False)
    job.submit("new")
    with JobDriver(job) as driver:
        driver.advance(DAY)
        assert calls == ["old starts", "old charges", "new starts", "new charges", "new mails"]
        run, incident = job.run("old"), tenure_fake.jobs.incident()
        assert (run.state, run.attempts, run.error, incident and incident.held) == ("ready", 0, HELD, {"job": 1})
        assert problem_ids(tenure_fake) == ["backend/local:incident"]
        tenure_fake.jobs.answer_incident("nothing_lost")
        assert problem_ids(tenure_fake) == []
        driver.advance(0)
    assert (calls[5:], states(tenure_fake)) == (["old starts", "old mails"], {})


def test_keyed_step_is_held_once_its_key_has_expired(tenure_fake: FakeCoordinator) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append, key_ttl=DAY)
    finish_and_restore(tenure_fake, job, DAY, answer=False)
    work(job)
    assert (only(tenure_fake).error, len(calls)) == (HELD, 1)


def monthly(times: Timeline, service: Service, customers: int = 2, steps: tuple[str, ...] = ("charge",)) -> Any:
    """Define a schedule that submits a run of ``job`` for each customer, and return both. The steps have no keys."""

    @tenure.job(times.fake, "job")
    def job(run: Run) -> None:
        for step in steps:
            run.step(step, functools.partial(service.charge, (run.id, step)))

    @tenure.job(times.fake, "parent", every=PERIOD)
    def parent(run: Run) -> None:
        job.submit_many((f"{run.id}:{customer}",) for customer in range(customers))

    return [parent, job]


@pytest.mark.shows("M18")
def test_incident_between_two_scheduled_times_affects_no_child(tenure_fake: FakeCoordinator) -> None:
    work(jobs := monthly(Timeline(tenure_fake), service := Service()), PERIOD)
    Backup(tenure_fake).restore()
    assert without_loop(affected_jobs(JobStorage(tenure_fake))) == []
    work(jobs, PERIOD)
    assert (list(service.effects.values()), tenure_fake.jobs.problems()) == ([1] * 4, [])


@pytest.mark.shows("M18")
def test_children_of_a_lost_scheduled_run_are_in_doubt_but_not_those_of_the_next(tenure_fake: FakeCoordinator) -> None:
    work(jobs := monthly(Timeline(tenure_fake), service := Service()), PERIOD)
    backup = Backup(tenure_fake)
    work(jobs, PERIOD)
    backup.restore()
    work(jobs, PERIOD)
    assert (list(service.effects.values()), list(states(tenure_fake).values())) == ([1] * 6, ["in_doubt"] * 2)


@pytest.mark.shows("N16")
def test_extra_run_after_an_idle_failover_is_not_suspect(tenure_fake: FakeCoordinator) -> None:
    work(jobs := monthly(Timeline(tenure_fake), service := Service()), PERIOD)
    Backup(tenure_fake).restore()
    tenure_fake.clock.advance(PERIOD / 10)
    tenure_fake.jobs.run_now("parent")
    work(jobs)
    assert (list(service.effects.values()), states(tenure_fake)) == ([1] * 4, {})


@pytest.mark.shows("M19")
def test_doubts_of_an_incident_need_one_answer(tenure_fake: FakeCoordinator) -> None:
    work(job := monthly(Timeline(tenure_fake), service := Service(), 25, ("charge", "receipt")))
    backup = Backup(tenure_fake)
    tenure_fake.clock.advance(PERIOD)
    backup.restore()
    work(job)
    assert list(states(tenure_fake).values()) == ["in_doubt"] * 25
    assert "resolve job --incident" in tenure_fake.jobs.problems()[0].message
    for id in states(tenure_fake):
        tenure_fake.jobs.resolve("job", id, done=False, incident=True)
    work(job)
    assert (list(service.effects.values()), states(tenure_fake)) == ([1] * 50, {})


def test_only_delayed_runs_that_were_due_before_the_answer_are_in_doubt(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    for id, delay in (("before", DAY), ("weeks later", 30 * DAY), ("started early", 30 * DAY)):
        job.submit(id, delay=delay)
    (backup := Backup(tenure_fake)).restore(answer=False)
    tenure_fake.clock.advance(2 * DAY)
    backup.answer()
    tenure_fake.clock.advance(1)
    tenure_fake.jobs.retry("job", "started early")
    work(job)
    assert states(tenure_fake) == {"before": "in_doubt", "weeks later": "scheduled"}
    tenure_fake.clock.advance(30 * DAY)
    work(job)
    assert states(tenure_fake) == {"before": "in_doubt"}


@KINDS
def test_scheduled_times_wait_for_the_answer(tenure_fake: FakeCoordinator, kind: str) -> None:
    ran: list[object] = []
    stepped = tenure.job(tenure_fake, "job", every=PERIOD)(lambda run: run.step("mail", ran.append))
    with JobDriver(stepped if kind == "job" else periodic(tenure_fake, kind, ran.append, every=PERIOD)) as driver:
        open_incident(tenure_fake)
        driver.advance(100 * PERIOD)
        assert (ran, len(states(tenure_fake)), problem_ids(tenure_fake)) == (
            [], kind == "job", ["backend/local:incident"]
        )  # fmt: skip
        tenure_fake.jobs.answer_incident("nothing_lost")
        driver.advance(0)
        assert (len(ran), problem_ids(tenure_fake)) == (2 if kind == "job" else 1, [])


def test_only_one_of_two_concurrent_answers_is_recorded(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, write = stepping(tenure_fake, str), JobStorage.write_incident_log
    backup = finish_and_restore(tenure_fake, job, answer=False)

    async def overtaken(storage: JobStorage, log: Any) -> bool:
        monkeypatch.undo()
        backup.answer()
        return await write(storage, log)

    monkeypatch.setattr(JobStorage, "write_incident_log", overtaken)
    with pytest.raises(VersionConflictError, match="has been answered"):
        tenure_fake.jobs.answer_incident("nothing_lost")
    assert job.run("a").state == "in_doubt"


@pytest.mark.parametrize("answer", ["restored", "lost", "copy"])
def test_invalid_answer_is_refused(tenure_fake: FakeCoordinator, answer: Any) -> None:
    with pytest.raises(tenure.UsageError, match=r"time zone|must be one of|takes no"):
        tenure_fake.jobs.answer_incident(answer, restored_to=datetime(2026, 1, 1))


@pytest.mark.parametrize("catch_up", ["latest", "all"])
@pytest.mark.parametrize("key_ttl", [0, DAY])
def test_scheduled_run_that_the_restore_has_erased_is_affected(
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
    assert [times.number(run.doubt.sent) for run in tenure_fake.jobs.runs() if run.doubt] == ([] if key_ttl else [1])


@pytest.mark.parametrize("requested", [False, True], ids=["scheduled", "run_now"])
def test_run_that_is_lost_before_the_cursor_moves_to_it_is_created_again(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, requested: bool
) -> None:
    """The failover comes between the two writes, so the cursor names a run that does not exist."""
    times = Timeline(tenure_fake)
    work(job := times.periodic("job"))
    lost: list[str] = []

    def fail_over() -> None:
        lost.extend(stored_keys(tenure_fake, "job/run/"))
        tenure_fake.records.delete(lost[0])
        open_incident(tenure_fake, times.now() - PERIOD)

    before_write(monkeypatch, lambda key, value: key == "job/cursor/job" and b"newest" in value, fail_over)
    if requested:
        tenure_fake.jobs.run_now("job")
    tenure_fake.clock.advance(1 if requested else PERIOD)
    work(job)
    assert (len(times.ran), stored_keys(tenure_fake, "job/run/")) == (1, lost)
    assert outcomes(tenure_fake) == ["completed"]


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


@pytest.mark.parametrize("options", [{"key_ttl": DAY}, {"at_least_once": True}], ids=str)
def test_suspected_copy_holds_even_safe_steps(tenure_fake: FakeCoordinator, options: dict[str, Any]) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append, **options)
    backup = finish_and_restore(tenure_fake, job, answer=False, copy=True)
    work(job, PERIOD)
    assert (only(tenure_fake).error, len(calls)) == (HELD, 1)
    backup.answer()
    work(job)
    assert (states(tenure_fake), len(calls)) == ({}, 2)


@pytest.mark.parametrize("interrupted", [False, True])
def test_copy_cancels_open_runs_and_pauses_jobs(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, interrupted: bool
) -> None:
    calls: list[str] = []
    job = stepping(tenure_fake, calls.append, at_least_once=True)
    work(job)
    job.submit("ready")
    job.submit("delayed", delay=DAY)
    with monkeypatch.context() as patch, contextlib.suppress(ZeroDivisionError):
        if interrupted:
            patch.setattr(JobStorage, "runs", lambda *args: 1 / 0)
        tenure_fake.jobs.answer_incident("copy")
    assert (tenure_fake.jobs.state("job").paused, len(states(tenure_fake))) == (True, 2 * interrupted)
    tenure_fake.jobs.resume("job")
    job.submit("new")
    work(job, DAY)
    found = [tenure_fake.jobs.run("job", id).state for id in ("ready", "delayed", "new")]
    assert (found, len(calls)) == (["cancelled", "cancelled", "done"], 1)


def test_worker_logs_each_incident_once(tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture) -> None:
    def logged() -> int:
        return caplog.text.count("is held until you answer with 'tenure incident'")

    with stepping(tenure_fake, str), tenure.job(tenure_fake, "other", lease_time=20)(lambda run: None):
        for _ in range(2):
            open_incident(tenure_fake)
            tenure_fake.clock.advance(60)
            eventually(logged, 10)
            tenure_fake.jobs.answer_incident("nothing_lost")
            tenure_fake.clock.advance(60)
            assert logged() == 1
            caplog.clear()
