"""Tests that schedules survive crashes, lost leases and outages without starting any scheduled run twice."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import subprocess
import sys
import threading
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.core.backend import Write
from tenure.jobs.model.states import WORKER_LOST
from tenure.jobs.storage.access import BackendAccess
from tenure.testing import Crash, FakeCoordinator, JobDriver
from tests.electors.support_tasks import waiting
from tests.jobs.support_jobs import Killed, before_write
from tests.jobs.support_schedules import (
    FORMS,
    NEVER,
    PATIENCE_S,
    PERIOD,
    Timeline,
    advance_until,
    in_event_loop,
    outcomes,
    periodic,
    problem_ids,
    serving,
)
from tests.support import eventually
from tests.support.losses import declare_restore


def fail_one_write(monkeypatch: pytest.MonkeyPatch, number: int, applied: bool, error: BaseException) -> list[str]:
    """Raise ``error`` before or after the write with index ``number``. The returned list receives that write's key."""
    real, numbers, failed = BackendAccess._write, itertools.count(), list[str]()

    async def write(self: BackendAccess, write: Write) -> Any:
        if next(numbers) != number:
            return await real(self, write)
        failed.append(write.key.decode())
        if applied:
            await real(self, write)
        raise error

    monkeypatch.setattr(BackendAccess, "_write", write)
    return failed


