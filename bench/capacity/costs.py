"""Counts the requests and the stored bytes of each kind of work on real servers."""

from __future__ import annotations

import contextlib
import queue
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg
import pytest
import redis

import tenure
from bench.capacity import model
from tenure.jobs import Run
from tenure.testing import eventually
from tests.jobs.support_queue import Counts, backend, workers

WORKERS: Final = 5
LEASE_S: Final = 10
IDLE_S: Final = 40.0
LEASES: Final = 50
RUNS: Final = 20
# Runs that follow each other more quickly share their requests for the job's history.
RUN_GAP_S: Final = 0.6
ITEMS: Final = 300
STORED_RUNS: Final = 2000
TIMEOUT_S: Final = 120.0


class Cost(NamedTuple):
    label: str
    formula: float
    measured: float


def define_jobs(coordinator: tenure.Coordinator, finished: queue.SimpleQueue[None]) -> list[Any]:
    def work(run: Run, steps: int) -> None:
        for step in range(steps):
            run.step(f"step-{step}", lambda key: "message-123456", key_ttl=3600)
        finished.put(None)

    def work_on_item(run: Run, item: int) -> None:
        work(run, run.args[0])

    def items(run: Run, after: int | None) -> range:
        return range(1 if after is None else after + 1, ITEMS + 1)

    return [
        tenure.job(coordinator, "single")(work),
        tenure.job(coordinator, "loop", each=items, once_per="run")(work_on_item),
    ]


def job_costs(kind: str, target: str, counts: Counts) -> Iterator[Cost]:
    finished: queue.SimpleQueue[None] = queue.SimpleQueue()
    with workers(target, WORKERS, lambda each: define_jobs(each, finished)) as client:
        counts.during(8.0)
        idle_per_s = len(counts.during(IDLE_S)) / IDLE_S
        yield Cost("An idle worker, per second", model.idle_worker(kind, LEASE_S), idle_per_s / WORKERS)

        single, loop = define_jobs(client, finished)

        def extra_requests(job: Any, steps: int, runs: int, calls: int) -> float:
            before, began = len(counts.sent), client.monotonic()
            for _ in range(runs):
                job.submit(uuid.uuid4(), steps)
                for _ in range(calls):
                    finished.get(timeout=TIMEOUT_S)
                counts.during(RUN_GAP_S)
            return len(counts.sent) - before - idle_per_s * (client.monotonic() - began)

        for steps, label in ((1, "one step"), (3, "three steps")):
            measured = extra_requests(single, steps, RUNS, 1) / RUNS
            yield Cost(f"A run with {label}", model.run(steps), measured)
        for steps, label in ((1, "one step"), (3, "three steps")):
            measured = extra_requests(loop, steps, 1, ITEMS) / ITEMS
            yield Cost(f"An item with {label}", model.item(steps), measured)


def lease_costs(kind: str, target: str, counts: Counts) -> Iterator[Cost]:
    with tenure.connect(target) as coordinator, contextlib.ExitStack() as stack:

        def acquire(name: str, **options: Any) -> tenure.Lease:
            lease = coordinator.acquire(name, **options)
            assert lease is not None
            return lease

        acquire("warm-up").release()
        before = len(counts.sent)
        for number in range(LEASES):
            acquire(f"short-{number}").release()
        yield Cost("Acquire and release", model.acquire_and_release(kind), (len(counts.sent) - before) / LEASES)
        for number in range(LEASES):
            stack.enter_context(acquire(f"held-{number}", lease_time=LEASE_S, auto_extend=True))
        measured = len(counts.during(IDLE_S)) / IDLE_S
        yield Cost(f"Holding {LEASES} leases, per second", model.held_leases(kind, LEASES, LEASE_S), measured)


def stored_bytes(target: str) -> int:
    """The size of PostgreSQL's table with its indexes and without dead rows, or the memory that Redis uses."""
    url = target.partition("?")[0]
    if url.startswith("redis"):
        with redis.Redis.from_url(url) as client:
            return int(client.info("memory")["used_memory"])
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("VACUUM FULL tenure_documents")
        return int(connection.execute("SELECT pg_total_relation_size('tenure_documents')").fetchall()[0][0])


def bytes_per_finished_run(target: str) -> float:
    finished: queue.SimpleQueue[None] = queue.SimpleQueue()
    with workers(target, 1, lambda each: define_jobs(each, finished)) as client:
        before = stored_bytes(target)
        for _ in range(STORED_RUNS):
            client.jobs.submit("single", uuid.uuid4(), 1)
        eventually(lambda: not list(client.jobs.runs()), TIMEOUT_S, "all runs have finished")
    return (stored_bytes(target) - before) / STORED_RUNS


def measure(kind: str, progress: Callable[[str], None]) -> tuple[list[Cost], float | None]:
    """Return the request counts, and the bytes per finished run on a store. For Raft, see ``raft_storage.py``."""
    with (
        tempfile.TemporaryDirectory() as folder,
        backend(kind, Path(folder)) as new_target,
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        counts, costs = Counts(monkeypatch), []
        for measurements in (job_costs, lease_costs):
            for cost in measurements(kind, new_target(), counts):
                progress(f"{kind}: {cost.label}: {cost.measured:.2f} (formula {cost.formula:.2f})")
                costs.append(cost)
        return costs, None if kind == "raft" else bytes_per_finished_run(new_target())
