"""One of several APScheduler processes that share a job store. Each run appends a line to a file.

The arguments are the node addresses, the database path, the output file, ``background`` or ``asyncio``, and the
interval in seconds.
"""

from __future__ import annotations

import asyncio
import os
import sys
from typing import Any

from apscheduler.events import EVENT_JOB_EXECUTED

import tenure
from tenure.integrations.apscheduler import AsyncIOScheduler, BackgroundScheduler

NODES, DATABASE, FILE, KIND, EVERY = sys.argv[1:]


def tick() -> None:
    """Do nothing, because only a listener is told the scheduled time."""


def note(event: Any) -> None:
    if event.job_id == "tick":
        with open(FILE, "a", encoding="utf-8") as file:
            file.write(f"{event.scheduled_run_time.timestamp()} {os.getpid()}\n")


def added() -> None:
    with open(FILE + ".added", "a", encoding="utf-8") as file:
        file.write(f"{os.getpid()}\n")


def print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


async def tick_in_a_task() -> None:
    tick()


def schedule(scheduler: BackgroundScheduler | AsyncIOScheduler, job: object) -> None:
    scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{DATABASE}", engine_options={"connect_args": {"timeout": 30}})
    scheduler.add_listener(note, EVENT_JOB_EXECUTED)
    scheduler.start()
    scheduler.add_job(job, "interval", seconds=float(EVERY), id="tick", replace_existing=True, coalesce=False)
    print_line(str(os.getpid()))


def background() -> None:
    with tenure.connect(NODES) as coordinator:
        scheduler = BackgroundScheduler(coordinator=coordinator, timezone="UTC")
        schedule(scheduler, tick)
        for _ in sys.stdin:
            scheduler.add_job(added, "date", id="added", misfire_grace_time=None)
            print_line("added by leader" if scheduler.is_leader else "added by follower")
        scheduler.shutdown()


async def tasks() -> None:
    async with await tenure.aio.connect(NODES) as coordinator:
        scheduler = AsyncIOScheduler(coordinator=coordinator.blocking, timezone="UTC")
        schedule(scheduler, tick_in_a_task)
        await asyncio.to_thread(sys.stdin.read)
        scheduler.shutdown()


if __name__ == "__main__":
    background() if KIND == "background" else asyncio.run(tasks())
