"""Measures the room that finished runs take on a Raft group, and extrapolates it to a week.

A job keeps the details of its newest runs, and moves older ones to an archive. So this executes more runs than keep their details,
each with a UUID as its id, one argument and one step. The exit status is 1 if the week does not fit.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
import time
import uuid
from collections import Counter
from typing import NamedTuple

import tenure
from bench.report import say
from tenure.cluster.protocol.limits import RECORDS_MAX, RECORDS_MAX_BYTES
from tenure.jobs import Run
from tenure.jobs.storage.job_storage import FULL_AT
from tenure.jobs.storage.keys import ARCHIVE_BUCKETS
from tenure.jobs.sweep import ARCHIVE_AFTER_ATTEMPTS, DETAILS_KEPT
from tenure.testing import NodeGroup, eventually

DAYS = 7
MIB = 1 << 20
PATIENCE_S = 300.0
# The submitter stays at most this many runs ahead of the worker.
BACKLOG = 50


class Usage(NamedTuple):
    """By the second part of their keys, such as ``run`` or ``archive``: the number of records, and their bytes."""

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
            if not room.acquire(timeout=PATIENCE_S):
                raise SystemExit("the worker has stopped")
            send_receipt.submit(str(uuid.uuid4()), order)
            if order % 100 == 0:
                sys.stderr.write(f"\r{order} of {runs} runs")
        say(f"\r{runs} of {runs} runs", sys.stderr)
        eventually(lambda: not list(coordinator.jobs.runs()), PATIENCE_S, "all runs have finished")
        before = None
        while (now := usage(coordinator)) != before:
            before = now
            time.sleep(2)


def report(found: Usage, runs: int, per_day: int) -> bool:
    """Print the figures, and return whether the week fits."""
    detailed, buckets = found.records["run"], found.records["archive"]
    if not buckets:
        raise SystemExit(f"none of the {runs} runs was archived")
    per_detailed = (found.key_bytes["run"] + found.value_bytes["run"]) / detailed
    # A record of the archive begins with one byte for its format.
    per_archived = (found.value_bytes["archive"] - buckets) / (runs - detailed)
    per_bucket = found.key_bytes["archive"] / buckets + 1
    other = sum(size for kind, size in (found.key_bytes + found.value_bytes).items() if kind not in ("run", "archive"))
    most_detailed = max(detailed, DETAILS_KEPT + ARCHIVE_AFTER_ATTEMPTS)
    fixed = other + most_detailed * per_detailed + ARCHIVE_BUCKETS * per_bucket
    week, room = fixed + DAYS * per_day * per_archived, FULL_AT * RECORDS_MAX_BYTES
    fits = week <= room and most_detailed + ARCHIVE_BUCKETS <= FULL_AT * RECORDS_MAX
    say(f"runs with details: {detailed}, {per_detailed:.0f} bytes each")
    say(f"archived runs: {runs - detailed}, {per_archived:.1f} bytes each")
    say(f"records of the archive: {buckets} of at most {ARCHIVE_BUCKETS}, {per_bucket:.0f} further bytes each")
    say(f"other records: {other} bytes")
    say(
        f"a week of {per_day:,} runs a day in one job: {week / MIB:.1f} MiB, which {'fits' if fits else 'does not fit'}"
    )
    say(f"submit is refused at: {room / MIB:.1f} MiB, or about {(room - fixed) / per_archived / DAYS:,.0f} runs a day")
    return fits


def main() -> int:
    parser = argparse.ArgumentParser("python -m bench.capacity", description=__doc__)
    parser.add_argument("--runs", type=int, default=3000, help="how many to execute (default 3000)")
    parser.add_argument("--per-day", type=int, default=250_000, help="for the extrapolation (default 250000)")
    options = parser.parse_args()
    if options.runs < (least := DETAILS_KEPT + 2 * ARCHIVE_AFTER_ATTEMPTS):
        parser.error(f"pass at least {least} runs, so that some are archived")
    # Every node of a group holds the same records, so one is enough.
    with (
        tempfile.TemporaryDirectory() as directory,
        NodeGroup(directory, size=1) as group,
        tenure.connect(group.endpoints) as coordinator,
    ):
        execute(coordinator, options.runs)
        found = usage(coordinator)
    return 0 if report(found, options.runs, options.per_day) else 1


if __name__ == "__main__":
    sys.exit(main())
