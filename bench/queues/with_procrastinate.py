"""Procrastinate with an asyncio task, which is faster than its synchronous tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import procrastinate

from bench.queues.setting import Setting


@contextmanager
def submitter(setting: Setting) -> Iterator[Callable[[int], object]]:
    app = procrastinate.App(connector=procrastinate.SyncPsycopgConnector(conninfo=setting.url))
    with app.open():
        app.schema_manager.apply_schema()
        task = app.configure_task("task")
        yield lambda number: task.defer(number=number)


def work(setting: Setting) -> None:
    async def task(number: int) -> None:
        await asyncio.sleep(setting.started(number))

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=setting.url))
    app.task(name="task")(task)
    app.run_worker(**setting.limit("concurrency"))
