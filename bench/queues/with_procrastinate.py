"""Procrastinate with an asyncio task, which is faster than its synchronous tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import procrastinate

from bench.queues.setting import Client, Setting


@contextmanager
def client(setting: Setting) -> Iterator[Client]:
    app = procrastinate.App(connector=procrastinate.SyncPsycopgConnector(conninfo=setting.url))
    unfinished = "SELECT 1 FROM procrastinate_jobs WHERE status <> 'succeeded'"
    with app.open(), setting.finds_nothing(unfinished) as is_drained:
        app.schema_manager.apply_schema()
        task = app.configure_task("task")
        yield Client(
            lambda number: task.defer(number=number),
            lambda numbers: task.batch_defer(*({"number": number} for number in numbers)),
            is_drained,
        )


def work(setting: Setting, ready: Callable[[], object]) -> None:
    async def task(number: int) -> None:
        await asyncio.sleep(setting.started(number))

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=setting.url))
    app.task(name="task")(task)
    ready()
    app.run_worker(**setting.limit("concurrency"))
