"""Measures the storage that finished runs take on a Raft group.

A job keeps the details of its newest runs and shrinks older ones to stubs, so this executes enough runs to get
both. Each has a UUID as its id, one argument and one step.
"""

from __future__ import annotations

import tempfile
import threading
import uuid
from typing import NamedTuple

import tenure
from tenure.cluster.protocol.limits import RECORDS_MAX_BYTES
from tenure.core.limits import FULL_THRESHOLD
from tenure.jobs import Run
from tenure.jobs.storage import JobStorage, queues
from tenure.jobs.storage.capacity import SHARE_FACTOR
from tenure.jobs.sweep import DETAILS_KEPT, SHRINK_AFTER_ATTEMPTS
from tenure.runtime.steps import without_loop
from tenure.testing import NodeGroup, eventually

JOB = "send-receipt"
DAYS = 7
RUNS = 3000
TIMEOUT_S = 300.0
# The submitter stays at most this many runs ahead of the worker.
BACKLOG = 50


def execute(coordinator: tenure.Coordinator, runs: int) -> None:
    room = threading.Semaphore(BACKLOG)

    @tenure.job(coordinator, JOB)
    def send_receipt(run: Run, order: int) -> None:
        run.step("mail", lambda key: f"message-{order}", key_ttl=3600)
        room.release()

    with send_receipt:
        for order in range(runs):
            if not room.acquire(timeout=TIMEOUT_S):
                raise SystemExit("the worker has stopped")
            send_receipt.submit(str(uuid.uuid4()), order)
        eventually(lambda: not list(coordinator.jobs.runs()), TIMEOUT_S, "all runs have finished")


class Storage(NamedTuple):
    """Bytes per finished run, and how many runs per day one job can keep for a week before ``submit`` is refused."""

    per_detailed_run: float
    per_stub: float
    runs_per_day: float


def measure() -> Storage:
    # Every node of a group holds the same records, so one is enough.
    with (
        tempfile.TemporaryDirectory() as directory,
        NodeGroup(directory, size=1) as group,
        tenure.connect(group.endpoints) as coordinator,
    ):
        execute(coordinator, RUNS)
        sizes = without_loop(JobStorage(coordinator).queue_sizes("kept/"))
    detailed, stubs = sizes[queues.kept(JOB, "run")], sizes[queues.kept(JOB, "id")]
    per_detailed, per_stub = (size.share / size.records * RECORDS_MAX_BYTES for size in (detailed, stubs))
    room = FULL_THRESHOLD * SHARE_FACTOR / (SHARE_FACTOR + 1) * RECORDS_MAX_BYTES
    details = (DETAILS_KEPT + SHRINK_AFTER_ATTEMPTS) * per_detailed
    return Storage(per_detailed, per_stub, (room - details) / per_stub / DAYS)
