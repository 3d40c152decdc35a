"""pgqueuer with asyncpg, running on uvloop as its own ``pgq run`` command does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import asyncpg
import uvloop
from pgqueuer import AsyncpgDriver, Queries, QueueManager

from bench.queues.setting import Setting


@contextmanager
def submitter(setting: Setting) -> Iterator[Callable[[int], object]]:
    with closing(uvloop.new_event_loop()) as loop:
        connection = loop.run_until_complete(asyncpg.connect(setting.url))
        try:
            queries = Queries(AsyncpgDriver(connection))
            loop.run_until_complete(queries.install())
            yield lambda number: loop.run_until_complete(queries.enqueue("task", b"%d" % number))
        finally:
            loop.run_until_complete(connection.close())


def work(setting: Setting) -> None:
    async def task(job: Any) -> None:
        await asyncio.sleep(setting.started(int(job.payload)))

    async def serve() -> None:
        manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(setting.url))))
        manager.entrypoint("task")(task)
        # pgqueuer requires the concurrency limit to be at least twice the batch size.
        batches = {} if setting.concurrency is None else {"batch_size": min(10, setting.concurrency // 2)}
        await manager.run(**setting.limit("max_concurrent_tasks"), **batches)

    uvloop.run(serve())
