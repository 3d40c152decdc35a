"""``tenure revoke``: revoke a lease that another process holds."""

from __future__ import annotations

import argparse

from tenure._options import Parser, open_coordinator
from tenure._settings.names import CLIENT, JSON
from tenure._settings.option import Option
from tenure._settings.parsers import count
from tenure.cli.output import emit, emit_json
from tenure.runtime.text import plural

DESCRIPTION = """
Revoke the lease NAME. Its holder is notified and can no longer renew it. The lease becomes free
when the holder releases it or when it expires.

With --force, the lease is freed immediately. The old holder may then still be running when a new
one starts.
"""
EXAMPLE = """
examples:
  {prog} revoke pool --slot 2 --force --connect 127.0.0.1:7101
  {prog} revoke nightly --connect 127.0.0.1:7101,127.0.0.1:7102
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect URL|HOST:PORT [OPTIONS]"
    parser.add_argument("name", metavar="NAME", help="the name of the lease to revoke")
    parser.add_options(
        (
            *CLIENT,
            Option(
                "--slot",
                "revoke only this slot of a leader group, instead of all slots",
                count(0, 1023),
                metavar="N",
                named="TENURE_REVOKE_SLOT",
            ),
            Option(
                "--force",
                "free the lease immediately, even if its holder is still running",
                named="TENURE_REVOKE_FORCE",
            ),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.core import arguments

    arguments.name(args.name)
    with open_coordinator(args, admin=True) as coordinator:
        number = coordinator.revoke(args.name, args.slot, force=args.force)
    if args.json:
        emit_json({"name": args.name, "revoked": number})
    else:
        emit(f"{plural(number, 'lease')} of {args.name} revoked\n")
    return 0
