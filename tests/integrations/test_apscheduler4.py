"""APScheduler 4 with several schedulers on one data store. It cannot be installed beside version 3: run ``tox -e apscheduler4``."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest

import tenure
from tenure.cluster.client import AsyncRecords
from tests.cli.support_cli import environ
from tests.integrations.support import run_page
from tests.support import eventually
from tests.support_cluster import NodeGroup

pytest.importorskip("apscheduler.datastores", reason="needs APScheduler 4: tox -e apscheduler4")

from apscheduler import AsyncScheduler, Scheduler
from apscheduler.datastores.sqlalchemy import SQLAlchemyDataStore
from apscheduler.triggers.date import DateTrigger

from tenure.integrations import apscheduler4

Open = Callable[[], Any]


def note(file: Path) -> None:
    with file.open("a") as opened:
        opened.write(f"{os.getpid()}\n")


def lines(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []


def store_in(directory: Path, coordinator: Any) -> Any:
    return apscheduler4.LeaderDataStore(SQLAlchemyDataStore(f"sqlite:///{directory}/jobs.sqlite"), coordinator=coordinator, refresh=0.1)


@pytest.fixture
def open_scheduler(tenure_local: tenure.Coordinator, tmp_path: Path) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda: stack.enter_context(Scheduler(store_in(tmp_path, tenure_local)))


def test_each_time_runs_once_while_leaders_are_killed_and_another_process_adds_a_job(
    tenure_group: NodeGroup, open_scheduler: Open, tmp_path: Path
) -> None:
    tenure_group.start()
    ticks, processes = tmp_path / "ticks", []
    with ExitStack() as stack:
        for fatal_step in ("queued", "taken", "working", "none"):
            command = [sys.executable, "-m", "tests.integrations.program_apscheduler4", tenure_group.endpoints, fatal_step]
            process = subprocess.Popen(command, cwd=tmp_path, env=environ(), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
            assert process.stdout is not None
            assert process.stdout.readline() == b"started\n"
        *victims, last = processes
        assert [victim.wait(20) for victim in victims] == [-signal.SIGKILL] * 3
        eventually(lambda: ticks.read_text().count(f" {last.pid}\n") >= 3, 20.0, "the last process goes on")
        open_scheduler().add_job(os.mkdir, args=[tmp_path / "added"])
        eventually((tmp_path / "added").exists, 10.0, "the leader runs the job")
    numbers = [int(line.split()[0]) for line in lines(ticks)]
    assert numbers == list(range(len(numbers)))


def test_an_idle_leader_runs_what_another_scheduler_adds_and_leaves_no_record(
    open_scheduler: Open, tenure_local: tenure.Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, leader, file = open_scheduler(), open_scheduler(), tmp_path / "ran"
    leader.start_in_background()
    eventually(lambda: leader.data_store.is_leader, 10.0, "the scheduler that runs leads")
    other.add_job(note, args=[file])
    eventually(lambda: len(lines(file)) == 1, 10.0, "the job runs")
    other.add_schedule(note, DateTrigger(datetime.now(timezone.utc)), args=[file])
    eventually(lambda: len(lines(file)) == 2, 10.0, "the schedule runs")
    assert len(list(tenure_local.records.list())) == 2
    monkeypatch.setattr(apscheduler4, "KEEP_S", 0.0)
    monkeypatch.setattr(apscheduler4, "SWEEP_EVERY_S", 0.0)
    eventually(lambda: not list(tenure_local.records.list()), 10.0, "the records are deleted")


def test_a_scheduler_that_stops_gives_the_name_back(open_scheduler: Open) -> None:
    first, second = open_scheduler(), open_scheduler()
    first.start_in_background()
    eventually(lambda: first.data_store.is_leader, 10.0, "the first leads")
    second.start_in_background()
    first.stop()
    eventually(lambda: second.data_store.is_leader, 10.0, "the second leads")


def test_a_job_runs_once_although_the_reply_to_its_record_was_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put = AsyncRecords.put

    async def put_without_reply(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        await put(*arguments, **options)
        raise tenure.Indeterminate("the reply was lost")

    async def main() -> None:
        async with tenure.aio.local() as coordinator, AsyncScheduler(store_in(tmp_path, coordinator)) as scheduler:
            await scheduler.start_in_background()
            await asyncio.wait_for(scheduler.run_job(note, args=[tmp_path / "ran"]), 10)

    monkeypatch.setattr(AsyncRecords, "put", put_without_reply)
    asyncio.run(main())
    assert len(lines(tmp_path / "ran")) == 1


def test_the_program_of_the_page_runs(tenure_group: NodeGroup, tmp_path: Path) -> None:
    tenure_group.start()
    with tenure.connect(tenure_group.endpoints) as coordinator:
        eventually(lambda: coordinator.state("apscheduler4").leader is None, 10.0, "no killed process has the name")
    assert run_page("docs/integrations/apscheduler4.md", tenure_group, tmp_path).count("report written\n") >= 2
