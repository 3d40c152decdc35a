"""Tests for faults around a step: frozen workers, expired keys, version changes, late resolutions and full records."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import threading
from dataclasses import replace
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.errors import VersionConflictError
from tenure.jobs import Job, Run
from tenure.jobs.storage import JobStorage, queues
from tenure.runtime.steps import without_loop
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.contract.support_backend import plain
from tests.jobs.support_jobs import (
    DAY,
    QUICK,
    Charges,
    at_each_step,
    before_write,
    crash,
    doubt_of,
    frozen,
    kill,
    only,
    states,
    stepping,
    stored,
    stored_keys,
    sweep_now,
)
from tests.jobs.support_schedules import advance_until

# Freezes.


@pytest.mark.shows("K2")
def test_frozen_worker_resolves_the_doubt_that_a_lookup_could_not(tenure_fake: FakeCoordinator) -> None:
    charges, seen = Charges(), []
    successor = stepping(tenure_fake, charges, lookup=charges.by_key.get)
    stepping(tenure_fake, frozen(tenure_fake, lambda: seen.append(successor.run("a").state), charges)).run("a")
    assert (seen, only(tenure_fake).state) == (["in_doubt"], "ready")
    assert successor.run("a").state == "done"
    assert (charges.effects, tenure_fake.jobs.duplicates()) == ({"ada": 1}, [])


@pytest.mark.shows("K2")
def test_worker_frozen_past_repeat_after_reports_duplicate(tenure_fake: FakeCoordinator) -> None:
    charges = Charges()
    successor = JobDriver(stepping(tenure_fake, charges, lookup=charges.by_key.get, repeat_after=60))

    def meanwhile() -> None:
        successor.advance(59)
        assert not charges.effects
        successor.advance(2)

    stepping(tenure_fake, frozen(tenure_fake, meanwhile, charges)).run("a")
    (listed,) = tenure_fake.jobs.duplicates("job")
    assert (charges.effects, listed.id, listed.step, [listed.key]) == ({"ada": 2}, "a", "charge", list(charges.by_key))


def test_worker_that_loses_its_lease_before_the_call_reports_that_it_did_not_call(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    charges = Charges()
    sender = stepping(tenure_fake, kill)
    at_each_step(monkeypatch, sender, "before", lambda: tenure_fake.lose("job/job/a"))
    sender.run("a")
    assert stepping(tenure_fake, charges).run("a").state == "done"
    assert charges.effects == {"ada": 1}


@pytest.mark.parametrize("times_out", [True, False])
def test_call_resolved_as_not_done_is_reported_as_duplicate_unless_rejected(
    tenure_fake: FakeCoordinator, times_out: bool
) -> None:
    charges = Charges()
    successor = stepping(tenure_fake, charges)

    def meanwhile() -> None:
        successor.run("a")
        tenure_fake.jobs.resolve("job", "a", done=False)
        assert successor.run("a").state == "done"

    def fails(key: str) -> None:
        if not times_out:
            raise tenure.NotDone
        charges(key)
        raise TimeoutError

    stepping(tenure_fake, frozen(tenure_fake, meanwhile, fails)).run("a")
    assert charges.effects["ada"] == 1 + len(tenure_fake.jobs.duplicates()) == 1 + times_out
    assert [problem.kind for problem in tenure_fake.jobs.problems()] == ["duplicate"] * times_out


# Keys that expire.


@pytest.mark.parametrize(("outage", "state"), [(89, "done"), (91, "in_doubt")])
@pytest.mark.shows("K3")
def test_call_is_repeated_only_while_its_key_is_valid(tenure_fake: FakeCoordinator, outage: int, state: str) -> None:
    charges = Charges(knows_keys=True)
    crash(stepping(tenure_fake, charges.and_dies, key_ttl=100))
    tenure_fake.clock.advance(outage)
    # A longer key_ttl in a later release does not apply to a key that was already sent.
    assert stepping(tenure_fake, charges, key_ttl=DAY).run("a").state == state


@pytest.mark.shows("K3")
def test_key_ttl_counts_from_the_first_call_through_all_backoffs(tenure_fake: FakeCoordinator) -> None:
    calls: list[float] = []

    def times_out(key: str) -> None:
        calls.append(tenure_fake.clock.now())
        raise TimeoutError

    job = tenure.job(tenure_fake, "job", max_attempts=50)(lambda run: run.step("charge", times_out, key_ttl=100))
    with JobDriver(job, raise_errors=False) as driver:
        driver.run("a")
        driver.advance(3600)
    assert only(tenure_fake).state == "in_doubt"
    assert calls[-1] - calls[0] < 90
    assert all(
        0.49 <= (later - earlier) / 2**number <= 1.01
        for number, (earlier, later) in enumerate(itertools.pairwise(calls))
    )
    assert len(calls) >= 7


@pytest.mark.parametrize("repeated", [True, False])
@pytest.mark.shows("K3")
def test_worker_frozen_past_key_ttl_reports_duplicate_if_call_was_repeated(
    tenure_fake: FakeCoordinator, repeated: bool
) -> None:
    charges = Charges()
    successor = stepping(tenure_fake, charges, key_ttl=100)

    def meanwhile() -> None:
        if repeated:
            successor.run("a")
        tenure_fake.clock.advance(101)

    stepping(tenure_fake, frozen(tenure_fake, meanwhile, charges), key_ttl=100).run("a")
    assert successor.run("a").state == "done"
    assert charges.effects["ada"] == 1 + len(tenure_fake.jobs.duplicates()) == 1 + repeated


@pytest.mark.shows("K3")
def test_worker_frozen_until_its_run_was_deleted_reports_duplicate(tenure_fake: FakeCoordinator) -> None:
    charges = Charges()
    successor = stepping(tenure_fake, charges, key_ttl=100)

    def meanwhile() -> None:
        successor.run("a")
        tenure_fake.clock.advance(8 * DAY)
        sweep_now(successor)
        assert stored_keys(tenure_fake, "job/run/") == []

    stepping(tenure_fake, frozen(tenure_fake, meanwhile, charges), key_ttl=100).run("a")
    sweep_now(successor)
    assert (charges.effects["ada"], len(tenure_fake.jobs.duplicates())) == (2, 1)
    tenure_fake.clock.advance(8 * DAY)
    sweep_now(successor)
    assert tenure_fake.jobs.duplicates() == []


def test_worker_that_loses_its_lease_during_a_call_with_a_lasting_key_reports_the_result(
    tenure_fake: FakeCoordinator,
) -> None:
    """Such a result is usually left to the run's next write, which this worker can no longer make."""
    failing = stepping(tenure_fake, lambda key: 1 / 0, key_ttl=DAY)
    stepping(tenure_fake, frozen(tenure_fake, lambda: failing.run("a"), str), key_ttl=DAY).run("a")
    tenure_fake.clock.advance(DAY)
    assert stepping(tenure_fake, kill, key_ttl=DAY).run("a").state == "done"


