"""Measure what ``submit(connection=)`` costs an application's commits on PostgreSQL, and how soon its run starts."""

from __future__ import annotations

import itertools
import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

import psycopg

import tenure
from bench.report import argument_parser, columns, print_line
from tests.stores.support_servers import Postgres

DESCRIPTION = """\
Threads insert a row and commit, with and without submitting a run in the same transaction. A worker runs in another
process. PostgreSQL's commit_delay makes each sync slower. The delay of a run is measured first, one run at a time, from
the return of its commit to its start. That includes two syncs, which create the run and claim it.

This needs PostgreSQL's programs and psycopg.
"""
# How long a transaction stays open after its submission, and how many runs are timed for that.
OPEN_S = {0.0: 30, 0.1: 10, 1.0: 3}


def work(url: str, starts: Connection) -> None:
    with tenure.connect(url) as coordinator:

        @tenure.job(coordinator, "confirm")
        def confirm(run: Any, is_timed: bool) -> None:
            if is_timed:
                starts.send(time.monotonic())

        with confirm:
            starts.recv()


def commit_rate(url: str, threads: int, seconds: float, submit: Callable[[Any], object]) -> float:
    def place_orders(_: int) -> float:
        with psycopg.connect(url) as db:
            began, count = time.monotonic(), 0
            while time.monotonic() < began + seconds:
                db.execute("INSERT INTO orders DEFAULT VALUES")
                submit(db)
                db.commit()
                count += 1
            return count / (time.monotonic() - began)

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(place_orders, range(threads)))


def delay_ms(db: Any, open_s: float, submit: Callable[[Any], object], starts: Connection) -> float:
    # Let the previous run finish.
    time.sleep(0.1)
    submit(db)
    time.sleep(open_s)
    db.commit()
    committed = time.monotonic()
    if not starts.poll(60):
        raise TimeoutError("the run did not start")
    return 1000 * (float(starts.recv()) - committed)


def measure(url: str, threads: int, seconds: float, starts: Connection) -> None:
    ids = itertools.count()
    with tenure.connect(f"{url}?grace=0") as coordinator, psycopg.connect(url) as db:
        job = tenure.job(coordinator, "confirm")(lambda run, is_timed: None)

        def submit_timed(db: Any) -> None:
            job.submit(next(ids), True, connection=db)

        # The first run waits for the worker to start.
        delay_ms(db, 0.0, submit_timed, starts)
        rows = []
        for open_s, count in OPEN_S.items():
            delays = [delay_ms(db, open_s, submit_timed, starts) for _ in range(count)]
            rows.append([f"{open_s:g} s", f"{median(delays):.0f}", f"{max(delays):.0f}"])
        print_line("\n".join(columns(["open after submit", "median ms from commit to start", "worst"], rows)))
        alone = commit_rate(url, threads, seconds, lambda db: None)
        rate = commit_rate(url, threads, seconds, lambda db: job.submit(next(ids), False, connection=db))
        print_line(f"commits a second: {alone:.0f} without submit, {rate:.0f} with it, ratio {rate / alone:.2f}")


def main() -> None:
    parser = argument_parser("bench.commits", DESCRIPTION)
    parser.add_argument("--sync-ms", type=int, default=20, help="added to each sync, up to 100 (default: 20)")
    parser.add_argument("--threads", type=int, default=16, help="threads that commit (default: 16)")
    parser.add_argument("--seconds", type=float, default=5.0, help="the duration of each rate (default: 5)")
    options = parser.parse_args()
    server = Postgres()
    for setting in ("fsync=on", "commit_siblings=0", f"commit_delay={1000 * options.sync_ms}"):
        server.command += ["-c", setting]
    with server.running():
        server.execute("CREATE TABLE orders (id serial)")
        starts, theirs = multiprocessing.Pipe()
        worker = multiprocessing.get_context("spawn").Process(target=work, args=(f"{server.url}?grace=0", theirs))
        worker.start()
        try:
            measure(server.url, options.threads, options.seconds, starts)
        finally:
            worker.kill()
            worker.join()


if __name__ == "__main__":
    main()
