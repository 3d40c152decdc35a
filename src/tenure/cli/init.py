"""``tenure init``: set up a store for use with tenure."""

from __future__ import annotations

import argparse

from tenure._options import Parser
from tenure._settings.names import CONNECT, LOG_FORMAT, TIMEOUT, log_level
from tenure._settings.option import Option
from tenure.cli.output import emit
from tenure.runtime.errors import UsageError

DESCRIPTION = """
Create the tables or keys that tenure needs in a store. This is usually optional, because every
process does it automatically if its database user has permission.

A new Redis server looks the same as one that has lost its data, so tenure waits for a grace period
before it grants the first lease. This command skips that wait. Run it once, manually, while no
leases are held. Do not run it on every startup, because after real data loss the wait prevents two
processes from holding the same lease.
"""
EXAMPLE = """
example:
  {prog} init --connect redis://127.0.0.1:6379
  {prog} init --connect postgresql://db.example.com/shop --print
"""


def declare(parser: Parser) -> None:
    printing = Option("--print", "print the setup, such as SQL, for an administrator to apply; change nothing")
    parser.add_options((CONNECT, printing, TIMEOUT, LOG_FORMAT, log_level("error")))


def execute(args: argparse.Namespace) -> int:
    from tenure.stores import connect, lookup

    if not lookup.is_url(args.connect):
        raise UsageError("init only applies to stores; Raft nodes need no setup", "pass the store's URL to --connect")
    target = lookup.find(args.connect)
    if args.print:
        emit((target.store().setup() or f"{target.shown} needs no setup").rstrip() + "\n")
        return 0
    grants_in_s = connect.prepare(target, args.timeout).grants_in_s
    later = f" in {grants_in_s:.0f} s, because it may have lost leases that are still held" if grants_in_s else ""
    emit(f"{target.shown} is ready{later}\n")
    return 0