@pytest.mark.parametrize("text", ["x" * 400, "\N{BOMB}" * 400])
def test_long_errors_of_many_attempts_leave_a_small_record(tenure_local: tenure.Coordinator, text: str) -> None:
    job = tenure.job(tenure_local, "job", **QUICK, max_attempts=40)(lambda run: [""].index(text))
    assert [job.run("a").state for _ in range(40)][-1] == "failed"
    assert len(tenure_local.records.get("job/run/job/a").value) < 8000  # type: ignore[union-attr]  # the run is open


def test_exhausted_attempts_with_valid_key_fail_run_and_keep_record_small(
    coordinator: tenure.Coordinator,
) -> None:
    job = stepping(coordinator, lambda key: 1 / 0, key_ttl=math.inf)
    assert [job.run("a").state for _ in range(20)] == ["waiting"] * 19 + ["failed"]
    stored = json.loads(coordinator.records.get("job/run/job/a").value)  # type: ignore[union-attr]  # the run is open
    assert len(stored.pop("failures")) == 10
    assert len(stored.pop("traceback")) < 3000
    assert len(json.dumps(stored)) < 1000
    coordinator.jobs.resolve("job", "a", done=True, result=None)
    assert job.run("a").state == "done"


@pytest.mark.shows("K12")
def test_new_key_bypasses_error_cached_by_service(coordinator: tenure.Coordinator) -> None:
    keys: list[str] = []

    def do(key: str) -> None:
        keys.append(key)
        if key == keys[0]:
            raise OSError("500")

    job = stepping(coordinator, do, key_ttl=DAY)
    assert [job.run("a").state for _ in range(20)][-1] == "failed"
    coordinator.jobs.resolve("job", "a", done=False, new_key=True)
    assert job.run("a").state == "done"
    assert (len(keys), len(set(keys))) == (21, 2)


