"""The command: its options, its servers, the progress bar and the verdict."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg

from bench.billing.books import SCHEMA, count
from bench.billing.director import Director
from bench.billing.service import Payments
from bench.billing.workers import WORKERS
from bench.peers import install, servers
from bench.report import argument_parser, say
from tenure.jobs import RunState
from tenure.testing import NodeGroup, free_ports
from tests.support_postgres import running_postgres

BAR = 30
ONE_SERVER = "postgresql"

DESCRIPTION = f"""\
Bills customers through an HTTP service and writes their invoices to PostgreSQL, while everything fails.

{WORKERS} workers are killed, frozen for longer than their leases, and cut off. Raft leaders are killed. Tenants come and go.
Two more jobs write the same row. Release 2, which also sends receipts, replaces release 1 and is rolled back. The service counts.

The exit status is 1 if a charge or a receipt is doubled or lost, an update is lost, or the work comes to a halt.
With keys it is also 1 if a customer is in doubt, except for a receipt that was open at the rollback: release 1 has no such step.
"""
EPILOG = """\
It needs Linux, PostgreSQL's programs (Debian: postgresql), and the packages psycopg and pytest.

    python -m bench.billing --items 1000 --kills 20     a first look
    python -m bench.billing                             all of it
    python -m bench.billing --no-keys                   a service that knows no idempotency keys
    python -m bench.billing --items 10000 --kills 100 --connect postgresql
                                                        no nodes: the new PostgreSQL server is the only one
    python -m bench.billing.compare                     a table with redis-py's Lock and DBOS
