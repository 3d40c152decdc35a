"""The command line of the billing test, which starts the servers, shows progress and reports the result."""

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

from bench.peers import install, servers
from bench.report import argument_parser, print_line
from tenure.jobs import RunState
from tenure.testing import NodeGroup, free_ports
from tests.support.postgres import running_postgres
from tests.system.billing.books import SCHEMA, count
from tests.system.billing.director import Director
from tests.system.billing.service import Payments
from tests.system.billing.shop import CONCURRENCY
from tests.system.billing.workers import WORKERS

BAR = 30
# A worker needs about 50 MiB. Holding a list of 100,000 runs would take more than as much again.
WORKER_MAX_MIB = 100
ONE_SERVER = "postgresql"

DESCRIPTION = f"""\
Bills customers through an HTTP service and writes their invoices to PostgreSQL while faults are injected.

{WORKERS} workers are killed, frozen for longer than their leases, and cut off from the network. Raft leaders are
killed, and tenants are added and removed. Two more jobs update the same row. Release 2, which also sends receipts,
replaces release 1 and is then rolled back. The HTTP service counts all charges and receipts.

The exit status is 1 if a charge or a receipt is duplicated or lost, an update is lost, or the work stalls,
or if a worker takes no part or uses more than {WORKER_MAX_MIB} MiB.
With idempotency keys it is also 1 if a customer is left in doubt. The exception is a receipt that was in flight
during the rollback, because release 1 has no such step.
"""
EPILOG = """\
Requires Linux, the PostgreSQL server executables (Debian: postgresql), and the packages psycopg and pytest.

    python -m tests.system.billing --customers 1000 --kills 20     a quick run
    python -m tests.system.billing                             the full run
    python -m tests.system.billing --no-keys                   a service that does not support idempotency keys
    python -m tests.system.billing --customers 10000 --kills 100 --connect postgresql
                                                        use the new PostgreSQL server as the backend instead of Raft
    python -m tests.system.billing --tenants 1 --kills 12 --freezes 4 --lease 10 --billing-only --connect postgresql
                                                        one run submits all 100,000
    python -m bench.billing.compare                     compare with redis-py's Lock and DBOS
"""


