"""Tests the runs that a worker claims before it has a free slot."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

import tenure
from tenure.jobs import Run
from tenure.jobs.decorators import definition_of
from tenure.jobs.execution import slots
from tenure.jobs.worker.taker import Feed
from tenure.testing import eventually
from tests.jobs.support_jobs import states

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
    monkeypatch.setattr(Feed, "ahead", lambda self, now: 2)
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


def test_run_that_was_claimed_behind_a_slow_one_goes_to_another_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    claimed, real = threading.Event(), slots.Slot.wait

    async def wait(slot: slots.Slot) -> bool:
        claimed.set()
        return await real(slot)

    monkeypatch.setattr(Feed, "ahead", lambda self, now: 0 if claimed.is_set() else 2)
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