"""


def parse() -> argparse.Namespace:
    parser = argument_parser("bench.billing", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("--items", type=int, default=100_000, help="customers to bill (default 100000)")
    add("--kills", type=int, default=1000, help="SIGKILLs of workers (default 1000)")
    add("--freezes", type=int, help="SIGSTOPs that outlast the lease (default 1 + kills / 50)")
    add("--cuts", type=int, help="times that a worker is cut off from a coordinator on TCP (default 1 + kills / 100)")
    add("--node-kills", type=int, help="SIGKILLs of the raft leader, without --connect (default 1 + kills / 100)")
    add("--no-keys", action="store_true", help="the service charges at every call")
    add("--item-concurrency", type=int, default=1, metavar="N", help="concurrent items in each loop (default 1)")
    add("--lease", type=int, default=3, metavar="S", help="the lease time in seconds (default 3)")
    add("--latency", type=float, default=0.02, metavar="S", help="seconds that a call takes (default 0.02)")
    add(
        "--unanswered",
        type=float,
        default=0.003,
        metavar="SHARE",
        help="of the calls, which get no answer (default 0.003)",
    )
    add("--no-restart", action="store_true", help="a killed worker never returns; needs --billing-only")
    add("--billing-only", action="store_true", help="one release, and no jobs on the shared row")
    add(
        "--calm",
        action="store_true",
        help="measure speed: --billing-only without faults or latency, and all tenants at once",
    )
    add("--system", choices=("tenure", "redis", "dbos"), default="tenure", help="the other two imply --billing-only")
    add(
        "--patience", type=int, default=60, metavar="S", help="give up when nobody was charged for so long (default 60)"
    )
    add("--no-fsync", action="store_true", help="the new nodes and their database do not wait for the disk")
    add("--seed", type=int, default=1, help="of the faults' moments and victims (default 1)")
    add(
        "--connect",
        metavar="TARGET",
        help="raft nodes or a store's URL, with no jobs in it yet (default: three new nodes)",
    )
    add("--database", metavar="URL", help="an empty PostgreSQL database for the invoices (default: a new server)")
    add("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    if options.calm:
        vars(options).update(kills=0, freezes=0, cuts=0, node_kills=0, latency=0, unanswered=0)
    options.billing_only |= options.calm or options.system != "tenure"
    if options.no_restart and not (options.billing_only and options.kills < WORKERS):
        parser.error(f"--no-restart needs --billing-only, and fewer than {WORKERS} kills")
    if options.system != "tenure" and bool(options.connect) != bool(options.database):
        parser.error("with --system, pass both --connect and --database, or neither")
    if options.item_concurrency < 1 or (options.item_concurrency > 1 and options.system != "tenure"):
        parser.error("--item-concurrency must be at least 1, and applies only to tenure")
    if options.no_fsync and (options.connect or options.system != "tenure"):
        parser.error("--no-fsync is for new nodes: leave out --connect and --system")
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


def direct(director: Director) -> tuple[list[RunState], bool]:
    """Returns the runs in doubt, and whether all others are done. If not, the work has come to a halt."""
    charged, moved_at, next_look = 0, time.monotonic(), 0.0
    while (now := time.monotonic()) < moved_at + director.options.patience:
        director.step()
        if now >= next_look:
            next_look = now + 0.5
            if len(director.service.charges) > charged:
                charged, moved_at = len(director.service.charges), now
                draw(director, charged)
            elif (doubts := director.doubts()) is not None:
                draw(director, charged, "\n")
                return doubts, True
        time.sleep(0.01)
    say(f"\nnobody was charged for {director.options.patience} s", sys.stderr)
    left = list(director.coordinator.jobs.runs("billing")) if director.coordinator else []
    for run in left:
        if run.state != "in_doubt":
            say(str(run), sys.stderr)
    return [run for run in left if run.state == "in_doubt"], False


def percentiles(seconds: list[float]) -> str:
    return " and ".join(f"{seconds[int(len(seconds) * share)]:.2f} s" for share in (0.5, 0.99)) if seconds else "none"


def judge(director: Director, doubts: list[RunState], seconds: float) -> bool:
    """Print the figures, and return whether the promises were kept."""

    def column(query: str) -> list[Any]:
        return [row[0] for row in director.database.execute(query)]

    service, keys = director.service, not director.options.no_keys
    # With keys, release 2 would have repeated these calls. Release 1 cannot.
    rolled_back = [
        run
        for run in doubts
        if keys and run.doubt and run.doubt.step == "receipt" and "no longer reaches" in str(run.error)
    ]
    listed = {int(run.id.partition(":")[2]) for run in doubts if run not in rolled_back}
    found = count(
        column("SELECT id FROM customers WHERE NOT gone"),
        service.charges,
        set(column("SELECT customer FROM invoices")),
        listed,
    )
    by_release_2 = column("SELECT customer FROM invoices WHERE release = 2")
    harm = {
        "charged twice": found.twice,
        "lost": found.lost,
        "receipts sent twice": sum(times > 1 for times in service.receipts.values()),
        "receipts lost": len(set(by_release_2) - set(service.receipts)),
        "lost updates of the shared row": column("SELECT (SELECT count(*) FROM writes) - total FROM totals")[0],
    }
    # Without the start, and the end, when some loops are done.
    busy = service.charged_at[len(service.charged_at) // 10 : len(service.charged_at) * 8 // 10]
    takeovers = director.takeovers(quiet=False)
    figures = {
        "charged once": found.once,
        **harm,
        "in doubt": found.in_doubt,
        "receipts left in doubt by the rollback": len(rolled_back),
        "repeats that a key stopped": service.repeats,
        **{f"updates by {job}": column("SELECT job FROM writes").count(job) for job in ("aggregate", "backfill")},
        "invoices by release 2": len(by_release_2),
        **director.happened,
        "takeover after a kill, p50 and p99": percentiles(takeovers),
        "takeover amid kills alone, p50 and p99": percentiles(director.takeovers(quiet=True)),
        "longest takeover": f"{takeovers[-1]:.2f} s" if takeovers else "none",
        "items a second": f"{len(busy) / (busy[-1] - busy[0]):.0f}" if len(busy) > 1 else "0",
        "time": f"{seconds:.0f} s",
        "load of the machine": f"{os.getloadavg()[1]:.1f}",
    }
    say("\n".join(f"{name}: {value}" for name, value in figures.items()))
    return not (any(harm.values()) or (found.in_doubt and keys))


def start_servers(stack: ExitStack, options: argparse.Namespace, directory: Path) -> NodeGroup | None:
    """Start what the options do not name, and write its addresses into them."""
    if options.system != "tenure":
        install.libraries("job-peers", (options.system,))
        # The fork server imports the library, and finds it only here.
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    if options.database is None:
        (port,) = free_ports(1)
        options.database = stack.enter_context(running_postgres(None if options.no_fsync else port))
        if options.connect == ONE_SERVER or options.system == "dbos":
            # On TCP, so that a worker can be cut off from it.
            options.connect = f"postgresql://shop@127.0.0.1:{port}/postgres"
    if options.system == "redis" and not options.connect:
        options.connect = f"redis://{stack.enter_context(servers.redis(directory))()}"
    if options.connect:
        return None
    group = stack.enter_context(
        NodeGroup(directory, options=("--durability", "process" if options.no_fsync else "fsync"))
    )
    options.connect = group.endpoints
    return group


def main() -> int:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        directory = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(parents=True, exist_ok=True)
        group = start_servers(stack, options, directory)
        database = stack.enter_context(psycopg.connect(options.database, autocommit=True))
        database.execute(SCHEMA)
        payments = Payments(not options.no_keys, options.latency, options.unanswered, options.seed)
        service = stack.enter_context(payments.serving())
        began = time.monotonic()
        with closing(Director(options, service, database, group, directory / "workers.log")) as director:
            doubts, ended = direct(director)
        kept = judge(director, doubts, time.monotonic() - began)
        return 0 if kept and ended else 1


if __name__ == "__main__":
    sys.exit(main())
