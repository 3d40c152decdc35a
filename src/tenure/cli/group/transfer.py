"""``tenure transfer``: transfer Raft leadership to another member."""

from __future__ import annotations

import argparse

from tenure._options import Parser
from tenure._settings.names import CLIENT, JSON
from tenure.cli.group.access import open_group
from tenure.cli.output import emit, emit_json

DESCRIPTION = """
Transfer Raft leadership to NODE, or by default to the member with the most up-to-date log. Leases
are not affected. Run this before you stop the current Raft leader.
"""
EXAMPLE = """
examples:
  {prog} transfer --connect 127.0.0.1:7101,127.0.0.1:7102
  {prog} transfer 127.0.0.1:7102 --connect 127.0.0.1:7101
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} [NODE] --connect HOST:PORT [OPTIONS]"
    parser.add_argument("node", metavar="NODE", nargs="?", help="the advertised address of the new Raft leader")
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster.client import operations

    if args.node is not None:
        operations.member(args.node)
    with open_group(args, admin=True) as coordinator:
        coordinator.transfer_leadership(args.node)
        # The member list comes from the new Raft leader, so it reflects the transfer.
        leader = next((member.node_id for member in coordinator.members.list() if member.role == "leader"), None)
    if args.json:
        emit_json({"leader": leader})
    else:
        emit(f"Raft leader   {leader or 'none'}\n")
    return 0
