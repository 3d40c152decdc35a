"""Compare two checkouts of tenure while they compete for one core, so that the machine's changing speed cancels out."""

from __future__ import annotations

import importlib
import itertools
import math
import multiprocessing
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.report import ROOT, argument_parser, columns, cpu_s, print_line, process_tree, surroundings

DESCRIPTION = """\
Runs the same work on this checkout and on another at the same time, with all their processes on one core. Measurements
that take turns can differ by a quarter on a shared machine. These differ by a few percent, so they show small changes.

Each figure is the mean over the rounds, with its standard error. Above 1, this checkout is better. The CPU time is that
of the client and its Raft nodes, but not of PostgreSQL. The rate also depends on how Linux shares the core. For changes
in the time spent waiting, use --baseline of bench.peers and bench.queues.

It needs Linux and PostgreSQL, and takes about a minute for each round.
"""
SECRET = "the secret of this benchmark"
BACKLOG = 4000
WARM_UP_S = 1.0
SECONDS = 3.0
SET_UP_WITHIN_S = 120.0

Work = Callable[[str, Callable[[], object], Callable[[], object]], AbstractContextManager[None]]
"""Takes a database's URL, a function to call once everything is set up, and one to call for each unit of work."""


class Figures(NamedTuple):
    per_s: float
    per_cpu_s: float


@contextmanager
def locks(threads: int, database: str, ready: Callable[[], object], count: Callable[[], object]) -> Iterator[None]:
    import tenure
    from tenure.testing import NodeGroup

    stop = threading.Event()

    def take(name: str) -> None:
        while not stop.is_set():
            with tenure.Lock(coordinator, name):
                count()

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "secret").write_text(SECRET)
        options = ["--durability", "fsync", "--secret-file", str(directory / "secret")]
        group = stack.enter_context(NodeGroup(directory, 3, options, secret=SECRET))
        coordinator = stack.enter_context(tenure.connect(group.leader().address, secret=SECRET))
        ready()
        pool = stack.enter_context(ThreadPoolExecutor(threads))
        for number in range(threads):
            stack.callback(pool.submit(take, f"lock-{number}").result)
        stack.callback(stop.set)
        yield


@contextmanager
def runs(steps: int, database: str, ready: Callable[[], object], count: Callable[[], object]) -> Iterator[None]:
    import tenure
    from tenure.jobs import Run

    started: list[int] = []
    with tenure.connect(database) as coordinator:

        @tenure.job(coordinator, "task")
        def task(run: Run, number: int) -> None:
            for step in range(steps):
                run.step(f"step-{step}", lambda key: None, key_ttl=3600)
            count()
            started.append(number)

        task.submit_many((number, number) for number in range(BACKLOG))
        ready()
        task.start()
        yield
        if len(started) >= BACKLOG:
            raise SystemExit("the backlog was drained during the measurement; increase BACKLOG")


WORK: dict[str, Work] = {
    "Lock on Raft with a secret, 1 thread": partial(locks, 1),
    "Lock on Raft with a secret, 16 threads": partial(locks, 16),
    "empty runs on PostgreSQL": partial(runs, 0),
    "runs with one step on PostgreSQL": partial(runs, 1),
}


def measure(checkout: Path, title: str, database: str, together: threading.Barrier) -> Figures:
    """Do one kind of work. This must be a new process, which has not imported tenure."""
    sys.path.insert(0, str(checkout / "src"))
    if not Path(found := importlib.import_module("tenure").__file__ or "").is_relative_to(checkout):
        raise SystemExit(f"tenure was imported from {found} instead of {checkout}")
    units: list[None] = []
    with WORK[title](database, together.wait, partial(units.append, None)):
        processes = process_tree(os.getpid())
        time.sleep(WARM_UP_S)
        before, began, cpu_before = len(units), time.monotonic(), sum(map(cpu_s, processes))
        time.sleep(SECONDS)
        done = len(units) - before
        figures = Figures(done / (time.monotonic() - began), done / (sum(map(cpu_s, processes)) - cpu_before))
        together.wait()
    return figures


def compete(title: str, databases: list[tuple[Path, str]]) -> list[Figures]:
    spawn = multiprocessing.get_context("spawn")
    with spawn.Manager() as manager, ProcessPoolExecutor(len(databases), spawn) as processes:
        together = manager.Barrier(len(databases), timeout=SET_UP_WITHIN_S)
        started = [processes.submit(measure, checkout, title, database, together) for checkout, database in databases]
        # If one fails, the other would wait for it at the barrier.
        for each in as_completed(started):
            if error := each.exception():
                together.abort()
                raise error
        return [each.result() for each in started]


def summary(ratios: tuple[float, ...]) -> str:
    return f"{statistics.mean(ratios):.3f} ± {statistics.stdev(ratios) / math.sqrt(len(ratios)):.3f}"


def main() -> None:
    # This imports tenure, which the other processes must not do when they import this module.
    from tests.stores.support_postgresql import DurablePostgres

    parser = argument_parser("bench.versions", DESCRIPTION)
    parser.add_argument("baseline", type=Path, metavar="PATH", help="the other checkout, which must be built")
    parser.add_argument("--rounds", type=int, default=6, help="number of rounds, at least 2 (default 6)")
    options = parser.parse_args()
    if not (options.baseline / "src" / "tenure").is_dir():
        parser.error(f"PATH must be a checkout of tenure, but {options.baseline} has no src/tenure")
    if options.rounds < 2:
        parser.error(f"--rounds must be at least 2, got {options.rounds}")
    about = surroundings(("psycopg",))
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    ratios: dict[str, list[list[float]]] = {title: [] for title in WORK}
    with DurablePostgres().running() as server:
        for number, title in itertools.product(range(options.rounds), WORK):
            # Each checkout starts first in every other round.
            order = -1 if number % 2 else 1
            databases = [(checkout, server.new_database()) for checkout in (ROOT, options.baseline.resolve())[::order]]
            own, other = compete(title, databases)[::order]
            ratios[title].append([a / b for a, b in zip(own, other, strict=True)])
            print_line(f"round {number + 1}, {title}: {own.per_s:.0f} and {other.per_s:.0f} per s", sys.stderr)
    body = [[title, *map(summary, zip(*found, strict=True))] for title, found in ratios.items()]
    print_line("\n".join(columns(["", "rate", "per CPU second"], body)))
    print_line("\n".join(f"{name}: {text}" for name, text in about.items()))


if __name__ == "__main__":
    main()
