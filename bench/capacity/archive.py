"""Measures the storage that finished runs take on a Raft group.

A job keeps the details of its newest runs and moves older ones to an archive, so this executes enough runs to fill
both. Each has a UUID as its id, one argument and one step.
"""

from __future__ import annotations

import tempfile
import threading
import time
import uuid
from collections import Counter
from typing import NamedTuple

import tenure
from tenure.cluster.protocol.limits import RECORDS_MAX_BYTES
from tenure.core.limits import FULL_THRESHOLD
from tenure.jobs import Run
from tenure.jobs.storage.keys import ARCHIVE_BUCKETS
from tenure.jobs.sweep import ARCHIVE_AFTER_ATTEMPTS, DETAILS_KEPT
from tenure.testing import NodeGroup, eventually

DAYS = 7
RUNS = 3000
TIMEOUT_S = 300.0
# The submitter stays at most this many runs ahead of the worker.
BACKLOG = 50


class Usage(NamedTuple):
    """The number and size of the records, grouped by the second part of their keys, such as ``run``."""

    records: Counter[str]
    key_bytes: Counter[str]
    value_bytes: Counter[str]


def usage(coordinator: tenure.Coordinator) -> Usage:
    found = Usage(Counter(), Counter(), Counter())
    for key, record in coordinator.records.list("job/"):
        kind = key.split("/")[1]
        found.records[kind] += 1
        found.key_bytes[kind] += len(key)
        found.value_bytes[kind] += len(record.value)
    return found


def execute(coordinator: tenure.Coordinator, runs: int) -> None:
    room = threading.Semaphore(BACKLOG)

    @tenure.job(coordinator, "send-receipt")
    def send_receipt(run: Run, order: int) -> None:
        run.step("mail", lambda key: f"message-{order}", key_ttl=3600)
        room.release()

    with send_receipt:
        for order in range(runs):
            if not room.acquire(timeout=TIMEOUT_S):
                raise SystemExit("the worker has stopped")
            send_receipt.submit(str(uuid.uuid4()), order)
        eventually(lambda: not list(coordinator.jobs.runs()), TIMEOUT_S, "all runs have finished")
        before = None
        while (now := usage(coordinator)) != before:
            before = now
            time.sleep(2)


class Storage(NamedTuple):
    """Bytes per finished run, and how many runs per day one job can keep for a week before ``submit`` is refused."""

    per_detailed_run: float
    per_archived_run: float
    runs_per_day: float


def measure() -> Storage:
    # Every node of a group holds the same records, so one is enough.
    with (
        tempfile.TemporaryDirectory() as directory,
        NodeGroup(directory, size=1) as group,
        tenure.connect(group.endpoints) as coordinator,
    ):
        execute(coordinator, RUNS)
        found = usage(coordinator)
    detailed, buckets = found.records["run"], found.records["archive"]
    per_detailed = (found.key_bytes["run"] + found.value_bytes["run"]) / detailed
    # A record of the archive begins with one byte for its format.
    per_archived = (found.value_bytes["archive"] - buckets) / (RUNS - detailed)
    per_bucket = found.key_bytes["archive"] / buckets + 1
    other = sum(size for kind, size in (found.key_bytes + found.value_bytes).items() if kind not in ("run", "archive"))
    fixed = other + max(detailed, DETAILS_KEPT + ARCHIVE_AFTER_ATTEMPTS) * per_detailed + ARCHIVE_BUCKETS * per_bucket
    return Storage(per_detailed, per_archived, (FULL_THRESHOLD * RECORDS_MAX_BYTES - fixed) / per_archived / DAYS)