# Children.


@pytest.mark.shows("K4")
def test_child_that_kills_its_process_fails_alone(coordinator: tenure.Coordinator) -> None:
    job = tenure.job(coordinator, "job", **QUICK)(lambda run: run.id == "a" and kill())
    assert tenure.job(coordinator, "parent")(lambda run: job.submit_many([("a",), ("b",)])).run("night").state == "done"
    for _ in range(5):
        crash(job)
    assert [job.run(id).state for id in "ab"] == ["failed", "done"]


@pytest.mark.shows("K7")
def test_child_finishes_after_its_parent_has_stopped_listing_it(tenure_fake: FakeCoordinator) -> None:
    lists, mailed = [[1, 2], [1, 3]], list[str]()
    mail = tenure.job(tenure_fake, "mail")(lambda run: mailed.append(run.id))
    job = tenure.job(tenure_fake, "job")(lambda run: mail.submit_many((tenant,) for tenant in lists.pop(0)))
    with JobDriver([job, mail], Crash("end")) as driver:
        assert driver.run("a").state == "done"
        driver.advance(0)
    assert sorted(mailed) == ["1", "2", "3"]


# Submitting twice.


@pytest.mark.shows("K5")
def test_submit_of_a_running_id_changes_nothing(coordinator: tenure.Coordinator) -> None:
    answers: list[object] = []
    job: Job = tenure.job(coordinator, "job")(
        lambda run, *args: answers.extend([job.submit("a", 2), job.run("a").state, args])
    )
    assert job.run("a", 1).state == "done"
    assert answers == [False, "running", (1,)]


