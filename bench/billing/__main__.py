"""The command: its options, its servers, the progress bar and the verdict."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg

from bench.billing.books import SCHEMA, count
from bench.billing.director import WORKERS, Director
from bench.billing.service import Payments
from bench.report import say
from tenure.testing import NodeGroup, free_ports
from tests.support_postgres import running_postgres

STALLED_S = 60
BAR = 30
ONE_SERVER = "postgresql"

DESCRIPTION = f"""\
Bills customers through an HTTP service and writes their invoices to PostgreSQL, while everything fails.

{WORKERS} workers are killed, frozen for longer than their leases, and cut off. Raft leaders are killed. Tenants come and go.
Two more jobs write the same row. Release 2 replaces release 1, and is rolled back. The service counts the charges.

The exit status is 1 if a customer is charged twice or lost, or an update is lost. With keys it is also 1 if one is in doubt.
"""
EPILOG = """\
It needs Linux, PostgreSQL's programs (Debian: postgresql), and the packages psycopg and pytest.

    python -m bench.billing --items 1000 --kills 20     a first look
    python -m bench.billing                             all of it
    python -m bench.billing --no-keys                   a service that knows no idempotency keys
    python -m bench.billing --items 10000 --kills 100 --connect postgresql
                                                        no nodes: the new PostgreSQL server is the only one
"""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench.billing", description=DESCRIPTION, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--items", type=int, default=100_000, help="customers to bill (default 100000)")
    add("--kills", type=int, default=1000, help="SIGKILLs of workers (default 1000)")
    add("--freezes", type=int, help="SIGSTOPs that outlast the lease (default 1 + kills / 50)")
    add("--cuts", type=int, help="times that a worker is cut off from a coordinator on TCP (default 1 + kills / 100)")
    add("--node-kills", type=int, help="SIGKILLs of the raft leader, without --connect (default 1 + kills / 100)")
    add("--no-keys", action="store_true", help="the service charges at every call")
    add("--lease", type=int, default=2, metavar="S", help="the lease time in seconds (default 2)")
    add("--latency", type=float, default=0.05, metavar="S", help="seconds that a charge takes (default 0.05)")
    add("--seed", type=int, default=1, help="of the faults' moments and victims (default 1)")
    add("--connect", metavar="TARGET", help="raft nodes or a store's URL, with no jobs in it yet (default: three new nodes)")
    add("--database", metavar="URL", help="an empty PostgreSQL database for the invoices (default: a new server)")
    add("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    for name, kills_for_one in (("freezes", 50), ("cuts", 100), ("node_kills", 100)):
        if getattr(options, name) is None:
            setattr(options, name, 1 + options.kills // kills_for_one)
    if options.items < max(200, 10 * options.kills):
        parser.error("give at least 200 items, and 10 for each kill")
    if options.connect == "local":
        parser.error("the workers are processes, and cannot share local: give nodes or a URL")
    if options.connect == ONE_SERVER and options.database:
        parser.error("--connect postgresql starts a server: with --database, give --connect a URL")
    return options


def draw(director: Director, charged: int, end: str = "") -> None:
    options = director.options
    bar = "#" * min(BAR, BAR * charged // options.items)
    sys.stderr.write(f"\r[{bar:<{BAR}}] {charged} charged, {director.happened['kills']} of {options.kills} kills{end}")


def direct(director: Director) -> set[int]:
    """Returns the customers in doubt, when all others are billed or nothing moves any more."""
    charged, moved_at, next_look = 0, time.monotonic(), 0.0
    while (now := time.monotonic()) < moved_at + STALLED_S:
        director.step()
        if now >= next_look:
            next_look = now + 0.5
            if len(director.service.charges) > charged:
                charged, moved_at = len(director.service.charges), now
                draw(director, charged)
            elif (listed := director.listed()) is not None:
                draw(director, charged, "\n")
                return listed
        time.sleep(0.005)
    left = "\n".join(map(str, director.coordinator.jobs.runs()))
    raise SystemExit(f"\nnobody was charged for {STALLED_S} s. These runs are open:\n{left}")


def judge(director: Director, listed: set[int], seconds: float) -> bool:
    """Print the figures, and return whether the promises were kept."""

    def column(query: str) -> list[Any]:
        return [row[0] for row in director.database.execute(query)]

    service = director.service
    found = count(column("SELECT id FROM customers WHERE NOT gone"), service.charges, set(column("SELECT customer FROM invoices")), listed)
    (lost_updates,) = column("SELECT (SELECT count(*) FROM writes) - total FROM totals")
    takeovers = sorted(service.takeovers) or [0.0]
    figures = {
        "charged once": found.once,
        "charged twice": found.twice,
        "lost": found.lost,
        "in doubt": found.in_doubt,
        "repeats that a key stopped": service.repeats,
        "lost updates of the shared row": lost_updates,
        **{f"updates by {job}": column("SELECT job FROM writes").count(job) for job in ("aggregate", "backfill")},
        "invoices by release 2": column("SELECT count(*) FROM invoices WHERE release = 2")[0],
        **director.happened,
        "takeover after a kill, p50 and p99": " and ".join(f"{takeovers[int(len(takeovers) * share)]:.1f} s" for share in (0.5, 0.99)),
        "time": f"{seconds:.0f} s",
    }
    say("\n".join(f"{name}: {value}" for name, value in figures.items()))
    return not (found.twice or found.lost or lost_updates or (found.in_doubt and not director.options.no_keys))


def main() -> int:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        directory = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(parents=True, exist_ok=True)
        group = None if options.connect else stack.enter_context(NodeGroup(directory))
        options.connect = group.endpoints if group else options.connect
        if options.database is None:
            (port,) = free_ports(1)
            options.database = stack.enter_context(running_postgres(port))
            if options.connect == ONE_SERVER:
                # On TCP, so that a worker can be cut off from it.
                options.connect = f"postgresql://shop@127.0.0.1:{port}/postgres"
        database = stack.enter_context(psycopg.connect(options.database, autocommit=True))
        database.execute(SCHEMA)
        service = stack.enter_context(Payments(not options.no_keys, options.latency, options.seed))
        threading.Thread(target=service.serve_forever, daemon=True).start()
        stack.callback(service.shutdown)
        began = time.monotonic()
        with closing(Director(options, service, database, group, directory / "workers.log")) as director:
            listed = direct(director)
        return 0 if judge(director, listed, time.monotonic() - began) else 1


if __name__ == "__main__":
    sys.exit(main())
