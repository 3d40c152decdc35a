"""The command line of the queue benchmark, which runs the measurements and prints the tables."""

from __future__ import annotations

import argparse
import itertools
import math
import signal
import statistics
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.peers import install
from bench.queues.contestant import TENURE, Contestant, Measurement
from bench.queues.measure import RESUME_WITHIN_S
from bench.queues.setting import Load
from bench.report import ROOT, argument_parser, columns, print_line, surroundings
from tests.stores.support_postgresql import DurablePostgres
from tests.system.billing.workers import BACKENDS

LIBRARIES = ("tenure", "procrastinate", "pgqueuer", "dbos")
PEERS = LIBRARIES[1:]
DEFAULT_PARTS = ("throughput", "raft", "submit", "latency")
PARTS = (*DEFAULT_PARTS, "kill", "brief", "customers")
WORK_S = 0.05

Results = dict[Measurement, dict[str, list[float]]]
"""The value of each round, by measurement and library."""

DESCRIPTION = """\
Compares tenure with Procrastinate, pgqueuer and DBOS on a new PostgreSQL server with fsync on. Each measurement has
its own database, and is taken for all libraries in turn.

  throughput  completed runs per second while workers drain a backlog, from the first start until the library has
              stored the last completion. It is measured with each library's defaults, and at equal --concurrency for
              an empty task, one step and 50 ms of work. When DBOS is limited, it polls every 5 ms.
  raft        the same for tenure on three Raft nodes with fsync on
  submit      submits per second from one thread, one at a time and in bulk
  latency     the time from calling submit until the run starts on an idle worker

These parts only run if you name them in --parts:

  kill        the time from the SIGKILL of a worker until its run starts on another worker
  brief       only two rows of the throughput: an empty task with the defaults, and one step
  customers   four workers, and runs that must not overlap for one customer: tenure's resources= on PostgreSQL and Raft,
              Procrastinate's lock= and DBOS's partitioned queues. It measures how long another customer's run waits
              beside one customer's backlog, the gaps and requests within that backlog, and the rate with 100 customers.

Use an otherwise idle machine. The other libraries are installed into build/peers/ if your environment lacks them.
"""


def parse() -> argparse.Namespace:
    parser = argument_parser("bench.queues", DESCRIPTION)
    add = parser.add_argument
    add("--only", nargs="+", choices=LIBRARIES, default=LIBRARIES, metavar="LIBRARY", help=", ".join(LIBRARIES))
    add("--parts", nargs="+", choices=PARTS, default=DEFAULT_PARTS, metavar="PART", help=", ".join(PARTS))
    add("--baseline", type=Path, metavar="PATH", help="also measure this checkout of tenure, which must be built")
    add("--runs", type=int, default=1000, help="the size of each backlog (default 1000)")
    add("--concurrency", type=int, default=16, help="the equal concurrency, at least 2 (default 16)")
    add("--samples", type=int, default=30, help="number of latency samples (default 30)")
    add("--kills", type=int, default=3, help="number of kills per library (default 3)")
    add("--rounds", type=int, default=1, help="repeat each measurement, and print medians (default 1)")
    options = parser.parse_args()
    if options.runs < 10 or min(options.samples, options.kills, options.rounds) < 1 or options.concurrency < 2:
        parser.error("pass at least 10 runs, 1 sample, 1 kill, 1 round and a concurrency of 2")
    if options.baseline is not None and not (options.baseline / "src" / "tenure").is_dir():
        parser.error(f"--baseline must be a checkout of tenure, but {options.baseline} has no src/tenure")
    return options