@pytest.mark.shows("E6")
@pytest.mark.parametrize("applied", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("fault", ["kill", "no answer"])
def test_fault_at_any_write_neither_repeats_nor_hides_scheduled_run(fault: str, applied: bool) -> None:
    error = Killed() if fault == "kill" else tenure.Indeterminate("the write got no answer", "read it")
    for number in itertools.count():
        with FakeCoordinator() as fake, pytest.MonkeyPatch.context() as patch:
            times = Timeline(fake)
            with JobDriver(times.periodic()) as driver:
                fake.clock.advance(PERIOD)
                failed = fail_one_write(patch, number, applied, error)
                with contextlib.suppress(Killed, tenure.Indeterminate):
                    driver.advance(0)
                patch.undo()
                fake.clock.advance(0)
                driver.advance(PERIOD)
                state = fake.jobs.state("job")
                recorded = {times.number(run.due): run.outcome for run in state.runs}
                assert times.ran in ([1, 2], [2]), failed
                assert recorded in ({1: "failed", 2: "completed"}, dict.fromkeys([1, *times.ran], "completed")), failed
                assert times.ran == [1, 2] or (fault, recorded[1]) == ("kill", "failed"), failed
                assert (state.open, state.skipped, problem_ids(fake)) == (0, (), []), failed
        if not failed:
            break
    assert number > 4


def test_killed_run_is_reported_until_next_run_succeeds(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic(), Crash("end")) as driver:
        driver.advance(PERIOD)
        state = tenure_fake.jobs.state("job")
        assert (outcomes(tenure_fake), state.open, problem_ids(tenure_fake)) == (["failed"], 0, ["job:failed"])
        assert state.error == WORKER_LOST
        driver.advance(PERIOD)
        assert (times.ran, problem_ids(tenure_fake)) == ([1, 2], [])


KILLED_IN_ITS_RUN = f"""
import os, signal, sys, tenure
with tenure.connect(sys.argv[1]) as coordinator:
    schedule = tenure.scheduled(coordinator, "job", cron="{NEVER}", lease_time=5)
    with schedule(lambda due: os.kill(os.getpid(), signal.SIGKILL)):
        coordinator.jobs.run_now("job")
        signal.pause()
"""


def test_run_of_a_killed_process_is_unknown_until_another_worker_records_its_failure(tmp_path: Path) -> None:
    url, ran = f"sqlite:///{tmp_path}/leases.db", list[datetime]()
    with subprocess.Popen([sys.executable, "-c", KILLED_IN_ITS_RUN, url]) as victim:
        assert victim.wait() == -signal.SIGKILL
    with tenure.connect(url) as coordinator:
        eventually(lambda: outcomes(coordinator) == ["unknown"], PATIENCE_S)
        with periodic(coordinator, "schedule", ran.append, cron=NEVER):
            eventually(lambda: problem_ids(coordinator) == ["job:failed"], PATIENCE_S)
            (run,) = coordinator.jobs.state("job").runs
    assert (run.outcome, run.node_id.rpartition(":")[2], ran) == ("failed", str(victim.pid), [])


def test_scheduled_run_starts_after_previous_holders_lease_expires(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with times.periodic():
        eventually(lambda: tenure_fake.jobs.state("job").workers, PATIENCE_S)
        # This lease is never renewed, like the lease of a dead process.
        assert tenure_fake.acquire("job", lease_time=PERIOD + 2, auto_extend=False)
        tenure_fake.clock.advance(PERIOD + 1)
        assert times.ran == []
        advance_until(tenure_fake, lambda: times.ran)
    assert times.ran == [1]


@pytest.mark.shows("A2")
@pytest.mark.parametrize(("write", "ran"), [(b'"newest"', [1, 2]), (b'"running"', [2])], ids=["cursor", "claim"])
def test_function_does_not_begin_under_a_lease_that_was_lost_during_a_write(
    tenure_fake: FakeCoordinator, write: bytes, ran: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    times, losses = Timeline(tenure_fake), list[int]()

    def work(due: datetime) -> None:
        assert not tenure.assert_leader().lost.is_set()
        times.note(due)

    with JobDriver(times.periodic(function=work)) as driver:
        before_write(monkeypatch, lambda _, value: write in value, lambda: losses.append(tenure_fake.lose("job")))
        driver.advance(PERIOD)
        driver.advance(0)
        driver.advance(PERIOD)
    assert (losses, times.ran) == ([1], ran)
    assert outcomes(tenure_fake) == ["completed" if 1 in ran else "failed", "completed"]


def test_coroutine_is_cancelled_when_its_lease_is_lost() -> None:
    began, ended = threading.Event(), list[str]()
    with FakeCoordinator(real_time=True) as fake:

        @tenure.scheduled(fake, "job", cron=NEVER)
        async def work(due: datetime) -> None:
            if not began.is_set():
                began.set()
                try:
                    await waiting()
                except asyncio.CancelledError:
                    ended.append("cancelled")
                    raise

        with in_event_loop(work):
            fake.jobs.run_now("job")
            assert began.wait(PATIENCE_S)
            assert fake.lose("job") == 1
            eventually(lambda: outcomes(fake) == ["failed"], PATIENCE_S)
            assert (ended, "lease was lost" in str(fake.jobs.state("job").error)) == (["cancelled"], True)
            fake.jobs.run_now("job")
            eventually(lambda: outcomes(fake) == ["failed", "completed"], PATIENCE_S)


@FORMS
@pytest.mark.parametrize("begins", ["before the start", "later"])
def test_run_due_during_outage_starts_afterwards(
    tenure_fake: FakeCoordinator, form: str, begins: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tenure")
    times = Timeline(tenure_fake)
    with contextlib.ExitStack() as stack:
        schedule = serving(form, tenure_fake, times.note, every=PERIOD)
        if begins == "later":
            stack.enter_context(schedule)
            eventually(lambda: tenure_fake.jobs.state("job").workers, PATIENCE_S)
        with tenure_fake.outage():
            if begins != "later":
                stack.enter_context(schedule)
            tenure_fake.clock.advance(PERIOD + 1)
            eventually(lambda: "job.retry name=job" in caplog.text, PATIENCE_S)
            assert times.ran == []
        advance_until(tenure_fake, lambda: outcomes(tenure_fake) == ["completed"], 0.02)
    assert times.ran == [1]


def test_schedule_continues_when_a_foreign_record_is_deleted(
    tenure_fake: FakeCoordinator, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[datetime] = []
    tenure_fake.records.put("job/cursor/job", b"mine")
    with periodic(tenure_fake, "schedule", ran.append, every=1):
        eventually(lambda: "not written by a job" in caplog.text, PATIENCE_S)
        assert (problem_ids(tenure_fake), ran) == (["job:unreadable"], [])
        tenure_fake.records.delete("job/cursor/job")
        advance_until(tenure_fake, lambda: ran, 0.1)


def test_success_after_a_lost_lease_corrects_the_failure(tenure_fake: FakeCoordinator) -> None:
    times, seen = Timeline(tenure_fake), list[object]()

    def outlasts_its_lease(due: datetime) -> None:
        for lease in list(tenure_fake.leases()):
            tenure_fake.lose(lease.name)
        other.advance(0)
        seen.extend([outcomes(tenure_fake), problem_ids(tenure_fake)])

    with JobDriver(times.periodic(function=outlasts_its_lease)) as driver, JobDriver(times.periodic()) as other:
        driver.advance(PERIOD)
        assert seen == [["failed"], ["job:failed"]]
        assert (outcomes(tenure_fake), problem_ids(tenure_fake), times.ran) == (["completed"], [], [])


def test_lost_cursor_skips_only_earlier_runs(tenure_fake: FakeCoordinator) -> None:
    times = Timeline(tenure_fake)
    with JobDriver(times.periodic()) as driver:
        driver.advance(PERIOD)
        tenure_fake.clock.advance(PERIOD)
        tenure_fake.records.delete("job/cursor/job")
        declare_restore(tenure_fake.jobs)
        driver.advance(0)
        assert (times.skipped(), problem_ids(tenure_fake)) == ([(1, 2, "lost_writes")], [])
        tenure_fake.records.delete("job/cursor/job")
        declare_restore(tenure_fake.jobs, 2001)
        # The next time passes during the grace period.
        tenure_fake.clock.advance(PERIOD)
        driver.advance(0)
        assert (times.ran, problem_ids(tenure_fake)) == ([1, 3], [])
