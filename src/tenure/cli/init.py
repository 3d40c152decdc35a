"""``init``: prepare a store."""

from __future__ import annotations

import argparse

from tenure.cli.options import CONNECT, LOG_FORMAT, TIMEOUT, Option, Parser, log_level
from tenure.cli.output import emit
from tenure.core.errors import UsageError

DESCRIPTION = """
Prepare a store: create what tenure needs there. Every process does that by itself if its account may.

A new Redis looks like one that has lost its data, so its first lease waits for the grace period. This command skips that wait.
Run it once, by hand, while nobody holds a lease. Do not run it at each start: after a loss of data, the wait is what keeps you safe.
"""
EXAMPLE = """
example:
  {prog} init --connect redis://127.0.0.1:6379
  {prog} init --connect postgresql://db.example.com/shop --print
"""


def declare(parser: Parser) -> None:
    printing = Option("--print", "change nothing, and show what an administrator must apply, such as SQL")
    parser.add_options((CONNECT, printing, TIMEOUT, LOG_FORMAT, log_level("error")))


def execute(args: argparse.Namespace) -> int:
    from tenure.stores import connect, lookup

    if not lookup.is_url(args.connect):
        raise UsageError(
            "init prepares a store, and raft nodes need no preparation", "give the store's URL to --connect"
        )
    target = lookup.find(args.connect)
    if args.print:
        emit((target.store().setup() or f"{target.shown} needs no preparation").rstrip() + "\n")
        return 0
    grants_in_s = connect.prepare(target, args.timeout).grants_in_s
    later = f" in {grants_in_s:.0f} s: it may have lost leases that are still held" if grants_in_s else ""
    emit(f"{target.shown} is ready{later}\n")
    return 0
