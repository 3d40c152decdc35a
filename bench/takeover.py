"""Measure how long work stands still after ``kill -9``, with default settings."""

from __future__ import annotations

import argparse
import os
import random
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

import tenure
from bench.report import ROOT, argument_parser, columns, print_line, surroundings
from tenure.testing import NodeGroup
from tests.stores.support_postgresql import DurablePostgres

DESCRIPTION = """\
Starts two replicas with default settings, kills the one that is working, and measures the time until the other works.

The work is a LeaderLatch on three standalone Raft nodes, or a job on PostgreSQL.

Requires PostgreSQL. Use an otherwise idle machine. The default run takes about three minutes.
"""
PATIENCE_S = 120.0
# Kills are spread over this time, so that they fall at different points between two renewals.
SPREAD_S = 5.0


def replica(kind: str, address: str, name: str) -> None:
    def work(*_: object) -> None:
        print_line("working")
        time.sleep(3600)

    coordinator = tenure.connect(address)
    if kind == "latch":
        tenure.serve(coordinator, tenure.LeaderLatch(coordinator, name, on_elected=work))
    else:
        job = tenure.job(coordinator, name)(work)
        job.submit("only")
        tenure.serve(coordinator, job)


def next_worker(replicas: list[subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
    by_output = {each.stdout: each for each in replicas if each.stdout}
    for output in select.select(list(by_output), [], [], PATIENCE_S)[0]:
        if output.readline() == b"working\n":
            return by_output[output]
    raise SystemExit(f"a replica has exited, or none has started to work within {PATIENCE_S:.0f} s")


def takeover_time(command: list[str], kill_after_s: float) -> float:
    with ExitStack() as stack:
        replicas = []
        for _ in range(2):
            process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True)
            replicas.append(stack.enter_context(process))
            stack.callback(process.kill)
        victim = next_worker(replicas)
        replicas.remove(victim)
        time.sleep(kill_after_s)
        killed = time.monotonic()
        os.killpg(victim.pid, signal.SIGKILL)
        next_worker(replicas)
        return time.monotonic() - killed


def main() -> None:
    parser = argument_parser("bench.takeover", DESCRIPTION)
    parser.add_argument("--kills", type=int, default=5, help="number of kills for each row (default 5)")
    parser.add_argument("--replica", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        replica(*options.replica)
        return
    if options.kills < 1:
        parser.error(f"--kills must be at least 1, got {options.kills}")
    about = surroundings()
    rows: list[list[str]] = []
    with (
        tempfile.TemporaryDirectory() as home,
        NodeGroup(home, options=()) as group,
        DurablePostgres().running() as server,
    ):
        for kind, address in (("latch", group.endpoints), ("job", server.new_database())):
            command = [sys.executable, "-m", "bench.takeover", "--replica", kind, address]
            times = []
            for kill in range(options.kills):
                wait_s = 2 + SPREAD_S * (kill + random.random()) / options.kills
                times.append(takeover_time([*command, f"work-{len(rows)}-{kill}"], wait_s))
                print_line(f"{kind}: {times[-1]:.3f} s", sys.stderr)
            figures = statistics.median(times), min(times), max(times)
            rows.append([kind, *(f"{each:.3f} s" for each in figures)])
    print_line("\n".join(columns(["", "median", "fastest", "slowest"], rows)))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))


if __name__ == "__main__":
    main()
