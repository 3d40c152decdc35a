"""Tests that APScheduler instances sharing a job store execute each run once, even when the leader is killed."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

import tenure
from tenure.core.limits import SCHEDULER_RECORDS
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.integrations.support import lose_a_reply, run_documented_example
from tests.support import eventually
from tests.support.nodes import NodeGroup
from tests.testing.support_plugin import run_pytest

pytest.importorskip("apscheduler")
pytest.importorskip("sqlalchemy")

EVERY_S = 0.25
# By default, APScheduler skips a run that is one second late.
PATIENT = {"misfire_grace_time": None}


class Processes:
    """The processes that share a job store."""

    def __init__(self, group: NodeGroup, directory: Path, kind: str) -> None:
        self.file = directory / "ticks"
        self._arguments = [group.endpoints, str(directory / "jobs.sqlite"), str(self.file), kind, str(EVERY_S)]
        self.running: dict[int, subprocess.Popen[str]] = {}

    def start(self) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.integrations.program_apscheduler", *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environ(),
        )
        self.running[process.pid] = process
        assert process.stdout is not None
        assert int(process.stdout.readline()) == process.pid
        return process

    def ticks(self) -> list[tuple[float, int]]:
        """Return the scheduled time and pid of each run."""
        lines = self.file.read_text().splitlines() if self.file.exists() else []
        return [(float(at), int(pid)) for at, pid in map(str.split, lines)]

    def leader(self, since: int = 0) -> int:
        """Wait until there are more than ``since`` runs, and return the pid of the latest."""
        eventually(lambda: len(self.ticks()) > since, 60.0, "a job runs")
        return self.ticks()[-1][1]

    def close(self) -> None:
        for process in self.running.values():
            process.kill()
            process.communicate()


@pytest.fixture(params=["background", "asyncio"])
def processes(tenure_group: NodeGroup, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Processes]:
    tenure_group.start()
    made = Processes(tenure_group, tmp_path, request.param)
    yield made
    made.close()


@pytest.mark.parametrize("kills", [1, pytest.param(3, marks=pytest.mark.campaign)])
def test_each_run_executes_in_one_process_even_if_leader_is_killed(processes: Processes, kills: int) -> None:
    for _ in range(3):
        processes.start()
    for _ in range(kills):
        leader = processes.leader(since=len(processes.ticks()) + 5)
        killed = processes.running.pop(leader)
        killed.kill()
        killed.communicate()
        processes.start()
        processes.leader(since=len(processes.ticks()))
    processes.leader(since=len(processes.ticks()) + 5)
    ticks = processes.ticks()
    assert len({due for due, _ in ticks}) == len(ticks)
    leaders = [pid for pid, _ in itertools.groupby(pid for _, pid in ticks)]
    assert len(leaders) == kills + 1, "only a kill changes the leader"


def test_job_added_by_follower_is_run_by_leader(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    processes = Processes(tenure_group, tmp_path, "background")
    try:
        first = processes.start()
        assert processes.leader() == first.pid
        follower = processes.start()
        assert follower.stdin is not None
        assert follower.stdout is not None
        follower.stdin.write("add\n")
        follower.stdin.flush()
        assert follower.stdout.readline() == "added by follower\n"
        ran = Path(f"{processes.file}.added")
        eventually(ran.exists, 10.0, "the leader runs the job")
        assert ran.read_text().split() == [str(first.pid)]
    finally:
        with suppress(OSError):
            processes.close()


def test_finished_job_leaves_no_record(tmp_path: Path) -> None:
    """A backend can store only a limited number of records, and jobs would stop running at that limit."""
    from apscheduler.events import EVENT_JOB_EXECUTED

    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, job_defaults=PATIENT)
        ran: list[int] = []
        scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{tmp_path}/jobs.sqlite")
        scheduler.add_listener(ran.append, EVENT_JOB_EXECUTED)
        for _ in range(3):
            scheduler.add_job("os:getpid")
        scheduler.start()
        eventually(lambda: len(ran) == 3 and not scheduler.get_jobs(), 10.0, "all jobs have run")
        scheduler.shutdown()
        assert not list(coordinator.records.list())


def test_broken_job_store_or_missing_executor_does_not_block_other_jobs() -> None:
    from apscheduler.jobstores.memory import MemoryJobStore

    from tenure.integrations.apscheduler import BackgroundScheduler

    class Broken(MemoryJobStore):  # type: ignore[misc]
        def get_due_jobs(self, now: object) -> list[object]:
            raise OSError("no connection")

    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, refresh=0.05)
        ran: list[int] = []
        scheduler.add_jobstore(Broken(), "broken")
        scheduler.add_job(ran.append, "interval", args=[0], seconds=0.05, executor="missing", id="0")
        scheduler.add_job(ran.append, "interval", args=[1], seconds=0.05, id="1")
        scheduler.start()
        eventually(lambda: len(ran) > 5, 10.0, "the other job runs")
        scheduler.shutdown()
        assert set(ran) == {1}


ENDED = threading.Event()
NOTED: list[str] = []


def slow_job() -> None:
    ENDED.wait(20)


def note() -> None:
    NOTED.append("late")


def test_job_due_during_shutdown_is_left_to_next_leader(tmp_path: Path) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    def start() -> BackgroundScheduler:
        scheduler = BackgroundScheduler(coordinator=coordinator, refresh=20, job_defaults=PATIENT)
        scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{tmp_path}/jobs.sqlite")
        scheduler.start()
        return scheduler

    with tenure.local() as coordinator:
        first = start()
        first.add_job(slow_job, "date", id="slow")
        eventually(lambda: first.get_job("slow") is None, 10.0, "the job is dispatched")
        late = first.add_job(note, "date", run_date=datetime.now(timezone.utc) + timedelta(hours=1))
        closing = threading.Thread(target=first.shutdown)
        closing.start()
        eventually(lambda: not first.running, 10.0, "the shutdown has begun")
        # The job becomes due, which wakes the scheduler. Its own methods would wait for the shutdown.
        late.next_run_time = datetime.now(timezone.utc)
        first._jobstores["default"].update_job(late)
        first.wakeup()
        ENDED.set()
        closing.join()
        assert NOTED == []
        second = start()
        eventually(lambda: NOTED == ["late"], 10.0, "the next leader runs the job")
        second.shutdown()


def test_job_runs_once_when_reply_to_record_write_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    lose_a_reply(monkeypatch, 0)
    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, refresh=0.05)
        ran: list[int] = []
        scheduler.add_job(ran.append, "date", args=[1], id="once")
        scheduler.start()
        eventually(lambda: not scheduler.get_jobs(), 10.0, "no jobs remain")
        scheduler.shutdown()
        assert ran == [1]


@pytest.mark.shows("J14")
def test_job_in_memory_without_an_id_is_refused() -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match='id="report"'):
        BackgroundScheduler(coordinator=coordinator, job_defaults=PATIENT).add_job(print, "interval", hours=1)


@pytest.mark.shows("J16")
def test_only_a_running_scheduler_leads() -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator:
        paused, running = (BackgroundScheduler(coordinator=coordinator, job_defaults=PATIENT) for _ in range(2))
        paused.start(paused=True)
        running.start()
        eventually(lambda: running.is_leader, 10.0, "the running scheduler leads")
        assert not coordinator.state("apscheduler").waiting
        paused.resume()
        running.pause()
        eventually(lambda: paused.is_leader, 10.0, "the resumed scheduler leads")
        paused.shutdown()
        running.shutdown()


@pytest.mark.shows("J16")
@pytest.mark.parametrize("fault", ["get_due_jobs", "update_job", "submit_job"])
def test_leader_whose_store_or_executor_fails_steps_down(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    def broken(*arguments: object) -> None:
        # A leader does not step down while a job runs, and update_job is called right after one was submitted.
        eventually(lambda: not first._executors["default"]._instances.get("job"), 10.0, "the job has ended")
        raise OSError("no connection")

    with tenure.local() as coordinator:
        first, second = (BackgroundScheduler(coordinator=coordinator, refresh=0.05) for _ in range(2))
        first.add_job(int, "interval", seconds=0.05, id="job")
        first.start()
        eventually(lambda: first.is_leader, 10.0, "the first scheduler leads")
        second.start()
        eventually(lambda: coordinator.state("apscheduler").waiting, 10.0, "the second scheduler waits")
        monkeypatch.setattr((first._executors if fault == "submit_job" else first._jobstores)["default"], fault, broken)
        eventually(lambda: second.is_leader, 10.0, "the second scheduler leads")
        first.shutdown()
        second.shutdown()


@pytest.mark.parametrize("stop", ["pause", "shutdown"])
def test_lease_is_held_until_running_jobs_finish(stop: str) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    began, may_end = threading.Event(), threading.Event()
    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, job_defaults=PATIENT)
        scheduler.add_job(lambda: (began.set(), may_end.wait(20)), id="slow")  # type: ignore[func-returns-value]
        scheduler.start()
        assert began.wait(10)
        scheduler.pause() if stop == "pause" else scheduler.shutdown(wait=False)
        assert coordinator.acquire("apscheduler", wait_time=0.2) is None
        may_end.set()
        eventually(lambda: coordinator.state("apscheduler").leader is None, 10.0, "the lease is released")
        if scheduler.running:
            scheduler.shutdown()


def test_lease_is_held_for_job_not_yet_counted_by_executor() -> None:
    from apscheduler.executors.debug import DebugExecutor

    from tenure.integrations.apscheduler import BackgroundScheduler

    began, may_end = threading.Event(), threading.Event()

    def slow() -> None:
        began.set()
        may_end.wait(20)

    with tenure.local() as coordinator:
        # Executors count a job only after starting it. DebugExecutor runs it inline, so the job stays uncounted.
        scheduler = BackgroundScheduler(
            coordinator=coordinator, executors={"default": DebugExecutor()}, job_defaults=PATIENT
        )
        scheduler.add_job(slow, id="slow")
        scheduler.start()
        try:
            assert began.wait(10)
            scheduler.pause()
            assert coordinator.acquire("apscheduler", wait_time=0.5) is None
        finally:
            may_end.set()
            scheduler.shutdown()


@pytest.mark.shows("J15", "J16")
@pytest.mark.parametrize("trouble", ["store", "pause"])
@pytest.mark.parametrize("kind", ["BackgroundScheduler", "AsyncIOScheduler"])
def test_long_job_does_not_block_others_after_store_error_or_pause(
    kind: str, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tenure.integrations import apscheduler

    may_end = threading.Event()
    ran: list[int] = []

    def broken(now: object) -> None:
        monkeypatch.undo()
        raise OSError("no connection")

    async def main() -> None:
        scheduler = getattr(apscheduler, kind)(coordinator=coordinator, refresh=0.02, job_defaults=PATIENT)
        scheduler.add_job(may_end.wait, args=[60], id="slow")
        scheduler.add_job(ran.append, "interval", seconds=0.02, args=[1], id="quick")
        scheduler.start()
        try:
            await asyncio.to_thread(eventually, lambda: ran, 10.0, "both jobs run")
            if trouble == "store":
                monkeypatch.setattr(scheduler._jobstores["default"], "get_due_jobs", broken)
            else:
                scheduler.pause()
                scheduler.resume()
            ran.clear()
            await asyncio.to_thread(eventually, lambda: len(ran) > 5, 10.0, "the quick job goes on")
            scheduler.pause()
            assert not scheduler.is_leader
            may_end.set()
            await asyncio.to_thread(
                eventually, lambda: coordinator.state("apscheduler").leader is None, 10.0, "the lease is released"
            )
        finally:
            may_end.set()
            scheduler.shutdown()

    with tenure.local() as coordinator:
        asyncio.run(main())


def test_claimed_but_undispatched_run_goes_to_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    lose_a_reply(monkeypatch, 0)
    ran: list[int] = []
    with tenure.local() as coordinator:
        first, second = (
            BackgroundScheduler(coordinator=coordinator, refresh=20, job_defaults=PATIENT) for _ in range(2)
        )
        first.add_job(ran.append, args=[1], id="once")
        second.add_job(
            ran.append,
            args=[2],
            id="once",
            next_run_time=first.get_job("once").trigger.run_date,
        )
        first.start()
        eventually(lambda: list(coordinator.records.list(SCHEDULER_RECORDS)), 10.0, "the run is recorded")
        first.shutdown()
        second.start()
        eventually(lambda: not second.get_jobs(), 10.0, "no jobs remain")
        second.shutdown()
        assert len(ran) == 1


def test_documented_example_runs(tmp_path: Path) -> None:
    run_documented_example("docs/task-queues.md", "reports", tmp_path, "report written")


def test_documented_unit_test_passes(tmp_path: Path) -> None:
    result = run_pytest(
        tmp_path, {f"{name}.py": text for name, text in examples("docs/task-queues.md", "## APScheduler").items()}
    )
    assert "1 passed" in result.stdout, result.stdout + result.stderr


def test_record_of_a_removed_job_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations import apscheduler

    with tenure.local() as coordinator:
        scheduler = apscheduler.BackgroundScheduler(coordinator=coordinator, refresh=0.05)
        scheduler.add_jobstore("sqlalchemy", "shared", url=f"sqlite:///{tmp_path}/jobs.sqlite")
        for store in ("default", "shared"):
            scheduler.add_job("os:getpid", "interval", seconds=0.05, id="job", jobstore=store)
        scheduler.start()
        eventually(lambda: len(list(coordinator.records.list(SCHEDULER_RECORDS))) == 2, 10.0, "both jobs have run")
        scheduler.remove_all_jobs()
        monkeypatch.setattr(apscheduler, "SWEEP_S", 0.1)
        # The in-memory job's record must stay, because other processes may still have their own copy of that job.
        eventually(
            lambda: len(list(coordinator.records.list(SCHEDULER_RECORDS))) == 1,
            10.0,
            "the record of the shared job is gone",
        )
        scheduler.shutdown()


FORKED = """
import os, sys, tenure
from tenure.integrations.apscheduler import BackgroundScheduler
from tests.support import eventually

scheduler = BackgroundScheduler(coordinator=tenure.connect(sys.argv[1]))
scheduler.start()
eventually(lambda: scheduler.is_leader, 20.0, "the master leads")
if not os.fork():
    scheduler.shutdown()
    print("the worker has stopped")
    sys.exit()
os.wait()
print(scheduler.is_leader)
scheduler.shutdown()
"""


@pytest.mark.shows("J15")
def test_forked_worker_can_shut_down_the_scheduler_of_its_master(tenure_group: NodeGroup) -> None:
    tenure_group.start()
    printed = subprocess.check_output(
        [sys.executable, "-c", FORKED, tenure_group.endpoints], env=environ(), text=True, timeout=90
    )
    assert printed == "the worker has stopped\nTrue\n"


def test_apscheduler_without_process_jobs_method_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without ``_process_jobs`` to override, every process would dispatch the jobs."""
    from tenure.integrations.apscheduler import BackgroundScheduler

    monkeypatch.delattr("apscheduler.schedulers.base.BaseScheduler._process_jobs")
    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match="version of APScheduler"):
        BackgroundScheduler(coordinator=coordinator, job_defaults=PATIENT)
