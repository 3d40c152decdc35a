"""Tests for listing the entries of an external scheduler as jobs. A plain list replaces the scheduler."""

from __future__ import annotations

import math
import signal
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.integrations import _listing
from tenure.integrations._listing import SchedulerEntry, SchedulerListing
from tenure.jobs.storage import JobStorage
from tenure.jobs.storage.access import BackendAccess
from tenure.testing import FakeCoordinator
from tests.support import eventually
from tests.support.losses import declare_restore


class Beat:
    def __init__(self, coordinator: tenure.Coordinator) -> None:
        self.jobs, self.sent = coordinator.jobs, list[int]()
        self.entries = [SchedulerEntry("report", "daily", None, lambda: self.sent.append(1))]
        self.polls = 0
        self.listing = SchedulerListing(coordinator, "celery", "beat", self._entries, default_name=True)

    def _entries(self, listed: list[str]) -> list[SchedulerEntry]:
        self.polls += 1
        return list(self.entries)

    def settle(self) -> None:
        """Wait until one complete poll has run."""
        goal = self.polls + 2
        eventually(lambda: self.listing.changed() or self.polls >= goal, 20)  # type: ignore[func-returns-value]  # changed() returns None


@pytest.fixture
def beat(tenure_local: tenure.Coordinator, monkeypatch: pytest.MonkeyPatch) -> Iterator[Beat]:
    monkeypatch.setattr(_listing, "POLL_S", 0.01)
    made = Beat(tenure_local)
    with tenure_local.acquire("beat", auto_extend=True) or pytest.fail("not granted") as lease:
        made.listing.lead(lease)
        made.settle()
        yield made
        made.listing.finish()


def test_run_request_from_before_lost_writes_is_skipped_but_later_one_runs(beat: Beat) -> None:
    entry = beat.entries[0]
    beat.entries[0] = entry._replace(run=None)
    beat.settle()
    beat.jobs.run_now("report")
    declare_restore(beat.jobs)
    # Pausing and resuming rewrites the record, including the old request, after the restore.
    beat.jobs.pause("report")
    beat.jobs.resume("report")
    beat.entries[0] = entry
    beat.settle()
    state = beat.jobs.state("report")
    assert (beat.sent, state.requested, [each.reason for each in state.skipped]) == ([], False, ["lost_writes"])
    beat.jobs.run_now("report")
    beat.settle()
    assert beat.sent == [1]


def test_requested_run_does_not_start_under_a_lease_that_was_lost_during_the_write(
    tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real = JobStorage.write

    async def lose_the_lease(storage: JobStorage, name: str, record: Any) -> Any:
        written = await real(storage, name, record)
        if getattr(record, "followed_ms", 0):
            tenure_fake.lose("beat")
        return written

    monkeypatch.setattr(_listing, "POLL_S", 0.0)
    monkeypatch.setattr(JobStorage, "write", lose_the_lease)
    beat = Beat(tenure_fake)
    beat.listing.lead(tenure_fake.acquire("beat") or pytest.fail("not granted"))
    beat.settle()
    beat.jobs.run_now("report")
    beat.listing.changed()
    eventually(lambda: "reason=lease_lost" in caplog.text or beat.sent, 20)
    beat.listing.finish()
    assert beat.sent == []


def test_run_request_is_not_lost_if_the_backend_is_slow(beat: Beat, monkeypatch: pytest.MonkeyPatch) -> None:
    real = BackendAccess._write

    async def answer_after_two_seconds(storage: BackendAccess, write: Write) -> Any:
        written = await real(storage, write)
        if (storage.timeout or math.inf) < 2:
            raise tenure.Indeterminate("no answer")
        return written

    monkeypatch.setattr(BackendAccess, "_write", answer_after_two_seconds)
    beat.jobs.run_now("report")
    beat.settle()
    assert (beat.sent, beat.jobs.state("report").requested) == ([1], False)


@pytest.mark.shows("L26")
def test_requested_run_has_the_signal_mask_of_the_application(beat: Beat) -> None:
    masks = []
    beat.entries[0] = beat.entries[0]._replace(run=lambda: masks.append(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
    beat.settle()
    beat.jobs.run_now("report")
    beat.settle()
    assert masks == [signal.pthread_sigmask(signal.SIG_BLOCK, ())]


def test_readded_entry_stays_paused_and_does_not_repeat_request(beat: Beat) -> None:
    beat.jobs.pause("report")
    beat.jobs.run_now("report")
    beat.settle()
    entry = beat.entries.pop()
    beat.settle()
    assert beat.jobs.names() == []
    beat.entries.append(entry)
    beat.settle()
    assert (beat.sent, beat.jobs.state("report").paused) == ([1], True)


def test_send_failures_are_reported_with_passwords_masked_until_success(beat: Beat) -> None:
    times = [datetime.now(timezone.utc) - timedelta(seconds=ago) for ago in (3, 2, 1)]
    for time in times[:2]:
        beat.listing.note("report", time, time, OSError("redis://user:secret@broker is down"), "sent")
    beat.settle()
    assert [each.message for each in beat.jobs.problems()] == [
        "The last 2 runs failed: OSError: redis://user:***@broker is down"
    ]
    beat.listing.note("report", times[2], times[2], None, "sent")
    beat.settle()
    assert beat.jobs.problems() == []
    assert [run.outcome for run in beat.jobs.state("report").runs] == ["sent", "failed", "failed"]
