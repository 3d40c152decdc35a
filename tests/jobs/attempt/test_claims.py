"""Tests for claims: a run has one owner at a time, a former owner cannot change it, and claims end with the attempt."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

import tenure
from tenure.core.backend import Write
from tenure.errors import VersionConflictError
from tenure.jobs import Run
from tenure.jobs.attempt.claim import Claim, ClaimStage
from tenure.jobs.storage import JobStorage, access
from tenure.jobs.storage.access import BackendAccess
from tenure.jobs.worker import dispatcher
from tenure.jobs.worker.rescuer import Rescuer
from tenure.runtime.io_thread import on_io_thread
from tenure.runtime.steps import without_loop
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import (
    DAY,
    QUICK,
    Charges,
    Killed,
    before_write,
    crash,
    frozen,
    kill,
    only,
    open_keys,
    states,
    stepping,
    stored,
    stored_keys,
    sweep_now,
)
from tests.support import eventually

RUN = "job/run/job/a"


def worker_names(coordinator: tenure.Coordinator) -> set[str]:
    return without_loop(JobStorage(coordinator).live_workers())


def record_claims(monkeypatch: pytest.MonkeyPatch) -> list[Claim]:
    """Return a list that collects the claim of every subsequent attempt."""
    claims: list[Claim] = []
    real = Claim.begin

    async def begin(claim: Claim, *, ahead: bool) -> None:
        claims.append(claim)
        await real(claim, ahead=ahead)

    monkeypatch.setattr(Claim, "begin", begin)
    return claims


# Frozen workers.


@pytest.mark.parametrize("ending", [str, lambda key: 1 / 0], ids=["returns", "raises"])
def test_frozen_worker_cannot_end_a_run_that_it_has_lost(tenure_fake: FakeCoordinator, ending: Any) -> None:
    successor, seen = tenure.job(tenure_fake, "job")(lambda run: list[int]().pop()), []

    def meanwhile() -> None:
        successor.run("a")
        seen.append((tenure_fake.records.get(RUN), open_keys(tenure_fake)))

    tenure.job(tenure_fake, "job")(frozen(tenure_fake, meanwhile, ending)).run("a")
    assert seen == [(tenure_fake.records.get(RUN), open_keys(tenure_fake))]
    assert only(tenure_fake).error == "IndexError: pop from empty list"


@pytest.mark.parametrize("ending", [str, lambda key: 1 / 0], ids=["returns", "raises"])
def test_frozen_worker_does_not_recreate_deleted_run(tenure_fake: FakeCoordinator, ending: Any) -> None:
    successor = tenure.job(tenure_fake, "job", retention=100)(lambda run: None)

    def meanwhile() -> None:
        successor.run("a")
        tenure_fake.clock.advance(101)
        sweep_now(successor)

    tenure.job(tenure_fake, "job")(frozen(tenure_fake, meanwhile, ending)).run("a")
    assert stored_keys(tenure_fake, "job/run/") + open_keys(tenure_fake) == []


def test_frozen_worker_does_not_recreate_deleted_scheduled_run(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids: list[str] = []
    job = tenure.job(tenure_fake, "job", every=10)(lambda run: ids.append(run.id))
    sleeper, other = JobDriver(job), JobDriver(job)

    def freeze() -> None:
        tenure_fake.lose("job")
        other.advance(250)
        sweep_now(job)
        assert tenure_fake.records.get(f"job/run/job/{ids[0]}") is None

    before_write(monkeypatch, lambda key, _: key.startswith("job/run/"), freeze)
    sleeper.advance(10)
    other.advance(10)
    assert len(ids) == len(set(ids)) > 25
    assert (states(tenure_fake), open_keys(tenure_fake)) == ({}, [])


def test_worker_that_loses_claim_race_does_not_call_function(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[int] = []
    job = tenure.job(tenure_fake, "job")(lambda run: attempts.append(run.attempt))
    job.submit("a")
    before_write(monkeypatch, lambda key, _: key == RUN, lambda: job.run("a"))
    JobDriver(job).advance(0)
    assert attempts == [1]


# Claims that no worker is executing.


def lose_response(
    monkeypatch: pytest.MonkeyPatch, containing: bytes, *, applied: bool, then: Callable[[], object] = print
) -> list[Write]:
    """Drop the response to the next matching write of the run, with retries disabled.

    Returns a list to which that write will be appended.
    """
    real, lost = BackendAccess._write, list[Write]()

    async def write(storage: BackendAccess, write: Write) -> Any:
        if lost or write.key != RUN.encode() or containing not in (write.value or b""):
            return await real(storage, write)
        if applied:
            await real(storage, write)
        await asyncio.to_thread(then) if on_io_thread() else then()
        lost.append(write)
        raise tenure.Indeterminate("no answer")

    monkeypatch.setattr(access, "RETRY_PAUSES_S", ())
    monkeypatch.setattr(BackendAccess, "_write", write)
    return lost


def arrive(coordinator: tenure.Coordinator, write: Write) -> None:
    backend = coordinator._backend
    backend.run(backend.write_record(write, 20))


@pytest.mark.parametrize(("write", "applied"), [(b'"owner"', True), (b'"state":"done"', False)], ids=["claim", "end"])
def test_worker_clears_a_claim_that_it_does_not_execute(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, write: bytes, applied: bool
) -> None:
    # Pausing the job prevents this worker from simply claiming the run again.
    lost = lose_response(monkeypatch, write, applied=applied, then=lambda: coordinator.jobs.pause("job"))
    charges = Charges()
    with stepping(coordinator, charges) as job:
        job.submit("a")
        eventually(lambda: lost and stored(coordinator).owner is None, 20)
        assert (only(coordinator).state, only(coordinator).attempts) == ("ready", 1)
        assert stepping(coordinator, charges).run("a").state == "ready"
        coordinator.jobs.resume("job")
        eventually(lambda: stored(coordinator).state == "done", 20)
    assert charges.effects == {"ada": 1}


@pytest.mark.parametrize("takeover", [False, True])
def test_unconfirmed_claim_cannot_apply_after_being_abandoned(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch, takeover: bool
) -> None:
    job = stepping(coordinator, str)
    crash(tenure.job(coordinator, "job")(kill)) if takeover else job.submit("a")
    lost = lose_response(monkeypatch, b'"owner"', applied=False, then=lambda: coordinator.jobs.pause("job"))
    with job:
        eventually(lambda: lost and stored(coordinator).revision != lost[0].expected_version, 20)
        with pytest.raises(VersionConflictError):
            arrive(coordinator, lost[0])
        coordinator.jobs.resume("job")
        eventually(lambda: stored(coordinator).state == "done", 20)


def test_claim_applied_while_being_abandoned_is_cleared(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = stepping(coordinator, str)
    job.submit("a")
    lost = lose_response(monkeypatch, b'"owner"', applied=False, then=lambda: coordinator.jobs.pause("job"))
    real, landed = BackendAccess._write, list[object]()

    async def overtaken(storage: BackendAccess, write: Write) -> Any:
        if lost and not landed and write.key == lost[0].key:
            landed.append(await real(storage, lost[0]))
        return await real(storage, write)

    monkeypatch.setattr(BackendAccess, "_write", overtaken)
    with job:
        eventually(lambda: landed and stored(coordinator).owner is None, 20)
        coordinator.jobs.resume("job")
        eventually(lambda: stored(coordinator).state == "done", 20)


def test_claim_applied_after_lease_ended_is_taken_over(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = stepping(tenure_fake, str)
    job.submit("a")
    lost = lose_response(monkeypatch, b'"owner"', applied=False)
    with pytest.raises(tenure.Indeterminate), JobDriver(job) as driver:
        driver.advance(0)
    tenure_fake.clock.advance(0)
    arrive(tenure_fake, lost[0])
    JobDriver(job).advance(0)
    assert stored(tenure_fake).state == "done"


def test_clearing_an_earlier_claim_leaves_the_next_attempt_alone(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both attempts belong to one worker, so the stored owner does not tell them apart."""
    claims = record_claims(monkeypatch)
    rescuer = Rescuer(Mock(storage=JobStorage(tenure_fake)), lambda: None, lambda: False)
    owners: list[object] = []

    @tenure.job(tenure_fake, "job", **QUICK)
    def job(run: Run) -> None:
        if len(claims) == 1:
            raise ConnectionError
        claims[0].stage = ClaimStage.STARTED
        rescuer.ended(claims[0])
        without_loop(rescuer._clear_all())
        owners.append(stored(tenure_fake).owner)

    job.submit("a")
    with JobDriver(job, raise_errors=False) as driver:
        driver.advance(0)
    assert (owners, stored(tenure_fake).state) == ([claims[0].owner], "done")


