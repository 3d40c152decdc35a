"""Tests for race conditions between workers, operators and sweeps. Each test covers one check in the engine."""

from __future__ import annotations

import itertools
from typing import Any
from uuid import uuid4

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.storage import JobStorage, listing
from tenure.runtime.steps import without_loop
from tenure.stores.lookup import NAMESPACE
from tenure.stores.providers.memory import MemoryStore
from tenure.testing import FakeCoordinator, JobDriver
from tests.jobs.support_jobs import (
    DAY,
    before_write,
    crash,
    frozen,
    kill,
    states,
    stepping,
    stored,
    sweep_now,
)


def refused(key: str) -> None:
    raise tenure.NotDone


def test_merged_intent_stays_unknown_when_later_calls_are_rejected(tenure_fake: FakeCoordinator) -> None:
    """A step stores at most three intents, so the oldest one can represent several calls."""

    def attempt(do: Any) -> str:
        return stepping(tenure_fake, do, key_ttl=100).run("a").state

    crash(stepping(tenure_fake, kill, key_ttl=100))
    tenure_fake.clock.advance(1)
    attempt(frozen(tenure_fake, lambda: attempt(frozen(tenure_fake, lambda: attempt(refused), refused)), refused))
    tenure_fake.clock.advance(100)
    assert attempt(kill) == "in_doubt"


def test_late_result_is_used_after_older_intents_were_merged(tenure_fake: FakeCoordinator) -> None:
    """The third call's worker is frozen while a fourth call is made, and then reports that it succeeded."""
    failing = stepping(tenure_fake, lambda key: 1 / 0, key_ttl=100)
    for _ in range(2):
        failing.run("a")
    stepping(tenure_fake, frozen(tenure_fake, lambda: failing.run("a"), str), key_ttl=100).run("a")
    assert failing.run("a").state == "done"


def test_key_ttl_counts_from_a_call_that_is_no_longer_stored(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, lambda key: 1 / 0, key_ttl=100)
    for _ in range(5):
        assert job.run("a").state == "waiting"
        tenure_fake.clock.advance(19)
    assert job.run("a").state == "in_doubt"


def test_later_call_with_a_longer_key_ttl_does_not_prolong_the_key(tenure_fake: FakeCoordinator) -> None:
    crash(stepping(tenure_fake, kill, key_ttl=100))
    crash(stepping(tenure_fake, kill, key_ttl=DAY))
    tenure_fake.clock.advance(100)
    assert stepping(tenure_fake, kill, key_ttl=DAY).run("a").state == "in_doubt"


@pytest.mark.parametrize("repeated", [True, False])
def test_repeated_call_that_outlasts_key_ttl_is_reported_as_duplicate(
    tenure_fake: FakeCoordinator, repeated: bool
) -> None:
    if repeated:
        crash(stepping(tenure_fake, kill, key_ttl=10))
    assert stepping(tenure_fake, lambda key: tenure_fake.clock.advance(11), key_ttl=10).run("a").state == "done"
    assert len(tenure_fake.jobs.duplicates()) == repeated


def test_repeat_after_applies_to_each_call(tenure_fake: FakeCoordinator) -> None:
    job = stepping(tenure_fake, kill, lookup=lambda key: None, repeat_after=60)
    for _ in range(2):
        crash(job)
        assert job.run("a").state == "waiting"
        tenure_fake.clock.advance(61)


def test_resolution_during_a_lookup_waits_for_the_attempt_and_then_wakes_the_run(tenure_fake: FakeCoordinator) -> None:
    owners: list[object] = []

    def lookup(key: str) -> None:
        tenure_fake.jobs.resolve("job", "a", done=True, result=None)
        owners.append(stored(tenure_fake).owner)

    crash(stepping(tenure_fake, kill))
    assert stepping(tenure_fake, kill, lookup=lambda key: None).run("a").state == "in_doubt"
    tenure_fake.clock.advance(2)
    assert stepping(tenure_fake, kill, lookup=lookup).run("a").state == "ready"
    assert owners[0] is not None
    assert stepping(tenure_fake, kill).run("a").state == "done"


def test_no_step_begins_while_an_operator_is_trying_to_cancel_the_run(tenure_fake: FakeCoordinator) -> None:
    key = "job/run/job/a"

    @tenure.job(tenure_fake, "job")
    def job(run: Run) -> None:
        without_loop(JobStorage(tenure_fake).change_control("job", lambda control: control.cancelling.append(key)))
        run.step("charge", kill)

    assert job.run("a").state == "cancelled"


def test_worker_whose_lease_has_ended_uses_up_no_attempt(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", lambda: tenure_fake.lose("job/job/a"))
    job = tenure.job(tenure_fake, "job", max_attempts=1)(lambda run: run.step("charge", str))
    assert [job.run("a").state for _ in range(2)] == ["ready", "done"]


def test_claim_ends_with_the_lease_that_fences_its_writes(tenure_fake: FakeCoordinator) -> None:
    lost: list[bool] = []

    @tenure.job(tenure_fake, "job")
    def job(run: Run) -> None:
        tenure_fake.records.put("progress", b"", lease=run.lease)
        tenure_fake.lose("job/job/a")
        lost.append(run.lease.lost.is_set())

    JobDriver(job).run("a")
    assert lost == [True]


def test_verify_notices_that_the_lease_of_the_worker_has_ended() -> None:
    url = f"memory://{uuid4().hex}"
    with tenure.connect(url) as coordinator:

        @tenure.job(coordinator, "job")
        def job(run: Run) -> None:
            del MemoryStore(url, NAMESPACE)._table.documents["n/job/job/a"]
            run.lease.verify()

        assert "LeaseLostError" in str(job.run("a").error)


def test_slow_sweep_does_not_delete_a_new_run_with_an_expired_id(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.job(tenure_fake, "job", retention=100)(lambda run: None)
    job.run("a")
    tenure_fake.clock.advance(101)

    def overtake() -> None:
        sweep_now(job)
        assert job.submit("a")

    before_write(monkeypatch, lambda key, _: key == "job/run/job/a", overtake)
    sweep_now(job)
    assert states(tenure_fake) == {"a": "ready"}


@pytest.mark.parametrize("listings_before", range(1, 4))
@pytest.mark.parametrize("before", ["ready", "waiting", "failed"])
def test_run_that_changes_state_during_a_listing_is_listed(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, before: str, listings_before: int
) -> None:
    """The run moves between the queues of two states, which are listed sequentially."""
    options: dict[str, Any] = {"backoff": (1000, 1000)} if before == "waiting" else {"max_attempts": 1}
    job = tenure.job(tenure_fake, "job", **options)(lambda run: 1 / 0)
    (job.submit if before == "ready" else job.run)("a")
    real, listings = JobStorage.index_page, itertools.count()

    def pages(storage: JobStorage, *args: Any) -> Any:
        if next(listings) == listings_before:
            job.run("a") if before == "ready" else tenure_fake.jobs.retry("job", "a")
        return real(storage, *args)

    monkeypatch.setattr(JobStorage, "index_page", pages)
    monkeypatch.setattr(listing, "TAKE_MAX", 1)
    assert list(states(tenure_fake)) == ["a"]
