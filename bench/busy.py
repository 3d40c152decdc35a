"""Measure how long a lock takes in an application whose threads keep the interpreter busy."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import tenure
from bench.report import ROOT, argument_parser, columns, print_line, surroundings
from tenure.cli.child_process import free_ports
from tenure.testing import NodeGroup

DESCRIPTION = """\
Starts three replicas that each run busy Python threads, and measures in each of them how long it takes to acquire and
release a lock. The nodes run inside the replicas, in their child processes (node_process=True), or standalone.

Use an otherwise idle machine. The default run takes about a minute.
"""
SETUPS = ("standalone nodes", "node_process=True", "in the process")


def replica(setup: str, own: str, peers: str, directory: str, threads: str, seconds: str) -> None:
    def compute() -> None:
        while True:
            sum(range(100))

    if setup == SETUPS[0]:
        coordinator = tenure.connect(peers)
    else:
        options = {"data_dir": f"{directory}/{own}", "durability": "process", "node_process": setup == SETUPS[1]}
        coordinator = tenure.join(own, peers, **options)  # type: ignore[arg-type]
    for _ in range(int(threads)):
        threading.Thread(target=compute, daemon=True).start()
    print_line("busy")
    sys.stdin.readline()
    times, until = [], time.monotonic() + float(seconds)
    while (began := time.monotonic()) < until:
        lease = coordinator.acquire(own, timeout=60)
        assert lease is not None
        lease.release()
        times.append(time.monotonic() - began)
    print_line(str(statistics.median(times)))
    sys.stdin.readline()
    coordinator.close(limit=0)


def lock_time(setup: str, threads: int, seconds: float) -> float:
    """Return the mean of the three replicas' median times, in seconds."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        peers = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
        if setup == SETUPS[0]:
            peers = stack.enter_context(NodeGroup(Path(directory))).endpoints
        pipes = []
        for own in peers.split(","):
            words = ["-m", "bench.busy", "--replica", setup, own, peers, directory, str(threads), str(seconds)]
            process = subprocess.Popen([sys.executable, *words], cwd=ROOT, stdin=-1, stdout=-1, bufsize=0)
            stack.enter_context(process)
            assert process.stdin is not None
            assert process.stdout is not None
            pipes.append((process.stdin, process.stdout))
        for _, output in pipes:
            output.readline()
        for commands, _ in pipes:
            commands.write(b"go\n")
        return statistics.mean(float(output.readline()) for _, output in pipes)


def main() -> None:
    parser = argument_parser("bench.busy", DESCRIPTION)
    parser.add_argument("--threads", type=int, default=4, help="busy threads in each replica (default 4)")
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of each measurement (default 15)")
    parser.add_argument("--replica", nargs=6, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        replica(*options.replica)
        return
    about, times = surroundings(), []
    for setup in SETUPS:
        times.append(lock_time(setup, options.threads, options.seconds))
        print_line(f"{setup}: {times[-1] * 1000:.1f} ms", sys.stderr)
    rows = [
        [setup, f"{each * 1000:.1f} ms", f"{each / times[0]:.2f}"] for setup, each in zip(SETUPS, times, strict=True)
    ]
    print_line("\n".join(columns(["", "acquire and release", "relative"], rows)))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))


if __name__ == "__main__":
    main()
