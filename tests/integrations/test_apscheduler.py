"""APScheduler in several real processes on one job store, killed again and again: each run happens once."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path

import pytest

import tenure
from tests.cli.support_cli import environ
from tests.docs.markdown import examples
from tests.integrations.support import lose_a_reply, run_page
from tests.support import eventually
from tests.support_cluster import NodeGroup
from tests.testing.support_plugin import run_pytest

pytest.importorskip("apscheduler")
pytest.importorskip("sqlalchemy")

EVERY_S = 0.25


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
        assert process.stdout is not None
        assert int(process.stdout.readline()) == process.pid
        self.running[process.pid] = process
        return process

    def ticks(self) -> list[tuple[float, int]]:
        """When each run happened, and in which process."""
        lines = self.file.read_text().splitlines() if self.file.exists() else []
        return [(float(at), int(pid)) for at, pid in map(str.split, lines)]

    def leader(self, since: int = 0) -> int:
        """The process of the latest run, once there are more than ``since``."""
        eventually(lambda: len(self.ticks()) > since, 20.0, "a job runs")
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


@pytest.mark.parametrize("kills", [1, pytest.param(3, marks=pytest.mark.long)])
def test_each_time_runs_in_one_process_also_when_the_leader_is_killed(processes: Processes, kills: int) -> None:
    # Not the first run: on a busy machine the first leader begins late, and makes up for several times at once.
    began = time.time()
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
    assert len({pid for _, pid in ticks}) > kills
    # Two processes that both ran the job would leave two lines for one time.
    for (at, pid), (later, other) in itertools.pairwise(sorted(ticks)):
        assert pid == other or later - at > EVERY_S / 2, (at, pid, later, other)
    assert len(ticks) <= (ticks[-1][0] - began) / EVERY_S + 2


def test_a_job_that_another_process_adds_is_run_by_the_leader(tenure_group: NodeGroup, tmp_path: Path) -> None:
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
        eventually(ran.exists, 10.0, "the leader runs it")
        assert ran.read_text().split() == [str(first.pid)]
    finally:
        with suppress(OSError):
            processes.close()


def test_a_job_that_has_run_for_the_last_time_leaves_no_record(tmp_path: Path) -> None:
    """The nodes keep a limited number of records. Beyond it, no job would run any more."""
    from apscheduler.events import EVENT_JOB_EXECUTED

    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator)
        ran: list[int] = []
        scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{tmp_path}/jobs.sqlite")
        scheduler.add_listener(ran.append, EVENT_JOB_EXECUTED)
        for _ in range(3):
            scheduler.add_job("os:getpid")
        scheduler.start()
        eventually(lambda: len(ran) == 3 and not scheduler.get_jobs(), 10.0, "all have run")
        scheduler.shutdown()
        assert not list(coordinator.records.list())


def test_a_broken_job_store_and_a_job_without_its_executor_hold_up_no_other_job() -> None:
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
        eventually(lambda: len(ran) > 5, 5.0, "the other job runs")
        scheduler.shutdown()
        assert set(ran) == {1}


ENDED = threading.Event()
NOTED: list[str] = []


def last_a_while() -> None:
    ENDED.wait(20)


def note() -> None:
    NOTED.append("late")


def test_what_is_due_while_the_last_jobs_end_is_left_to_the_next_leader(tmp_path: Path) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    def start() -> BackgroundScheduler:
        scheduler = BackgroundScheduler(coordinator=coordinator, refresh=20)
        scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{tmp_path}/jobs.sqlite")
        scheduler.start()
        return scheduler

    with tenure.local() as coordinator:
        first = start()
        first.add_job(last_a_while, "date", id="slow")
        eventually(lambda: first.get_job("slow") is None, 10.0, "it was handed out")
        due = time.time() + 1
        first.add_job(note, "date", run_date=datetime.fromtimestamp(due, timezone.utc))
        eventually(lambda: time.time() > due - 0.5, 10.0, "the scheduler waits for that time")
        closing = threading.Thread(target=first.shutdown)
        closing.start()
        eventually(lambda: time.time() > due, 10.0, "the second job is due")
        ENDED.set()
        closing.join()
        assert NOTED == []
        second = start()
        eventually(lambda: NOTED == ["late"], 10.0, "the next leader runs it")
        second.shutdown()


def test_a_job_runs_once_although_the_reply_to_its_record_was_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    lose_a_reply(monkeypatch, 0)
    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, refresh=0.05)
        ran: list[int] = []
        scheduler.add_job(ran.append, "date", args=[1], id="once")
        scheduler.start()
        eventually(lambda: not scheduler.get_jobs(), 10.0, "it is over")
        scheduler.shutdown()
        assert ran == [1]


@pytest.mark.shows("J14")
def test_job_in_memory_without_an_id_is_refused() -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match='id="report"'):
        BackgroundScheduler(coordinator=coordinator).add_job(print, "interval", hours=1)


@pytest.mark.shows("J16")
def test_only_a_running_scheduler_leads() -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    with tenure.local() as coordinator:
        paused, running = (BackgroundScheduler(coordinator=coordinator) for _ in range(2))
        paused.start(paused=True)
        running.start()
        eventually(lambda: running.is_leader, 10.0, "the running one leads")
        assert not coordinator.state("apscheduler").waiting
        paused.resume()
        running.pause()
        eventually(lambda: paused.is_leader, 10.0, "the one that was resumed leads")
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
        eventually(lambda: first.is_leader, 10.0, "the first one leads")
        second.start()
        eventually(lambda: coordinator.state("apscheduler").waiting, 10.0, "the second one waits")
        monkeypatch.setattr((first._executors if fault == "submit_job" else first._jobstores)["default"], fault, broken)
        eventually(lambda: second.is_leader, 10.0, "the second one leads")
        first.shutdown()
        second.shutdown()


@pytest.mark.parametrize("stop", ["pause", "shutdown"])
def test_name_is_kept_until_the_running_jobs_have_ended(stop: str) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    began, may_end = threading.Event(), threading.Event()
    with tenure.local() as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator)
        scheduler.add_job(lambda: (began.set(), may_end.wait(20)), id="slow")  # type: ignore[func-returns-value]
        scheduler.start()
        assert began.wait(10)
        scheduler.pause() if stop == "pause" else scheduler.shutdown(wait=False)
        assert coordinator.acquire("apscheduler", wait_time=0.2) is None
        may_end.set()
        eventually(lambda: coordinator.state("apscheduler").leader is None, 10.0, "the name is released")
        if scheduler.running:
            scheduler.shutdown()


def test_name_is_kept_for_a_job_that_runs_before_its_executor_has_counted_it() -> None:
    from apscheduler.executors.debug import DebugExecutor

    from tenure.integrations.apscheduler import BackgroundScheduler

    began, may_end = threading.Event(), threading.Event()

    def slow() -> None:
        began.set()
        may_end.wait(20)

    with tenure.local() as coordinator:
        # Every executor counts a job after it has started it. This one does so only when the job has ended.
        scheduler = BackgroundScheduler(coordinator=coordinator, executors={"default": DebugExecutor()})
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
def test_long_job_holds_up_no_other_after_a_short_trouble(
    kind: str, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tenure.integrations import apscheduler

    may_end = threading.Event()
    ran: list[int] = []

    def broken(now: object) -> None:
        monkeypatch.undo()
        raise OSError("no connection")

    async def main() -> None:
        scheduler = getattr(apscheduler, kind)(coordinator=coordinator, refresh=0.02)
        scheduler.add_job(may_end.wait, args=[20], id="slow")
        scheduler.add_job(ran.append, "interval", seconds=0.02, args=[1], id="quick")
        scheduler.start()
        try:
            await asyncio.to_thread(eventually, lambda: ran, 5.0, "both jobs run")
            if trouble == "store":
                monkeypatch.setattr(scheduler._jobstores["default"], "get_due_jobs", broken)
            else:
                scheduler.pause()
                scheduler.resume()
            ran.clear()
            await asyncio.to_thread(eventually, lambda: len(ran) > 5, 5.0, "the quick job goes on")
            scheduler.pause()
            assert not scheduler.is_leader
            may_end.set()
            await asyncio.to_thread(
                eventually, lambda: coordinator.state("apscheduler").leader is None, 5.0, "the name is released"
            )
        finally:
            may_end.set()
            scheduler.shutdown()

    with tenure.local() as coordinator:
        asyncio.run(main())


def test_run_that_was_claimed_but_not_handed_out_goes_to_the_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    from tenure.integrations.apscheduler import BackgroundScheduler

    lose_a_reply(monkeypatch, 0)
    ran: list[int] = []
    with tenure.local() as coordinator:
        first, second = (BackgroundScheduler(coordinator=coordinator, refresh=20) for _ in range(2))
        first.add_job(ran.append, args=[1], id="once")
        second.add_job(
            ran.append,
            args=[2],
            id="once",
            misfire_grace_time=None,
            next_run_time=first.get_job("once").trigger.run_date,
        )
        first.start()
        eventually(lambda: list(coordinator.records.list("apscheduler/")), 10.0, "the run is written down")
        first.shutdown()
        second.start()
        eventually(lambda: not second.get_jobs(), 10.0, "it is over")
        second.shutdown()
        assert len(ran) == 1


def test_the_program_of_the_page_runs(tmp_path: Path) -> None:
    run_page("docs/integrations/apscheduler.md", tmp_path, "report written")


def test_unit_test_of_the_page_passes(tmp_path: Path) -> None:
    result = run_pytest(
        tmp_path, {f"{name}.py": text for name, text in examples("docs/integrations/apscheduler.md").items()}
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
        eventually(lambda: len(list(coordinator.records.list("apscheduler/"))) == 2, 10.0, "both have run")
        scheduler.remove_all_jobs()
        monkeypatch.setattr(apscheduler, "SWEEP_S", 0.1)
        # Other processes still have their copies of the job in memory.
        eventually(
            lambda: len(list(coordinator.records.list("apscheduler/"))) == 1,
            5.0,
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
        [sys.executable, "-c", FORKED, tenure_group.endpoints], env=environ(), text=True, timeout=30
    )
    assert printed == "the worker has stopped\nTrue\n"


def test_apscheduler_without_the_hook_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every process would hand out the jobs."""
    from tenure.integrations.apscheduler import BackgroundScheduler

    monkeypatch.delattr("apscheduler.schedulers.base.BaseScheduler._process_jobs")
    with tenure.local() as coordinator, pytest.raises(tenure.UsageError, match="release of APScheduler"):
        BackgroundScheduler(coordinator=coordinator)
