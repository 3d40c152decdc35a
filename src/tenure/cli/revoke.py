"""``revoke``: end a lease that someone else holds."""

from __future__ import annotations

import argparse

from tenure.cli.options import CLIENT, JSON, Option, Parser, count, open_coordinator
from tenure.cli.output import emit, emit_json

DESCRIPTION = """
End the lease of NAME. Its holder is notified and cannot extend it any more. NAME is free when the holder releases it, or at the lease's
deadline. With --force it is free at once, even if the holder still runs: two may run at the same time then.
"""
EXAMPLE = """
examples:
  {prog} revoke pool --slot 2 --force --connect 127.0.0.1:7101
  {prog} revoke nightly --connect 127.0.0.1:7101,127.0.0.1:7102
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NAME --connect HOST:PORT [OPTIONS]"
    parser.add_argument("name", metavar="NAME", help="the name to revoke")
    parser.add_options(
        (
            *CLIENT,
            Option(
                "--slot",
                "only this slot of a leader group, instead of all",
                count(0, 1023),
                metavar="N",
                named="TENURE_REVOKE_SLOT",
            ),
            Option("--force", "free the name at once, although its holder may still run", named="TENURE_REVOKE_FORCE"),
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
        emit(f"{number} lease{'' if number == 1 else 's'} of {args.name} revoked\n")
    return 0
