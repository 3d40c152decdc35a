"""One of several processes on one data store of APScheduler 4. Each run writes its number into the file ``ticks``.

Arguments: the nodes, and the step at which the process kills itself. The process without such a step adds the schedule.
"""

from __future__ import annotations

import os
import signal
import sys
from datetime import datetime, timedelta
from typing import Any

from apscheduler import CoalescePolicy, Scheduler, current_job
from apscheduler.datastores.sqlalchemy import SQLAlchemyDataStore
from apscheduler.triggers.interval import IntervalTrigger

import tenure
from tenure.integrations.apscheduler4 import LeaderDataStore

NODES, FATAL_STEP = sys.argv[1:]
EVERY = timedelta(seconds=0.25)
ran: list[int] = []


def step(name: str) -> None:
    if name == FATAL_STEP and ran:
        os.kill(os.getpid(), signal.SIGKILL)


def tick(first: datetime) -> None:
    ran.append(round((current_job.get().original_scheduled_time - first) / EVERY))
    with open("ticks", "a", encoding="utf-8") as file:
        file.write(f"{ran[-1]} {os.getpid()}\n")
    step("working")


class Wrapper(LeaderDataStore):
    async def release_schedules(self, scheduler_id: str, results: Any) -> None:
        if results and FATAL_STEP == "queued" and ran:
            # The jobs run, and the schedule never learns of it.
            while await self.get_jobs():
                continue
            step("queued")
        await super().release_schedules(scheduler_id, results)


class Store(SQLAlchemyDataStore):  # type: ignore[misc]
    async def acquire_jobs(self, *arguments: Any) -> Any:
        if jobs := await super().acquire_jobs(*arguments):
            step("taken")
        return jobs


with tenure.connect(NODES) as coordinator, Scheduler(Wrapper(Store("sqlite:///jobs.sqlite"), coordinator=coordinator)) as scheduler:
    if FATAL_STEP == "none":
        trigger = IntervalTrigger(seconds=EVERY.total_seconds())
        scheduler.add_schedule(tick, trigger, id="tick", args=[trigger.start_time], coalesce=CoalescePolicy.all, max_jitter=0.1)
    scheduler.start_in_background()
    os.write(1, b"started\n")
    sys.stdin.read()
