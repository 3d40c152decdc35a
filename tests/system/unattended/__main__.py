"""The command line of the test, which injects the faults in order, shows progress and reports the result."""

from __future__ import annotations

import argparse
import logging
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.report import argument_parser, print_line
from tests.system.billing.service import Payments
from tests.system.billing.workers import WORKERS
from tests.system.unattended.application import NightlyShop
from tests.system.unattended.invoices import Invoices
from tests.system.unattended.stores import STORES, Fault
from tests.system.unattended.trial import Halted, Trial

DESCRIPTION = f"""\
Checks that jobs survive crashes and maintenance without an operator.

{WORKERS} worker processes bill all customers every "night", which comes every few seconds, and execute a submitted run
for each order. Charges have idempotency keys. An order also sends a receipt, which has no key. An HTTP service counts
both. On PostgreSQL, each order is submitted in a transaction, and every fifth is rolled back and must not be charged.
Every second, a job submits a run for each invoice WHERE NOT paid. Outages of the service outlast that
interval, and the service counts the charges of each invoice, whatever their keys.

Each round has worker kills, a rolling deployment, a service outage, HTTP 429, hanging calls, and these backend faults:

  postgresql  a base backup, a vacuum, a crash with and without surviving workers, a switchover to a synchronous standby
  raft        a killed leader, a killed follower, a restart of all nodes with and without surviving workers
  redis       a restart and a failover, which both lose writes; the orders are then resubmitted, and have no receipts

The exit status is 0 if nothing happened twice, nothing was lost, and coordinator.jobs.problems() is empty at the end.
The only exception is a receipt whose call was interrupted, which must be listed as in doubt. Otherwise the status is 1.
"""
EPILOG = """\
Starts its own servers. Requires Linux and the packages pytest and psycopg. postgresql also requires the PostgreSQL
server executables, and redis requires redis-server and the redis package.

    python -m tests.system.unattended                          all three backends, one after the other
    python -m tests.system.unattended postgresql --rounds 1    a quick run
    python -m tests.system.unattended raft --keep logs         keep the workers' log
"""
COMMON: dict[str, Fault] = {
    "worker kills": Trial.kill_workers,
    "rolling deployment": Trial.deploy,
    "outage of the service": Trial.interrupt_service,
    "HTTP 429": Trial.limit_rate,
    "calls that hang": Trial.hang_calls,
}


def parse() -> argparse.Namespace:
    parser = argument_parser("tests.system.unattended", DESCRIPTION, EPILOG)
    add = parser.add_argument
    add("stores", nargs="*", metavar="STORE", help=f"{', '.join(STORES)} (default: all)")
    add("--rounds", type=int, default=3, help="how often each fault occurs (default 3)")
    add("--kills", type=int, default=10, help="SIGKILLs of workers in each round (default 10)")
    add("--rate", type=float, default=30, help="maximum orders per second (default 30)")
    add("--night", type=int, default=5, metavar="S", help="the time from one nightly run to the next (default 5)")
    add("--customers", type=int, default=25, help="customers billed each night (default 25)")
    add("--concurrency", type=int, default=4, metavar="N", help="concurrent runs of each job in a worker (default 4)")
    add("--timeout", type=float, default=5, metavar="S", help="the timeout of the jobs (default 5)")
    add("--outage", type=float, default=4, metavar="S", help="how long the service or the store is down (default 4)")
    add("--pause", type=float, default=2, metavar="S", help="undisturbed time before each fault (default 2)")
    add("--lease", type=int, default=3, metavar="S", help="the lease time and the store's grace period (default 3)")
    add("--patience", type=int, default=150, metavar="S", help="fail if the work stops for this long (default 150)")
    add("--seed", type=int, default=1, help="seed for choosing the killed workers and unanswered calls (default 1)")
    add("--keep", type=Path, metavar="DIR", help="a new directory for the logs")
    options = parser.parse_args()
    if unknown := set(options.stores) - set(STORES):
        parser.error(f"unknown store {min(unknown)!r}: choose from {', '.join(STORES)}")
    if (
        min(
            options.rounds,
            options.rate,
            options.night,
            options.customers,
            options.concurrency,
            options.timeout,
            options.lease,
        )
        <= 0
    ):
        parser.error("--rounds, --rate, --night, --customers, --concurrency, --timeout and --lease must be positive")
    return options


def go_through(trial: Trial, store: str, faults: dict[str, Fault]) -> None:
    """Inject each fault and wait until the work continues. Raises Halted if it does not."""
    plan = list(faults.items()) * trial.options.rounds
    trial.await_new_order()
    trial.await_night()
    for number, (name, fault) in enumerate(plan, 1):
        trial.let_pass(trial.options.pause)
        sys.stderr.write(f"{store} [{number}/{len(plan)}] {name}: ")
        sys.stderr.flush()
        began = time.monotonic()
        trial.issue_invoices()
        fault(trial)
        trial.await_new_order()
        took = time.monotonic() - began
        print_line(f"recovered after {took:.1f} s, {len(trial.service.charges)} charges so far", sys.stderr)
    print_line(f"{store}: waiting for the remaining work", sys.stderr)
    trial.drain()


def run(store: str, options: argparse.Namespace, directory: Path) -> bool:
    """Run the test on one backend, print the results, and return whether it passed."""
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        servers = STORES[store](stack, options, directory)
        service = stack.enter_context(Payments(True, latency_s=0.01, unanswered=0.003, seed=options.seed).serving())
        shop = NightlyShop(
            program="tests.system.unattended.application",
            connect=servers.url,
            database=servers.database,
            port=service.server_address[1],
            keys=True,
            lease=options.lease,
            billing_only=servers.loses_writes,
            concurrency=options.concurrency,
            timeout_s=options.timeout,
            night_s=options.night,
            customers_per_night=options.customers,
            invoices=Invoices(directory / "invoices.db"),
        )
        trial = stack.enter_context(closing(Trial(options, shop, service, directory / "workers.log")))
        halts = []
        try:
            go_through(trial, store, COMMON | servers.faults())
        except Halted as error:
            print_line("the work has stopped", sys.stderr)
            halts.append(str(error))
        figures, wrong = trial.evaluate()
    print_line("\n".join(f"  {name}: {number}" for name, number in figures.items()))
    if wrong := halts + wrong:
        print_line("\n  ".join([f"{store}: FAILED", *wrong]))
    else:
        print_line(
            f"{store}: PASSED. Nothing happened twice, nothing was lost, and no step with a key needed an operator."
        )
    return not wrong


def main() -> int:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        directory = options.keep or Path(temporary)
        directory.mkdir(parents=True, exist_ok=True)
        logging.basicConfig(filename=directory / "submitter.log", format="%(asctime)s %(message)s")
        passed = [run(store, options, directory / store) for store in options.stores or STORES]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
