"""A submission leaves the application's commit alone, and wakes a worker on tenure's own connection."""

from __future__ import annotations

import queue
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

import tenure
from tenure.core.backend import OUTBOX_LIST
from tenure.jobs.worker import dispatcher
from tenure.testing import eventually
from tests.jobs.transactions.support import PATIENCE_S
from tests.stores.support_servers import PgBouncer, Postgres

pytestmark = pytest.mark.shows("V45")

SCRIPT = """
import os, sys, psycopg, tenure

url, namespace, ending = sys.argv[1:]
coordinator = tenure.connect(f"{url}?grace=0&namespace={namespace}", timeout=60)
job = tenure.job(coordinator, "job")(print)
if ending == "fork":
    # A submission would wake the worker, which would then find the child's row without being woken again.
    coordinator.jobs.names()
    if child := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
with psycopg.connect(url) as db:
    job.submit("kept", connection=db)
"""


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    server = Postgres()
    server.command += ["-c", "max_prepared_transactions=2"]
    with server.running():
        yield server


class Worker:
    """A worker in a namespace of its own that waits for a wake-up."""

    def __init__(self, coordinator: tenure.Coordinator) -> None:
        self.namespace = coordinator.promises.namespace
        self.started: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.job: Any = tenure.job(coordinator, "job")(lambda run: self.started.put(run.id))


@pytest.fixture
def worker(server: Postgres, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    # The worker's only poll is at its start. It stays on the waiting list however slow the machine is.
    monkeypatch.setattr(dispatcher.JobDispatcher, "_poll_s", lambda self, notified: 3600.0)
    monkeypatch.setattr(dispatcher, "POLL_S", 3600.0)
    # This is also the timeout of a wake-up.
    monkeypatch.setattr("tenure.stores.backend.POLL_INTERVAL_S", PATIENCE_S)
    url = f"{server.url}?grace=0&namespace=n{uuid4().hex}"
    stays = "UPDATE tenure.tenure_waiting SET joined = now() + '1h' WHERE (namespace, list) = (%s, %s) RETURNING 1"
    with tenure.connect(url, timeout=PATIENCE_S) as coordinator, (worker := Worker(coordinator)).job:
        eventually(lambda: server.execute(stays, [worker.namespace, OUTBOX_LIST]), PATIENCE_S, "the worker waits")
        yield worker


def test_two_phase_commit_decides_whether_the_run_exists(server: Postgres, worker: Worker) -> None:
    for id in ("undone", "kept"):
        with server.psycopg.connect(server.url) as db:
            worker.job.submit(id, connection=db)
            # PostgreSQL refuses this if the transaction has notified.
            db.execute(f"PREPARE TRANSACTION '{id}'")
    assert worker.started.empty()
    server.execute("ROLLBACK PREPARED 'undone'")
    server.execute("COMMIT PREPARED 'kept'")
    assert worker.started.get(timeout=PATIENCE_S) == "kept"


def test_application_needs_only_to_insert_into_the_outbox(server: Postgres, worker: Worker) -> None:
    server.execute("CREATE ROLE web; GRANT USAGE ON SCHEMA tenure TO web; GRANT INSERT ON tenure.tenure_outbox TO web")
    with server.psycopg.connect(server.url) as db:
        db.execute("SET ROLE web")
        worker.job.submit("kept", connection=db)
    assert worker.started.get(timeout=PATIENCE_S) == "kept"


@pytest.mark.parametrize("ending", ["exit", "fork"])
def test_script_that_exits_after_its_commit_wakes_a_worker(server: Postgres, worker: Worker, ending: str) -> None:
    # An exit waits for requests only briefly, which may not be enough on a busy machine.
    patient = (
        "from tenure.core import shutdown; from tenure.stores import backend;"
        "shutdown.FLUSH_S = shutdown.EXIT_S = backend.POLL_INTERVAL_S = 60"
    )
    command = [sys.executable, "-c", patient + SCRIPT, server.url, worker.namespace, ending]
    subprocess.run(command, check=True, timeout=2 * PATIENCE_S)
    assert worker.started.get(timeout=PATIENCE_S) == "kept"


def test_submitter_behind_pgbouncer_wakes_a_worker(server: Postgres, worker: Worker) -> None:
    with (
        PgBouncer(server).running() as pooler,
        tenure.connect(f"{pooler.url}?grace=0&namespace={worker.namespace}", timeout=PATIENCE_S) as coordinator,
    ):
        with server.psycopg.connect(pooler.url) as db:
            Worker(coordinator).job.submit("kept", connection=db)
        assert worker.started.get(timeout=PATIENCE_S) == "kept"
