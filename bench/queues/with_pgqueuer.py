"""pgqueuer with asyncpg, running on uvloop as its own ``pgq run`` command does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import asyncpg
import uvloop
from pgqueuer import AsyncpgDriver, Queries, QueueManager

from bench.queues.setting import Client, Setting


@contextmanager
def client(setting: Setting) -> Iterator[Client]:
    with closing(uvloop.new_event_loop()) as loop:
        connection = loop.run_until_complete(asyncpg.connect(setting.url))
        try:
            queries = Queries(AsyncpgDriver(connection))
            loop.run_until_complete(queries.install())

            def submit(number: int) -> None:
                loop.run_until_complete(queries.enqueue("task", b"%d" % number))

            def submit_many(numbers: Sequence[int]) -> None:
                payloads = [b"%d" % number for number in numbers]
                loop.run_until_complete(queries.enqueue(["task"] * len(numbers), payloads, [0] * len(numbers)))

            with setting.finds_nothing("SELECT 1 FROM pgqueuer") as is_drained:
                yield Client(submit, submit_many, is_drained)
        finally:
            loop.run_until_complete(connection.close())


def work(setting: Setting, ready: Callable[[], object]) -> None:
    async def task(job: Any) -> None:
        await asyncio.sleep(setting.started(int(job.payload)))

    async def serve() -> None:
        manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(setting.url))))
        manager.entrypoint("task")(task)
        # pgqueuer requires the concurrency limit to be at least twice the batch size.
        limit = setting.load.concurrency
        batches = {} if limit is None else {"batch_size": min(10, limit // 2)}
        ready()
        await manager.run(**setting.limit("max_concurrent_tasks"), **batches)

    uvloop.run(serve())