def plan(options: argparse.Namespace) -> list[Measurement]:
    runs, width = options.runs, options.concurrency
    empty = {"defaults": Load(), f"concurrency {width}": Load(width)}
    loads = {f"empty task, {name}": load for name, load in empty.items()}
    others = {
        f"one step, concurrency {width}": Load(width, step=True),
        f"50 ms, concurrency {width} (at best {width / WORK_S:.0f})": Load(width, work_s=WORK_S),
        "empty task, defaults, 4 workers": Load(workers=4),
    }
    parts = {
        "throughput": [
            Measurement(f"runs/s, {name}", "complete", runs, load) for name, load in (loads | others).items()
        ],
        "raft": [Measurement(f"runs/s on Raft, {name}", "complete", runs, load, True) for name, load in loads.items()],
        "submit": [
            Measurement("submits/s, one at a time", "submit", runs // 2),
            Measurement("submits/s, in bulk", "submit_many", runs * 2),
        ],
        "latency": [Measurement("submit to start, median", "latency", options.samples)],
        "kill": [Measurement("kill to resume, median", "kill", options.kills, Load(workers=2))],
    }
    parts["customers"] = customers_plan(runs, width)
    parts["brief"] = [each for each in parts["throughput"] if each.load == Load() or each.load.step]
    return [each for part, measurements in parts.items() if part in options.parts for each in measurements]


def customers_plan(runs: int, width: int) -> list[Measurement]:
    one = Load(width, workers=4, customers=1)
    slow = one._replace(work_s=1.0)
    rows = [
        Measurement(f"another customer's start, right after {runs} submits", "burst", runs, slow),
        Measurement(f"another customer's start, beside {runs} waiting", "beside", runs, slow),
        Measurement("gap between one customer's runs, 95th percentile", "gap", runs, one),
        *(Measurement(f"requests per run, {size} waiting", "requests", size, one) for size in (runs // 10, runs)),
        Measurement("runs/s, 100 customers", "complete", runs, one._replace(customers=100)),
    ]
    return [*rows, *(each._replace(title=f"on Raft: {each.title}", on_raft=True) for each in rows)]


def entrants(options: argparse.Namespace) -> dict[str, tuple[str, Path]]:
    """Return the program and the checkout of tenure for each column of the table."""
    found = {name: (f"bench.queues.with_{name}", ROOT) for name in LIBRARIES if name in options.only}
    return found if options.baseline is None else found | {"baseline": (TENURE, options.baseline.resolve())}


def measure(server: DurablePostgres, options: argparse.Namespace) -> Results:
    results: Results = {}
    with ExitStack() as stack:
        contestants = {
            name: stack.enter_context(closing(Contestant(program, checkout, BACKENDS if program == TENURE else ())))
            for name, (program, checkout) in entrants(options).items()
        }
        for number, measurement in itertools.product(range(options.rounds), plan(options)):
            # The order is reversed in every other round, so that no library always follows the same one.
            for name, contestant in list(contestants.items())[:: -1 if number % 2 else 1]:
                if not measurement.applies_to(contestant.program):
                    continue
                began = time.monotonic()
                if (value := contestant.measure(measurement, server.new_database())) is not None:
                    results.setdefault(measurement, {}).setdefault(name, []).append(value)
                    took = f"took {time.monotonic() - began:.1f} s"
                    print_line(f"{measurement.title}, {name}: {shown(measurement, value)} ({took})", sys.stderr)
    return results


def is_rate(measurement: Measurement) -> bool:
    return measurement.kind in ("complete", "submit", "submit_many")


def shown(measurement: Measurement, value: float) -> str:
    if is_rate(measurement):
        return f"{value:.0f}"
    if measurement.kind == "requests":
        return f"{value:.1f}"
    return f"over {RESUME_WITHIN_S:.0f} s" if value == math.inf else f"{value * 1000:.1f} ms"


def paired_ratio(own: list[float], other: list[float]) -> float:
    """Return the median of the ratios within each round, because the machine's speed varies between rounds."""
    return statistics.median(a / b for a, b in zip(own, other, strict=True))


def tables(results: Results, names: list[str]) -> list[str]:
    """Return the lines of the results, followed by tenure's rates as multiples of the others."""
    figures = [
        [each.title, *(shown(each, statistics.median(row[name])) if name in row else "-" for name in names)]
        for each, row in results.items()
    ]
    lines = columns(["", *names], figures)
    others = [name for name in names if name != "tenure"]
    own = {each: row["tenure"] for each, row in results.items() if "tenure" in row and is_rate(each)}
    if own and others:
        ratios = [
            [
                each.title,
                *(
                    f"{paired_ratio(rates, results[each][name]):.2f}" if name in results[each] else "-"
                    for name in others
                ),
            ]
            for each, rates in own.items()
        ]
        lines += ["", *columns(["tenure as a multiple of", *others], ratios)]
    by_kind = {each.kind: statistics.median(rates) for each, rates in own.items()}
    if "submit_many" in by_kind:
        lines += ["", f"submit_many is {by_kind['submit_many'] / by_kind['submit']:.1f} times as fast as submit"]
    return lines


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    install.libraries("job-peers", [library for library in options.only if library in PEERS])
    about = surroundings((*PEERS, "psycopg"))
    with DurablePostgres().running() as server:
        if results := measure(server, options):
            print_line("\n".join(tables(results, list(entrants(options)))))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))


if __name__ == "__main__":
    main()
