"""``transfer``: let another member lead the raft group."""

from __future__ import annotations

import argparse

from tenure.cli.options import CLIENT, JSON, Parser, open_coordinator
from tenure.cli.output import emit, emit_json

DESCRIPTION = """
Let another member lead the raft group: NODE, or the member whose log is longest. Leases stay as they are. Do this before you stop the
node that leads.
"""
EXAMPLE = """
examples:
  {prog} transfer --connect 127.0.0.1:7101,127.0.0.1:7102
  {prog} transfer 127.0.0.1:7102 --connect 127.0.0.1:7101
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} [NODE] --connect HOST:PORT [OPTIONS]"
    parser.add_argument("node", metavar="NODE", nargs="?", help="the address that the next raft leader advertises")
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster.client import operations

    if args.node is not None:
        operations.member(args.node)
    with open_coordinator(args, admin=True) as coordinator:
        coordinator.transfer_leadership(args.node)
        # The new raft leader answers this.
        leader = next((member.node_id for member in coordinator.members.list() if member.role == "leader"), None)
    if args.json:
        emit_json({"leader": leader})
    else:
        emit(f"raft leader   {leader or 'none'}\n")
    return 0
