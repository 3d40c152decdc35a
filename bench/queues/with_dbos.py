"""DBOS with a workflow on a queue, without Conductor."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import sqlalchemy
from dbos import DBOS, DBOSClient, EnqueueOptions

from bench.queues.setting import Client, Setting

VERSION = "1"
TASK: EnqueueOptions = {"workflow_name": "task", "queue_name": "tasks"}
# With a concurrency limit, DBOS starts at most that many runs per poll, so its default of a second would cap its rate.
LIMITED_POLL_S = 0.005


def configure(url: str) -> None:
    DBOS(
        config={
            "name": "queues",
            "system_database_url": url,
            "application_version": VERSION,
            "executor_id": f"worker-{os.getpid()}",
            "log_level": "ERROR",
        }
    )


@contextmanager
def client(setting: Setting) -> Iterator[Client]:
    # Launching creates the tables.
    configure(setting.url)
    DBOS.launch()
    DBOS.destroy()
    dbos = DBOSClient(system_database_url=setting.url)
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(setting.url).set(drivername="postgresql+psycopg"))

    def options(number: int) -> EnqueueOptions:
        return {**TASK, "queue_partition_key": setting.customer(number)} if setting.load.customers else TASK

    def submit_many(numbers: Sequence[int]) -> None:
        # DBOS has no call for a batch, but its submits can share one transaction.
        with engine.begin() as connection:
            for number in numbers:
                dbos.enqueue_in_transaction(connection, options(number), number)

    try:
        with setting.finds_nothing("SELECT 1 FROM dbos.workflow_status WHERE status <> 'SUCCESS'") as is_drained:
            yield Client(lambda number: dbos.enqueue(options(number), number), submit_many, is_drained)
    finally:
        engine.dispose()
        dbos.destroy()


def work(setting: Setting, ready: Callable[[], object]) -> None:
    def call(number: int) -> None:
        setting.execute(number)

    def task(number: int) -> None:
        body(number)

    configure(setting.url)
    body = DBOS.step(name="call")(call) if setting.load.step else call
    DBOS.workflow(name="task")(task)
    DBOS.launch()
    ready()
    polling = {} if setting.load.concurrency is None else {"polling_interval_sec": LIMITED_POLL_S}
    limits = setting.limit("worker_concurrency") | ({"partition_concurrency": 1} if setting.load.customers else {})
    DBOS.register_queue("tasks", **limits, **polling)
    threading.Event().wait()
