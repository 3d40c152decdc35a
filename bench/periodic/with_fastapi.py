"""A FastAPI application that runs periodic work in its lifespan, under several uvicorn workers.

Without a lock, every worker does the work. With the Redis lock, only the holder does, and it extends the lock each
time. With tenure, the work is a schedule.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime

from fastapi import FastAPI

from bench.periodic.jobs import BEGIN_S, EVERY_S, FORM, JOBS, LEASE_S, NODES, REDIS, started, work
from tenure.integrations.starlette import Tenure

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")


async def next_time() -> float:
    """Sleep until the next multiple of the interval."""
    due = (time.time() // EVERY_S + 1) * EVERY_S
    await asyncio.sleep(due - time.time())
    return due


async def work_for(due: float) -> None:
    await asyncio.to_thread(work, round((due - BEGIN_S) / EVERY_S) % JOBS)


async def alone() -> None:
    while True:
        await work_for(await next_time())


async def locked() -> None:
    from redis.asyncio import Redis
    from redis.exceptions import LockError

    redis = Redis.from_url(REDIS)
    while True:
        try:
            async with redis.lock("periodic", timeout=LEASE_S) as lock:
                while True:
                    due = await next_time()
                    await lock.reacquire()
                    await work_for(due)
        except LockError:
            continue


jobs = Tenure(NODES)


@jobs.scheduled("periodic", every=EVERY_S, catch_up="all", lease_time=LEASE_S)
async def periodic(due: datetime) -> None:
    await work_for(due.timestamp())


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    started()
    if FORM.startswith("tenure"):
        async with jobs.lifespan(app):
            yield
    else:
        task = asyncio.create_task(alone() if FORM == "alone" else locked())
        yield
        task.cancel()


app = FastAPI(lifespan=lifespan)