def parse() -> argparse.Namespace:
    parser = argument_parser("tests.system.billing", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("--customers", type=int, default=100_000, help="customers to bill (default 100000)")
    add("--tenants", type=int, default=24, help="lists into which the customers are divided (default 24)")
    add("--kills", type=int, default=1000, help="SIGKILLs of workers (default 1000)")
    add("--freezes", type=int, help="SIGSTOPs that outlast the lease (default 1 + kills / 50)")
    add("--cuts", type=int, help="network partitions between a worker and the backend (default 1 + kills / 100)")
    add("--node-kills", type=int, help="SIGKILLs of the Raft leader, without --connect (default 1 + kills / 100)")
    add("--no-keys", action="store_true", help="the service ignores idempotency keys and charges on every call")
    add(
        "--concurrency",
        type=int,
        default=CONCURRENCY,
        metavar="N",
        help=f"concurrent runs in each worker (default {CONCURRENCY})",
    )
    add("--lease", type=int, default=3, metavar="S", help="the lease time in seconds (default 3)")
    add("--latency", type=float, default=0.02, metavar="S", help="seconds that a call takes (default 0.02)")
    add(
        "--unanswered",
        type=float,
        default=0.003,
        metavar="SHARE",
        help="fraction of calls that take effect but get no response (default 0.003)",
    )
    add("--no-restart", action="store_true", help="do not restart killed workers; requires --billing-only")
    add("--billing-only", action="store_true", help="skip the deployment and the jobs that update the shared row")
    add(
        "--calm",
        action="store_true",
        help="measure speed: --billing-only without faults or latency, with all tenants concurrently",
    )
    add("--system", choices=("tenure", "redis", "dbos"), default="tenure", help="redis and dbos imply --billing-only")
    add("--patience", type=int, default=60, metavar="S", help="give up after this long without a charge (default 60)")
    add("--no-fsync", action="store_true", help="disable fsync for the new nodes and the new database")
    add("--seed", type=int, default=1, help="seed for the timing and targets of faults (default 1)")
    add(
        "--connect",
        metavar="TARGET",
        help="Raft nodes or the URL of a store, which must have no jobs yet (default: three new nodes)",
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
    if options.concurrency < 1 or (options.concurrency != CONCURRENCY and options.system != "tenure"):
        parser.error("--concurrency must be at least 1, and applies only to tenure")
    if options.no_fsync and (options.connect or options.system != "tenure"):
        parser.error("--no-fsync only applies to new nodes, so it cannot be combined with --connect or --system")
    for name, kills_for_one in (("freezes", 50), ("cuts", 100), ("node_kills", 100)):
        if getattr(options, name) is None:
            setattr(options, name, 1 + options.kills // kills_for_one)
    if options.customers < max(200, 10 * options.kills):
        parser.error("--customers must be at least 200, and at least 10 per kill")
    if options.connect == "local":
        parser.error("worker processes cannot share the local backend; pass Raft nodes or a URL to --connect")
    if options.connect == ONE_SERVER and options.database:
        parser.error("--connect postgresql starts its own server; with --database, pass a URL to --connect")
    return options


def draw(director: Director, charged: int, end: str = "") -> None:
    options = director.options
    bar = "#" * min(BAR, BAR * charged // options.customers)
    sys.stderr.write(f"\r[{bar:<{BAR}}] {charged} charged, {director.happened['kills']} of {options.kills} kills{end}")


def direct(director: Director) -> tuple[list[RunState], bool]:
    """Run until the work finishes or stalls. Return the runs in doubt, and whether all other runs finished."""
    charged, moved_at, next_poll = 0, time.monotonic(), 0.0
    while (now := time.monotonic()) < moved_at + director.options.patience:
        director.step()
        if now >= next_poll:
            next_poll = now + 0.5
            if len(director.service.charges) > charged:
                charged, moved_at = len(director.service.charges), now
                draw(director, charged)
            elif (doubts := director.doubts()) is not None:
                draw(director, charged, "\n")
                return doubts, True
        time.sleep(0.01)
    print_line(f"\nno customer was charged for {director.options.patience} s", sys.stderr)
    left = list(director.coordinator.jobs.runs()) if director.coordinator else []
    for run in left:
        if run.state != "in_doubt":
            print_line(str(run), sys.stderr)
    return [run for run in left if run.state == "in_doubt"], False


def percentiles(seconds: list[float]) -> str:
    return " and ".join(f"{seconds[int(len(seconds) * share)]:.2f} s" for share in (0.5, 0.99)) if seconds else "none"


def report_results(director: Director, doubts: list[RunState], seconds: float) -> bool:
    """Print the results, and return whether the guarantees held."""

    def column(query: str) -> list[Any]:
        return [row[0] for row in director.database.execute(query)]

    service, keys = director.service, not director.options.no_keys
    # Release 2 would have retried these calls with their idempotency keys, but release 1 has no such step.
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
    charges = director.workers.charges()
    if director.options.system == "tenure":
        harm["workers that charged nobody"] = charges.count(0)
        harm[f"MiB of a worker above {WORKER_MAX_MIB}"] = max(0, director.peak_mib - WORKER_MAX_MIB)
    # Exclude the ramp-up, and the end, when some tenants have already finished.
    busy = service.charged_at[len(service.charged_at) // 10 : len(service.charged_at) * 8 // 10]
    takeovers = director.takeovers(quiet=False)
    figures = {
        "charged once": found.once,
        **harm,
        "charges by worker": charges,
        "peak memory of a worker": f"{director.peak_mib} MiB",
        "in doubt": found.in_doubt,
        "receipts left in doubt by the rollback": len(rolled_back),
        "retries deduplicated by key": service.repeats,
        **{f"updates by {job}": column("SELECT job FROM writes").count(job) for job in ("aggregate", "backfill")},
        "invoices by release 2": len(by_release_2),
        **director.happened,
        "takeover after a kill, p50 and p99": percentiles(takeovers),
        "takeover without other faults, p50 and p99": percentiles(director.takeovers(quiet=True)),
        "longest takeover": f"{takeovers[-1]:.2f} s" if takeovers else "none",
        "customers per second": f"{len(busy) / (busy[-1] - busy[0]):.0f}" if len(busy) > 1 else "0",
        "time": f"{seconds:.0f} s",
        "load average": f"{os.getloadavg()[1]:.1f}",
    }
    print_line("\n".join(f"{name}: {value}" for name, value in figures.items()))
    return not (any(harm.values()) or (found.in_doubt and keys))


def start_servers(stack: ExitStack, options: argparse.Namespace, directory: Path) -> NodeGroup | None:
    """Start the servers that the options do not specify, and store their addresses in the options."""
    if options.system != "tenure":
        install.libraries("job-peers", (options.system,))
        # The fork server must import the library, and can only find it through PYTHONPATH.
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    if options.database is None:
        (port,) = free_ports(1)
        options.database = stack.enter_context(running_postgres(None if options.no_fsync else port))
        if options.connect == ONE_SERVER or options.system == "dbos":
            # Use TCP, so that a worker can be cut off from the server.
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
        kept = report_results(director, doubts, time.monotonic() - began)
        return 0 if kept and ended else 1


if __name__ == "__main__":
    sys.exit(main())
