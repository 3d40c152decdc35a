"""DBOS with a workflow on a queue, without Conductor."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dbos import DBOS, DBOSClient

from bench.queues.setting import Setting

VERSION = "1"


def configure(setting: Setting) -> None:
    DBOS(
        config={
            "name": "queues",
            "system_database_url": setting.url,
            "application_version": VERSION,
            "executor_id": f"worker-{os.getpid()}",
            "log_level": "ERROR",
        }
    )


@contextmanager
def submitter(setting: Setting) -> Iterator[Callable[[int], object]]:
    # Launching creates the tables.
    configure(setting)
    DBOS.launch()
    DBOS.destroy()
    client = DBOSClient(system_database_url=setting.url)
    try:
        yield lambda number: client.enqueue({"workflow_name": "task", "queue_name": "tasks"}, number)
    finally:
        client.destroy()


def work(setting: Setting) -> None:
    def task(number: int) -> None:
        setting.execute(number)

    configure(setting)
    DBOS.workflow(name="task")(task)
    DBOS.launch()
    DBOS.register_queue("tasks", **setting.limit("worker_concurrency"))
    threading.Event().wait()
