"""Procrastinate with an asyncio task, which is faster than its synchronous tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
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

        def submit(number: int) -> None:
            locked = app.configure_task("task", lock=setting.customer(number)) if setting.load.customers else task
            locked.defer(number=number)

        def submit_many(numbers: Sequence[int]) -> None:
            if not setting.load.customers:
                task.batch_defer(*({"number": number} for number in numbers))
                return
            jobs = [
                app.configure_task("task", lock=setting.customer(each)).make_new_job(number=each) for each in numbers
            ]
            app.job_manager.batch_defer_jobs(jobs)

        yield Client(submit, submit_many, is_drained)


def work(setting: Setting, ready: Callable[[], object]) -> None:
    async def task(number: int) -> None:
        await asyncio.sleep(setting.started(number))

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=setting.url))
    app.task(name="task")(task)
    ready()
    app.run_worker(**setting.limit("concurrency"))