def test_run_is_not_taken_over_while_its_fencing_lease_is_held(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure.jobs.attempt.rescue.LEASE_WAIT_S", 0)
    with pytest.raises(Killed), JobDriver(tenure.job(tenure_fake, "job")(kill)) as dying:
        dying.run("a")
    fencing = tenure_fake.acquire("job/job/a", lease_time=60, wait_time=20)
    assert fencing is not None
    with JobDriver(stepping(tenure_fake, str)) as driver:
        driver.advance(0)
        assert stored(tenure_fake).state == "running"
        fencing.release()
        driver.advance(0)
    assert stored(tenure_fake).state == "done"


def test_write_with_lost_response_is_recognized_without_using_an_attempt(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = lose_response(monkeypatch, b'"intents"', applied=True)
    monkeypatch.setattr(access, "RETRY_PAUSES_S", (0.0,))
    assert (stepping(coordinator, str).run("a").state, len(lost)) == ("done", 1)


def test_worker_rejoins_and_finishes_run_after_losing_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "POLL_S", DAY)
    inside, proceed, charges = threading.Event(), threading.Event(), Charges()
    with FakeCoordinator(real_time=True) as fake:

        @tenure.job(fake, "job", **QUICK)
        def job(run: Run) -> None:
            inside.set()
            proceed.wait(60)
            run.step("charge", charges)

        with job:
            try:
                job.submit("a")
                assert inside.wait(20)
                (old,) = worker_names(fake)
                assert fake.lose(old) == 1
                # The worker record for the old lease is removed too.
                eventually(lambda: [old.endswith(key[-16:]) for key in stored_keys(fake, "job/worker/")] == [False], 20)
                assert old not in worker_names(fake)
                assert stored(fake).work.attempts == 1
            finally:
                proceed.set()
            eventually(lambda: stored(fake).state == "done", 20)
    assert charges.effects == {"ada": 1}


# Other threads and operators.


@pytest.mark.parametrize("holder", ["a worker", "job.run"])
def test_job_run_skips_run_held_by_another_thread(coordinator: tenure.Coordinator, holder: str) -> None:
    tokens, proceed = list[int](), threading.Event()

    @tenure.job(coordinator, "job")
    def job(run: Run) -> None:
        tokens.append(run.token)
        if len(tokens) == 1:
            proceed.wait(60)

    thread = threading.Thread(target=job.submit if holder == "a worker" else job.run, args=["a"])
    with job:
        try:
            thread.start()
            eventually(lambda: tokens, 20)
            assert job.run("a").state == "running"
        finally:
            proceed.set()
            thread.join()
        eventually(lambda: stored(coordinator).state == "done", 20)
    assert len(tokens) == 1


def test_worker_skips_run_held_by_job_run(tenure_fake: FakeCoordinator) -> None:
    driver = JobDriver(stepping(tenure_fake, kill))
    assert tenure.job(tenure_fake, "job")(lambda run: driver.advance(0)).run("a").state == "done"


def test_cancel_succeeds_when_the_worker_wins_every_write_conflict(
    coordinator: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    permits = threading.Semaphore(0)

    @tenure.job(coordinator, "job")
    def job(run: Run) -> None:
        while True:
            run.step(f"charge {len(calls)}", calls.append)
            permits.acquire(timeout=0.2)

    def fall_behind() -> None:
        count = len(calls)
        permits.release(2)
        eventually(lambda: len(calls) > count + 1 or stored(coordinator).finished, 20)

    operator = threading.current_thread()
    with job:
        job.submit("a")
        eventually(lambda: calls, 20)
        before_write(monkeypatch, lambda key, _: key == RUN and threading.current_thread() is operator, fall_behind, -1)
        coordinator.jobs.cancel("job", "a")
        count = len(calls)
    assert (stored(coordinator).state, len(calls), open_keys(coordinator)) == ("cancelled", count, [])
    # The cancellation request must be removed, so that it cannot affect a later run with the same id.
    assert b"cancelling" not in coordinator.records.get("job/control/job").value  # type: ignore[union-attr]  # it was written
