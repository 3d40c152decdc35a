"""The table of cases, and the command line that runs them."""

from __future__ import annotations

import argparse
import compileall
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from bench.breadth.meter import TrialFailed, counting, run_trial
from bench.breadth.tables import Key, Results, report
from bench.peers import install
from bench.report import ROOT, argument_parser, print_line, surroundings

BACKENDS = ("raft", "postgresql", "redis", "sqlite")
IN_MEMORY = ("memory",)
DBOS = {"postgresql": "dbos", "sqlite": "dbos"}
# The dependency group and the module that each peer needs, beyond the backend's driver.
NEEDS = {"etcd": ("peers", "aetcd"), "dbos": ("job-peers", "dbos"), "procrastinate": ("job-peers", "procrastinate")}


class Case(NamedTuple):
    """A function of ``with_tenure.py``, and of ``with_peers.py`` on the backends in ``peers``.

    Attributes:
        size: the usual size. The case also runs at ten times that.
        most: the largest usual size that tenure's limits allow.
    """

    size: int
    about: str
    backends: tuple[str, ...] = BACKENDS
    peers: Mapping[str, str] = {}
    most: int = sys.maxsize


CASES = {
    "locks": Case(20, "names, locked in turn", peers={"raft": "etcd", "postgresql": "a row", "redis": "redis-py"}),
    "locks_async": Case(20, "names, locked in turn"),
    "acquire_all": Case(5, "names in one call", most=6),
    "rate_limit": Case(20, "calls in a period", most=25),
    "held": Case(100, "leases that are only renewed"),
    "supervisor": Case(100, "keys with nothing to do"),
    "submit": Case(30, "runs, one at a time and then in bulk", peers={"postgresql": "procrastinate"}),
    "submit_async": Case(20, "runs"),
    "submit_in_transaction": Case(20, "runs, each with a row of the application", ("postgresql",)),
    "runs": Case(50, "empty runs", peers=DBOS),
    "runs_async": Case(50, "empty runs"),
    "failing_runs": Case(20, "runs that fail for good", peers=DBOS),
    "steps": Case(10, "steps in a run, with results of 300 bytes", peers=DBOS),
    "steps_async": Case(10, "steps in a run, with results of 300 bytes"),
    "steps_with_arguments": Case(7, "steps in a run with 15 kB of arguments", ("postgresql", "sqlite"), DBOS, 7),
    "steps_in_transaction": Case(10, "steps in a run, with connection=", peers={"postgresql": "dbos"}),
    "history": Case(200, "past runs and as many delayed: listings, dashboard, command line and an idle worker"),
    "simulated": Case(10, "minutes under FakeCoordinator and JobDriver", IN_MEMORY),
    "simulated_hours": Case(1, "hours in one advance of a FakeCoordinator, with hourly work", IN_MEMORY),
}

DESCRIPTION = """\
Measures each feature on each backend, at a usual size and at ten times that, and prints the worst gaps first: the
costs per unit that grow with the size, and the CPU time as a multiple of a peer's. See bench/README.md for the columns.

This needs Linux, a C compiler, PostgreSQL's programs, psycopg, redis-py, starlette and httpx. The peers are installed
into build/peers/ if your environment lacks them. The exit status is 1 if a case fails.

The cases and their usual sizes:

""" + "\n".join(f"  {name:22}{case.size:4} {case.about}" for name, case in CASES.items())


def parse() -> argparse.Namespace:
    parser, backends = argument_parser("bench.breadth", DESCRIPTION), BACKENDS + IN_MEMORY
    add = parser.add_argument
    add("--only", nargs="+", choices=CASES, default=CASES, metavar="CASE", help="run only these cases")
    add("--backends", nargs="+", choices=backends, default=backends, metavar="BACKEND", help=", ".join(backends))
    add("--no-peers", action="store_true", help="measure only tenure")
    add("--scale", type=float, default=1.0, help="multiply the sizes by this (default 1)")
    add("--gaps", type=int, default=25, help="how many gaps of each kind to print (default 25)")
    options = parser.parse_args()
    if not 0 < options.scale <= 1000 or options.gaps < 0:
        parser.error("--scale must be above 0 and at most 1000, and --gaps must not be negative")
    if not any(plan(options)):
        parser.error("none of these cases runs on these backends")
    return options


def plan(options: argparse.Namespace) -> Iterator[Key]:
    """Yield the trials. A peer directly follows tenure, because the machine's speed varies over time."""
    for name in options.only:
        case = CASES[name]
        usual = max(1, min(round(case.size * options.scale), case.most))
        for backend in (each for each in case.backends if each in options.backends):
            for size in (usual, 10 * usual):
                yield Key(name, backend, "tenure", size)
                if backend in case.peers and not options.no_peers:
                    yield Key(name, backend, case.peers[backend], size)


def measure(trials: list[Key]) -> tuple[Results, list[str]]:
    """Return the results, and a line for each trial that has failed."""
    results: Results = {}
    failures = []
    with counting() as counts:
        for trial in trials:
            title, began = f"{trial.name} at {trial.size}, {trial.backend}, {trial.library}", time.monotonic()
            function = f"bench.breadth.with_{'tenure' if trial.library == 'tenure' else 'peers'}:{trial.name}"
            system = "etcd" if trial.library == "etcd" else trial.backend
            try:
                for measured in run_trial(function, trial.backend, system, trial.size, counts):
                    results[trial._replace(name=measured.name)] = measured
            except TrialFailed as error:
                failures.append(f"FAILED: {title}: {error}")
            print_line(f"{title} (took {time.monotonic() - began:.1f} s)", sys.stderr)
    return results, failures


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    trials = list(plan(options))
    for group, module in sorted({NEEDS[trial.library] for trial in trials if trial.library in NEEDS}):
        install.libraries(group, [module])
    # An installed package has its bytecode. Without it, the command line would mostly measure the compiler.
    for package in ("src", "cluster", "bench"):
        compileall.compile_dir(ROOT / package, quiet=2)
    about = surroundings(("dbos", "procrastinate", "psycopg", "redis"))
    results, failures = measure(trials)
    print_line("\n".join([*failures, *report(results, options.gaps)]))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
