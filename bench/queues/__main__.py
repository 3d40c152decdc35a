"""The command line of the queue benchmark, which runs the measurements and prints the tables."""

from __future__ import annotations

import argparse
import importlib
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from bench.billing import compare
from bench.billing.workers import BACKENDS
from bench.peers import install
from bench.queues.loops import measure_loops
from bench.queues.measure import RESUME_WITHIN_S, Bench
from bench.queues.setting import Setting
from bench.report import argument_parser, columns, print_line, surroundings
from tests.stores.support_postgresql import DurablePostgres

LIBRARIES = ("tenure", "tenure-step", "procrastinate", "pgqueuer", "dbos")
PEERS = LIBRARIES[2:]
PARTS = ("latency", "throughput", "kill", "billing", "loop")
WORKER_COUNTS = (1, 4)

DESCRIPTION = """\
Compares tenure with Procrastinate, pgqueuer and DBOS on a new PostgreSQL server with fsync on. Each library has its
own database. A run only reports that it started. In the row tenure-step, it does so inside a step with an idempotency
key.

  latency     the time from calling submit until the run starts on an idle worker
  throughput  submits per second from one thread, and runs per second while one or four workers drain that backlog
  kill        the time from the SIGKILL of a worker until its run starts on another worker on the same machine
  billing     items per second in "python -m bench.billing --calm", for tenure and DBOS. Both run twelve loops with
              one item at a time. tenure is also measured with --item-concurrency, which the DBOS application lacks.
  loop        one tenure loop with --item-concurrency and 100 ms calls: the fraction of the ideal rate that it
              reaches, and the accuracy of item_rate

All libraries use their default settings unless you pass --concurrency. Use an otherwise idle machine.
The other libraries are installed into build/peers/ if your environment lacks them.
"""


def parse() -> argparse.Namespace:
    parser = argument_parser("bench.queues", DESCRIPTION)
    add = parser.add_argument
    add("--only", nargs="+", choices=LIBRARIES, default=LIBRARIES, metavar="LIBRARY", help=", ".join(LIBRARIES))
    add("--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=", ".join(PARTS))
    add("--runs", type=int, default=1000, help="the size of each backlog (default 1000)")
    add("--samples", type=int, default=50, help="number of latency samples (default 50)")
    add("--kills", type=int, default=3, help="number of kills per library (default 3)")
    add("--items", type=int, default=3000, help="number of customers to bill, and of items in the loop (default 3000)")
    add("--item-concurrency", type=int, default=32, metavar="N", help="concurrent items in tenure's loops (default 32)")
    add("--concurrency", type=int, help="concurrent runs in each worker, at least 2 (default: the library's own)")
    options = parser.parse_args()
    if options.runs < 10 or min(options.samples, options.kills) < 1 or (options.concurrency or 2) < 2:
        parser.error("pass at least 10 runs, 1 sample, 1 kill and a concurrency of 2")
    return options


def program_of(library: str) -> str:
    return f"bench.queues.with_{library.removesuffix('-step')}"


@contextmanager
def bench_for(library: str, server: DurablePostgres, options: argparse.Namespace) -> Iterator[Bench]:
    reader, writer = multiprocessing.Pipe(duplex=False)
    setting = Setting(
        program_of(library), server.new_database(), options.concurrency, library.endswith("-step"), writer
    )
    with reader, writer, importlib.import_module(setting.program).submitter(setting) as submit:
        yield Bench(setting, reader, submit)


def measure(library: str, server: DurablePostgres, options: argparse.Namespace) -> dict[str, str]:
    """Return one table row. Each measurement uses a new database, so that no runs of killed workers are left over."""
    row = {}
    if "latency" in options.parts:
        with bench_for(library, server, options) as bench, bench.workers(1):
            row["submit to start, p50"] = f"{bench.latency(options.samples) * 1000:.1f} ms"
    for count in WORKER_COUNTS if "throughput" in options.parts else ():
        with bench_for(library, server, options) as bench:
            backlog, rate = bench.fill(options.runs)
            row["submits/s"] = f"{rate:.0f}"
            with bench.workers(count):
                row[f"runs/s, {count} worker{'s' * (count > 1)}"] = f"{bench.drain(backlog):.0f}"
    if "kill" in options.parts:
        with bench_for(library, server, options) as bench, bench.workers(2):
            seconds = bench.resumption(options.kills)
            row["kill to resume, p50"] = (
                f"over {RESUME_WITHIN_S:.0f} s" if seconds is None else f"{seconds * 1000:.0f} ms"
            )
    return row


def bill(server: DurablePostgres, options: argparse.Namespace) -> dict[str, float]:
    """Return the items per second of each variant of the billing benchmark."""
    variants = {name: f"--system={name}" for name in ("tenure", "dbos") if name in options.only}
    if "tenure" in variants:
        width = options.item_concurrency
        variants[f"tenure with item_concurrency={width}"] = f"--item-concurrency={width}"
    rates = {}
    for name, variant in variants.items():
        places = (f"--connect={server.new_database()}", f"--database={server.new_database()}")
        rates[name] = float(compare.run(variant, "--calm", f"--items={options.items}", *places)["items per second"])
    return rates


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    install.libraries("job-peers", [library for library in options.only if library in PEERS])
    # The fork server must import the libraries, and can only find them through PYTHONPATH.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    multiprocessing.set_forkserver_preload([*map(program_of, options.only), *BACKENDS])
    about, rows, rates = surroundings((*PEERS, "psycopg")), {}, {}
    with DurablePostgres().running() as server:
        for library in options.only:
            if row := measure(library, server, options):
                print_line(f"{library}: {', '.join(row.values())}", sys.stderr)
                rows[library] = row
        if "billing" in options.parts:
            rates = bill(server, options)
        if "loop" in options.parts and "tenure" in options.only:
            for line in measure_loops(server.new_database(), options.items, options.item_concurrency):
                print_line(f"one loop, {line}")
    if rows:
        head = ["", *next(iter(rows.values()))]
        print_line("\n".join(columns(head, [[library, *row.values()] for library, row in rows.items()])))
    for name, rate in rates.items():
        ratio = f" ({rate / rates['dbos']:.2f} times DBOS)" if name != "dbos" and "dbos" in rates else ""
        print_line(f"billing items per second, {name}: {rate:.0f}{ratio}")
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))


if __name__ == "__main__":
    main()
