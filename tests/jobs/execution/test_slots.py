"""Tests the runs that a worker claims before it has a free slot."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.attempt.claim import Claim
from tenure.jobs.decorators import definition_of
from tenure.jobs.execution import slots
from tenure.testing import eventually
from tests.jobs.support_jobs import states
from tests.stores.support_postgresql import DurablePostgres

pytestmark = pytest.mark.quick


class Blocked:
    """A job with one slot, whose run ``a`` lasts until ``go`` is set."""

    def __init__(self, coordinator: tenure.Coordinator) -> None:
        self.coordinator, self.go, self.started = coordinator, threading.Event(), list[tuple[str, int]]()
        self.job = tenure.job(coordinator, "job", concurrency=1, max_attempts=1)(self._work)

    def _work(self, run: Run) -> None:
        self.started.append((run.id, run.attempt))
        assert self.go.wait(60)

    def until(self, **wanted: str) -> None:
        eventually(lambda: states(self.coordinator) == wanted, 20)


@pytest.fixture
def blocked(monkeypatch: pytest.MonkeyPatch) -> Iterator[Blocked]:
    monkeypatch.setattr(slots.Slots, "ahead", lambda self: 2)
    monkeypatch.setattr(slots, "AHEAD_WAIT_S", 60.0)
    with tenure.local() as coordinator:
        found = Blocked(coordinator)
        for id in "abc":
            found.job.submit(id)
        with found.job:
            try:
                found.until(a="running", b="running", c="ready")
                eventually(lambda: found.started, 20)
                yield found
            finally:
                found.go.set()


def test_run_that_was_claimed_ahead_starts_when_the_slot_is_free(blocked: Blocked) -> None:
    assert blocked.started == [("a", 1)]
    blocked.go.set()
    blocked.until()
    assert blocked.started == [("a", 1), ("b", 1), ("c", 1)]


def test_run_that_was_claimed_ahead_obeys_a_pause_and_loses_no_attempt(blocked: Blocked) -> None:
    blocked.coordinator.jobs.pause("job")
    eventually(lambda: definition_of(blocked.job).io.control("job").paused_since_ms, 20)
    blocked.go.set()
    blocked.until(b="ready", c="ready")
    assert blocked.started == [("a", 1)]
    blocked.coordinator.jobs.resume("job")
    blocked.until()
    assert blocked.started == [("a", 1), ("b", 1), ("c", 1)]


def test_run_that_was_claimed_ahead_does_not_start_once_it_is_cancelled(
    blocked: Blocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    noticed, recheck = threading.Event(), Claim.recheck

    def notice(claim: Claim) -> None:
        recheck(claim)
        noticed.set()

    monkeypatch.setattr(Claim, "recheck", notice)
    blocked.coordinator.jobs.cancel("job", "b")
    assert noticed.wait(20)
    blocked.go.set()
    blocked.until()
    assert blocked.started == [("a", 1), ("c", 1)]


def test_run_that_was_claimed_behind_a_slow_one_goes_to_another_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    claimed, real = threading.Event(), slots.Slot.wait

    async def wait(slot: slots.Slot, *args: Any) -> bool:
        if not slot.granted:
            claimed.set()
        return await real(slot, *args)

    monkeypatch.setattr(slots.Slots, "ahead", lambda self: 0 if claimed.is_set() else 2)
    monkeypatch.setattr(slots.Slot, "wait", wait)
    with tenure.local() as coordinator:
        slow, other = Blocked(coordinator), Blocked(coordinator)
        other.go.set()
        slow.job.submit("a")
        slow.job.submit("b")
        with slow.job:
            try:
                assert claimed.wait(20)
                with other.job:
                    slow.until(a="running")
            finally:
                slow.go.set()
    assert (slow.started, other.started) == ([("a", 1)], [("b", 1)])


def test_run_whose_claim_was_not_confirmed_loses_no_attempt(blocked: Blocked, monkeypatch: pytest.MonkeyPatch) -> None:
    begin = Claim.begin

    async def lose_the_response(claim: Claim, *, ahead: bool) -> None:
        monkeypatch.setattr(Claim, "begin", begin)
        await begin(claim, ahead=True)
        raise tenure.Indeterminate("no answer")

    monkeypatch.setattr(Claim, "begin", lose_the_response)
    blocked.go.set()
    blocked.until()
    assert blocked.started == [("a", 1), ("b", 1), ("c", 1)]


@pytest.mark.full
def test_empty_run_from_a_backlog_costs_at_most_a_fifth_of_a_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    # These decide whether the runs count as short, which must not depend on how busy the machine is.
    for name in ("SHORT_S", "RECENT_S", "AHEAD_WAIT_S"):
        monkeypatch.setattr(slots, name, 60.0)
    runs, ran = 1000, list[str]()
    with DurablePostgres().running() as server, tenure.connect(server.url) as coordinator:
        job = tenure.job(coordinator, "job")(lambda run: ran.append(run.id))
        job.submit_many((id,) for id in range(runs))
        # A logical slot lists every transaction that has written anything.
        server.execute("SELECT pg_create_logical_replication_slot('commits', 'test_decoding')")
        with job:
            eventually(lambda: len(ran) >= runs, 60)
        ((commits,),) = server.execute(
            "SELECT count(*) FROM pg_logical_slot_get_changes('commits', NULL, NULL) WHERE data ^@ 'COMMIT'"
        )
        assert (len(ran), states(coordinator)) == (runs, {})
    assert 0 < commits <= 0.2 * runs
