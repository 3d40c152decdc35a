"""``tenure leases``: list the current leases, show a lease's history, or watch for changes."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure._settings.option import Option
from tenure._settings.parsers import count
from tenure.cli.output import duration, emit, emit_json, moment, printable, table
from tenure.core.plain import plain
from tenure.runtime.errors import UsageError
from tenure.runtime.text import plural

if TYPE_CHECKING:
    from tenure._coordinator import Coordinator
    from tenure.core.values import LeaseEvent, LeasePeriod, WatchGap

DESCRIPTION = """
List the current leases with their name, slot, holder, fencing token, remaining time, the holder's
version and any waiting clients. --history lists the past holders of one name, newest first. --watch
prints changes as they happen.

The output is for monitoring only. It can be out of date by the time you read it, so never use it to
decide whether to run something.
"""
EXAMPLE = """
examples:
  {prog} leases --connect 127.0.0.1:7101 --watch
  {prog} leases --connect 127.0.0.1:7101 --prefix nightly/ --json
  {prog} leases --connect 127.0.0.1:7101 --history nightly-report
"""


def declare(parser: Parser) -> None:
    parser.add_options(
        (
            *CLIENT,
            Option("--prefix", "list only names that start with this prefix", str, "", metavar="TEXT"),
            Option("--history", "list the past holders of this name", str, metavar="NAME"),
            Option("--watch", "after the list, print a line for each event until interrupted"),
            Option(
                "--after",
                "with --watch: skip the list, and print the events after this sequence number",
                count(0, (1 << 63) - 1),
                metavar="N",
            ),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments

    arguments.prefix(args.prefix)
    if args.history is not None and (args.watch or args.prefix):
        raise UsageError("--history cannot be combined with --watch or --prefix", "remove those options")
    if args.after is not None and not args.watch:
        raise UsageError("--after requires --watch", "add --watch")
    with open_coordinator(args) as coordinator:
        if args.history is not None:
            _show_history(coordinator.lease_history(args.history), args)
            return 0
        if not args.watch:
            _list(coordinator, args)
            return 0
        # Start watching before listing, so that no event between the two is missed.
        with coordinator.watch(args.prefix, after=args.after) as watch:
            if args.after is None:
                _list(coordinator, args)
            for event in watch:
                _print(event, args)
                if event.kind == "gap":
                    _list(coordinator, args)
    return 0


def _list(coordinator: Coordinator, args: argparse.Namespace) -> None:
    found = list(coordinator.leases(args.prefix))
    if args.json:
        emit_json({"leases": plain(found)})
        return
    rows: list[tuple[Any, ...]] = [
        (
            lease.name,
            lease.slot,
            lease.node_id,
            lease.token,
            duration(lease.expires_in) + (" (revoked)" if lease.revoked else ""),
            duration(lease.age),
            lease.worker_version or "-",
            ", ".join(lease.waiting) + (f" and {more} more" if (more := lease.waiters - len(lease.waiting)) else ""),
        )
        for lease in found
    ]
    text = table(("name", "slot", "holder", "token", "expires in", "held for", "version", "waiting"), rows)
    emit(text + f"{plural(len(rows), 'lease')}\n")


def _show_history(periods: Sequence[LeasePeriod], args: argparse.Namespace) -> None:
    if args.json:
        emit_json({"history": plain(periods)})
        return
    rows = [
        (
            period.node_id,
            moment(period.since),
            moment(period.until) if period.over else "now",
            duration(period.held_for),
            _describe_reason(period),
            period.worker_version,
            period.slot,
            period.token,
        )
        for period in periods
    ]
    emit(table(("holder", "from", "until", "held for", "why it ended", "version", "slot", "token"), rows))


def _describe_reason(period: LeasePeriod) -> str:
    if period.end == "revoked" and not period.over:
        return f"revoked: free once the holder releases it, or at {moment(period.until)}"
    return f"{period.end}: {period.reason}" if period.reason else period.end


def _print(event: LeaseEvent | WatchGap, args: argparse.Namespace) -> None:
    if args.json:
        emit_json(plain(event))
    elif event.kind == "gap":
        emit(f"{event.sequence} gap: events after {event.after} are no longer available\n")
    else:
        why = f" ({event.reason})" if event.reason else ""
        lease = f"{event.name} slot={event.slot} token={event.token} holder={printable(event.node_id)}"
        emit(f"{event.sequence} {moment(event.at)} {event.kind}{why} {lease}\n")