@pytest.mark.shows("K6")
def test_submit_while_the_same_id_finishes_does_not_run_it_again(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    charges = Charges()
    job = stepping(coordinator, charges)
    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", lambda: job.run("a"))
    assert not job.submit("a")
    assert job.run("a").state == "done"
    assert (charges.effects, states(coordinator)) == ({"ada": 1}, {})


@pytest.mark.shows("K6")
def test_one_of_two_concurrent_callers_submits(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, answers = stepping(coordinator, str), []
    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", lambda: answers.append(job.submit("a")))
    answers.append(job.submit("a"))
    assert answers == [True, False]


# Other versions.


@pytest.mark.shows("K8")
def test_renamed_step_fails_the_run_instead_of_charging_again(coordinator: tenure.Coordinator) -> None:
    charges = Charges()
    crash(tenure.job(coordinator, "job")(lambda run: kill(run.step("charge", charges))))
    state = stepping(coordinator, charges, "pay", version=2).run("a")
    assert (state.state, charges.effects) == ("failed", {"ada": 1})
    assert "'charge'" in str(state.error)


@pytest.mark.parametrize("instead", [lambda run: None, lambda run: run.step("pay", kill)])
@pytest.mark.shows("K9")
def test_unresolved_step_that_is_no_longer_reached_is_in_doubt(coordinator: tenure.Coordinator, instead: Any) -> None:
    crash(stepping(coordinator, kill, key_ttl=DAY))
    tenure.job(coordinator, "job")(instead).run("a")
    assert doubt_of(coordinator).step == "charge"


@pytest.mark.shows("K10")
def test_rollback_leaves_runs_of_the_higher_version_waiting(coordinator: tenure.Coordinator) -> None:
    charges = Charges()
    old = stepping(coordinator, charges)
    old.submit("a")
    crash(tenure.job(coordinator, "job", version=2)(lambda run: kill(run.step("charge", charges))))
    assert (old.run("a").version, only(coordinator).state, old.run("b").state) == (2, "ready", "done")
    coordinator.jobs.retry("job", "a", version=1)
    assert old.run("a").state == "done"
    assert charges.effects == {"ada": 2}


@pytest.mark.shows("K10")
def test_pause_below_drains_only_the_old_version_and_can_be_undone(coordinator: tenure.Coordinator) -> None:
    old, new = stepping(coordinator, str), stepping(coordinator, str, version=2)
    old.submit("a")
    coordinator.jobs.pause("job", below=2)
    assert [old.run("a").state, old.run("b").state, new.run("a").state] == ["ready", "ready", "done"]
    coordinator.jobs.resume("job")
    assert old.run("b").state == "done"


# Resolutions.


@pytest.mark.shows("K11")
def test_first_resolution_wins_and_late_worker_reports_duplicate(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    charges = Charges()
    successor = stepping(tenure_fake, charges)
    resolve = functools.partial(tenure_fake.jobs.resolve, "job", "a")

    def meanwhile() -> None:
        successor.run("a")
        # Another operator resolves the call first.
        before_write(monkeypatch, lambda key, _: key.startswith("job/resolution/"), lambda: resolve(done=False))
        with pytest.raises(VersionConflictError, match="not done, by the operator"):
            resolve(done=True, result=None)
        resolve(done=False)
        with pytest.raises(VersionConflictError, match="not done, by the operator"):
            resolve(done=True, result=None)
        successor.run("a")

    stepping(tenure_fake, frozen(tenure_fake, meanwhile, charges)).run("a")
    assert (charges.effects, len(tenure_fake.jobs.duplicates())) == ({"ada": 2}, 1)


def test_result_that_a_worker_reports_first_overrules_the_operator(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    charges = Charges()
    successor = stepping(tenure_fake, charges)

    def is_reported() -> bool:
        return bool(stored_keys(tenure_fake, "job/resolution/")) if charges.effects else False

    # The worker dies right after reporting its result, so the operator still sees the run as in doubt.
    before_write(monkeypatch, lambda key, _: key.startswith("job/run/") and is_reported(), kill)
    crash(stepping(tenure_fake, frozen(tenure_fake, lambda: successor.run("a"), charges)))
    with pytest.raises(VersionConflictError, match="done, by the worker"):
        tenure_fake.jobs.resolve("job", "a", done=False)
    assert (successor.run("a").state, charges.effects) == ("done", {"ada": 1})


@pytest.mark.shows("K11")
def test_result_that_is_reported_during_the_last_lookup_prevents_the_repeat(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    crash(stepping(tenure_fake, kill))

    def worker_is_first(key: str, value: bytes) -> bool:
        if key.startswith("job/resolution/"):
            tenure_fake.records.put(key, b'{"format":3,"done":true,"by":"worker","at":0}')
        return False

    before_write(monkeypatch, worker_is_first, print)
    assert stepping(tenure_fake, kill, lookup=lambda key: None, repeat_after=0).run("a").state == "done"


@pytest.mark.shows("K11")
def test_stale_resolution_does_not_resolve_later_call(coordinator: tenure.Coordinator) -> None:
    """A run must not reuse its tokens, even on a backend that counts versions per key."""
    job = tenure.job(coordinator, "job", **QUICK)(lambda run: run.step("charge", lambda key: 1 / 0))
    job.run("a")
    tokens: list[int] = []
    for _ in range(3):
        assert job.run("a").state == "in_doubt"
        for stale in tokens:
            with pytest.raises(VersionConflictError):
                coordinator.jobs.resolve("job", "a", done=False, token=stale)
        tokens.append(doubt_of(coordinator).token)
        coordinator.jobs.resolve("job", "a", done=False, token=tokens[-1])
        job.run("a")


def test_operator_can_neither_resolve_nor_retry_a_call_in_progress(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.admin.api.OWNER_WAIT_S", (0,))

    def charge(key: str) -> None:
        with pytest.raises(tenure.UsageError, match="is running, not in doubt"):
            tenure_fake.jobs.resolve("job", "a", done=False)
        with pytest.raises(tenure.Unavailable, match="is running"):
            tenure_fake.jobs.retry("job", "a")

    assert stepping(tenure_fake, charge).run("a").state == "done"


@pytest.mark.parametrize(
    ("key_ttl", "answer", "refusal"),
    [
        (0, {"step": "receipt"}, "is 'charge', not 'receipt'"),
        (0, {"incident": True}, "check it separately"),
        (DAY, {}, "still being retried"),
    ],
    ids=["other step", "answer to an incident", "no token between retries"],
)
def test_answer_that_may_be_about_another_call_is_refused(
    tenure_fake: FakeCoordinator, key_ttl: int, answer: dict[str, Any], refusal: str
) -> None:
    job = stepping(tenure_fake, lambda key: 1 / 0, key_ttl=key_ttl)
    for _ in range(2):
        job.run("a")
    with pytest.raises(tenure.UsageError, match=refusal):
        tenure_fake.jobs.resolve("job", "a", done=False, **answer)
    assert without_loop(JobStorage(tenure_fake).resolutions(stored(tenure_fake))) == []


def test_not_done_resolves_only_the_call_that_raised_it(tenure_fake: FakeCoordinator) -> None:
    def refused(key: str) -> None:
        raise tenure.NotDone

    crash(stepping(tenure_fake, kill, key_ttl=100))
    stepping(tenure_fake, refused, key_ttl=100).run("a")
    stepping(tenure_fake, frozen(tenure_fake, lambda: None, refused), key_ttl=100).run("a")
    tenure_fake.clock.advance(100)
    assert stepping(tenure_fake, kill, key_ttl=100).run("a").state == "in_doubt"


def test_later_successful_lookup_resolves_doubt(tenure_fake: FakeCoordinator) -> None:
    found: dict[str, str] = {}
    with JobDriver(stepping(tenure_fake, lambda key: None, lookup=found.get), Crash("after")) as driver:
        driver.run("a")
        found[doubt_of(tenure_fake).key] = "late"
        driver.advance(1)
    assert not states(tenure_fake)


# An outage between two writes that belong together.


def outage() -> None:
    raise tenure.Unavailable("the store is down")


@pytest.mark.shows("L18")
@pytest.mark.parametrize("during_attempt", [False, True])
def test_resolved_run_continues_although_it_could_not_be_woken(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, during_attempt: bool
) -> None:
    """The run is woken by the operator, or by the worker that held it when the operator resolved it."""
    crash(stepping(tenure_fake, kill))
    job = stepping(tenure_fake, kill)
    assert job.run("a").state == "in_doubt"

    def resolve(*_: object) -> None:
        before_write(monkeypatch, lambda key, value: key == "job/run/job/a" and b"in_doubt" not in value, outage)
        tenure_fake.jobs.resolve("job", "a", done=True, result=None)

    if during_attempt:
        looking_up = tenure.job(tenure_fake, "job", backoff=(3600, 3600))
        tenure_fake.jobs.retry("job", "a")
        looking_up(lambda run: run.step("charge", kill, lookup=lambda key: None)).run("a")
        tenure_fake.clock.advance(3600)
        looking_up(lambda run: run.step("charge", kill, lookup=resolve)).run("a")
    else:
        with pytest.raises(tenure.Unavailable):
            resolve()
    assert states(tenure_fake) == {"a": "in_doubt"}
    with job:
        advance_until(tenure_fake, lambda: not states(tenure_fake), 5.0)


@pytest.mark.shows("L18")
def test_interrupted_cancel_does_not_cancel_a_later_run_with_that_id(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job", retention=100)(lambda run: run.step("charge", str))
    job.submit("a")
    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", lambda: tenure_fake.jobs.retry("job", "a"))
    before_write(monkeypatch, lambda key, value: key == "job/control/job" and b"cancelling" not in value, outage)
    with pytest.raises(tenure.Unavailable):
        tenure_fake.jobs.cancel("job", "a")
    tenure_fake.clock.advance(101)
    sweep_now(job)
    assert job.run("a").state == "done"


@pytest.mark.shows("L18")
@pytest.mark.parametrize("outage_s", [0, 25])
def test_scheduled_run_is_not_left_open_if_the_cursor_could_not_follow(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, outage_s: int
) -> None:
    ids: list[str] = []
    driver = JobDriver(tenure.job(tenure_fake, "job", every=10)(lambda run: ids.append(run.id)))
    before_write(monkeypatch, lambda key, value: key == "job/cursor/job" and b"newest" in value, outage)
    with pytest.raises(tenure.Unavailable):
        driver.advance(10)
    assert len(states(tenure_fake)) == 1
    tenure_fake.clock.advance(outage_s)
    driver.advance(20)
    assert (states(tenure_fake), len(set(ids))) == ({}, len(ids))
    assert len(ids) >= 2


# The store.


def test_step_without_keys_is_refused_on_a_store_that_may_lose_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    with plain() as coordinator:
        monkeypatch.setattr(coordinator._backend, "promises", replace(coordinator.promises, records="may_lose_writes"))
        assert "at_least_once" in str(stepping(coordinator, kill).run("a").error)
        assert stepping(coordinator, str, key_ttl=DAY).run("b").state == "done"
        assert stepping(coordinator, str, at_least_once=True).run("c").state == "done"


def test_id_is_forgotten_after_its_retention_unless_an_open_run_needs_it(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", **QUICK, retention=100)(
        lambda run: run.id == "a" and run.step("charge", lambda key: 1 / 0)
    )
    with JobDriver(job, raise_errors=False) as driver:
        driver.run("a")
        driver.run("b")
        driver.advance(90)
        assert not job.submit("b")
        tenure_fake.jobs.resolve("job", "a", done=True, result=None)
        tenure_fake.clock.advance(101)
        sweep_now(job)
        assert job.submit("b")
        driver.advance(0)
        driver.advance(111)
    left = {key.split("/")[1] for key in stored_keys(tenure_fake, "job/")}
    assert left <= {"about", "history", "notify", "swept", "worker"}


def test_retention_counts_from_the_end_of_a_run(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job", retention=100)(lambda run: None)
    job.submit("a")
    tenure_fake.clock.advance(DAY)
    job.run("a")
    for seconds, is_forgotten in ((90, False), (20, True)):
        tenure_fake.clock.advance(seconds)
        sweep_now(job)
        assert job.submit("a") is is_forgotten


def rewrite_as_newer_release(coordinator: tenure.Coordinator, id: str) -> object:
    run = stored(coordinator, id)
    write = Write(run.key.encode(), b'{"format":99}', None, None, position=queues.position_of(run, 0.0))
    return without_loop(JobStorage(coordinator)._write(write))


def test_run_written_by_newer_release_is_ignored(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, str)
    job.submit("b")
    later = rewrite_as_newer_release(tenure_fake, "b")
    assert JobDriver(job).run("a").state == "done"
    sweep_now(job)
    assert tenure_fake.records.get("job/run/job/b") == later
    assert [problem.kind for problem in tenure_fake.jobs.problems()] == ["unreadable"]


def test_delayed_run_of_newer_release_does_not_block_the_others(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job")(lambda run: None)
    job.submit("a", delay=10)
    job.submit("b", delay=20)
    rewrite_as_newer_release(tenure_fake, "a")
    JobDriver(job).advance(20)
    assert tenure_fake.jobs.run("job", "b").state == "done"


# Mistakes in the function.


@pytest.mark.parametrize(
    ("result", "most", "why"), [("", 100, "has 100 already"), ("x" * 4000, 12, "return less")], ids=["count", "size"]
)
def test_step_without_room_for_its_result_is_not_called(
    tenure_local: tenure.Coordinator, result: str, most: int, why: str
) -> None:
    done: list[object] = []
    job = tenure.job(tenure_local, "job")(
        lambda run: [done.append(run.step(str(number), lambda key: result)) for number in range(200)]  # type: ignore[func-returns-value]
    )
    assert (why in str(job.run("a").error), len(done)) == (True, most)


async def _never(key: str) -> None:
    raise AssertionError


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (lambda run: [run.step("a", str), run.step("a", kill)], "reached twice"),
        (lambda run: run.step("a", lambda key: run.step("b", kill)), "during another step"),
        (lambda run: run.step("a", _never), "tenure.aio.job"),
        (lambda run: run.step("a", "charged"), "take the key"),
        (lambda run: run.step("a", lambda: None), "take the key"),
        (lambda run: run.step("a", lambda customer, key: None), "take the key"),
        (lambda run: run.step("a", functools.partial(lambda customer: None, "ada")), "take the key"),
        (lambda run: run.step("a", threading.Event().set), "take the key"),
        (lambda run: run.step("a", kill, repeat_after=5), "without lookup"),
        (lambda run: (run.step(name, kill) for name in "a"), "generator"),
    ],
)
@pytest.mark.shows("K9")
def test_mistake_in_the_function_fails_the_run_immediately(
    tenure_local: tenure.Coordinator, function: Any, error: str
) -> None:
    state = tenure.job(tenure_local, "job")(function).run("a")
    assert (state.state, error in str(state.error)) == ("failed", True)


def test_function_cannot_swallow_the_end_of_an_attempt(tenure_local: tenure.Coordinator) -> None:
    receipts = Charges()

    def refused(key: str) -> None:
        raise tenure.NotDone("no funds")

    @tenure.job(tenure_local, "job")
    def job(run: Run, name: str) -> None:
        with contextlib.suppress(BaseException):
            run.step(name, refused)
        with contextlib.suppress(BaseException):
            run.step("receipt", receipts)

    assert "no funds" in str(job.run("a", "charge").error)
    assert "the name of a step" in str(job.run("b", "").error)
    assert not receipts.effects


# Schedules.


def test_job_that_gets_a_schedule_later_does_not_catch_up_on_its_past(tenure_fake: FakeCoordinator) -> None:
    ids: list[str] = []
    tenure.job(tenure_fake, "job")(print).run("a")
    tenure_fake.clock.advance(1000)
    JobDriver(tenure.job(tenure_fake, "job", every=10)(lambda run: ids.append(run.id))).advance(10)
    assert len(ids) == 1


def test_deleted_cursor_does_not_repeat_runs_that_were_deleted(tenure_fake: FakeCoordinator) -> None:
    ids: list[str] = []
    driver = JobDriver(tenure.job(tenure_fake, "job", every=10, catch_up="all")(lambda run: ids.append(run.id)))
    driver.advance(450)
    assert tenure_fake.records.delete("job/cursor/job")
    driver.advance(30)
    assert len(ids) == len(set(ids)) > 45


def test_run_that_keeps_killing_its_worker_backs_off_and_then_finishes(tenure_fake: FakeCoordinator) -> None:
    job = tenure.job(tenure_fake, "job")(lambda run: run.attempt < 3 and kill())
    for _ in range(2):
        crash(job)
    assert job.run("a").state == "waiting"
    tenure_fake.clock.advance(600)
    assert job.run("a").state == "done"
