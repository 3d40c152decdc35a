"""The cases that another library also has, under the same names and with its clients from the other benchmarks."""

from __future__ import annotations

import multiprocessing
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit

from bench.breadth.trial import Trial
from bench.breadth.with_tenure import (
    CONCURRENCY,
    LARGE_ARGUMENT,
    NEW_ORDER,
    POLL_S,
    RESULT,
    RUNS_WITH_STEPS,
    application_database,
    fail,
    lock_each,
    submit_each,
)
from bench.peers.locks import Terms, locks_of


def locks(trial: Trial) -> None:
    system = {"raft": "etcd", "postgresql": "postgresql/row", "redis": "redis"}[trial.backend]
    lock_each(trial, locks_of(system, urlsplit(trial.url).netloc.rpartition("@")[2], Terms()))


def submit(trial: Trial) -> None:
    from bench.queues import with_procrastinate
    from bench.queues.setting import Load, Setting

    _, reports = multiprocessing.Pipe(duplex=False)
    with with_procrastinate.client(Setting(with_procrastinate.__name__, trial.url, Load(), reports)) as client:
        assert client.submit_many is not None
        submit_each(trial, client.submit, client.submit_many)


def work_off(
    trial: Trial,
    name: str,
    runs: int,
    steps: int = 0,
    *,
    fails: bool = False,
    text: str = "",
    make_step: Callable[[], Callable[[], object]] | None = None,
) -> None:
    """Measure DBOS from the registration of a full queue until it has stored the outcome of each run."""
    from dbos import DBOS

    from bench.queues.with_dbos import LIMITED_POLL_S, configure

    ended = threading.Semaphore(0)

    def call() -> str:
        return RESULT

    def task(argument: object) -> None:
        for _ in range(steps):
            step()
        ended.release()
        if fails:
            fail(None, argument)

    configure(trial.url)
    step = make_step() if make_step else DBOS.step(name="call")(call)
    workflow = DBOS.workflow(name="task")(task)
    DBOS.launch()
    with suppress(ConnectionError):
        workflow(-1)
    ended.acquire()
    for number in range(runs):
        DBOS.enqueue_workflow_with_options({"workflow_name": "task", "queue_name": "tasks"}, text or number)
    with trial.measure(name, runs * (steps or 1), "step" if steps else "run"):
        DBOS.register_queue(
            "tasks", worker_concurrency=1 if make_step else CONCURRENCY, polling_interval_sec=LIMITED_POLL_S
        )
        for _ in range(runs):
            ended.acquire()
        while DBOS.list_workflows(status=["ENQUEUED", "PENDING"], limit=1):
            time.sleep(POLL_S)


def runs(trial: Trial) -> None:
    work_off(trial, "empty runs", trial.size)


def failing_runs(trial: Trial) -> None:
    work_off(trial, "failing runs", trial.size, fails=True)


def steps(trial: Trial) -> None:
    work_off(trial, "steps", RUNS_WITH_STEPS, trial.size)


def steps_with_arguments(trial: Trial) -> None:
    work_off(trial, "steps, 15 kB of arguments", RUNS_WITH_STEPS, trial.size, text=LARGE_ARGUMENT)


def steps_in_transaction(trial: Trial) -> None:
    import sqlalchemy
    from dbos import SQLAlchemyDatasource

    def make_step() -> Callable[[], object]:
        source = SQLAlchemyDatasource.create(trial.url)
        insert = sqlalchemy.text(NEW_ORDER)

        def place_order() -> int:
            source.sql_session().execute(insert)
            return 1

        # tenure keeps the connection's level, and DBOS would otherwise pay for SERIALIZABLE.
        step: Callable[[], object] = source.transaction(isolation_level="READ COMMITTED")(place_order)
        return step

    with application_database(trial):
        work_off(trial, "steps(connection=)", RUNS_WITH_STEPS, trial.size, make_step=make_step)
