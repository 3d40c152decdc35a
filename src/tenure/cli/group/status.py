"""``tenure status``: show a Raft group's members, leader, quorum and replication lag."""

from __future__ import annotations

import argparse

from tenure._options import CLIENT, JSON, Parser, open_coordinator
from tenure.cli.output import duration, emit, emit_json, table, yes_no
from tenure.core.plain import plain

DESCRIPTION = """
Show the members of a Raft group, its leader, whether it has a quorum, and how many log entries each
member is missing.

exit status: 0 if the group has a leader and a quorum; 69 if it does not, or if no node is
reachable.
"""
EXAMPLE = """
examples:
  {prog} status --connect 127.0.0.1:7101 --json
  {prog} status --connect 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
"""


def declare(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def execute(args: argparse.Namespace) -> int:
    from tenure.cli.main import EXIT_UNAVAILABLE

    with open_coordinator(args) as coordinator:
        status = coordinator.status()
    exit_status = 0 if status.has_quorum and status.leader else EXIT_UNAVAILABLE
    if args.json:
        emit_json(plain(status))
        return exit_status
    emit(
        f"cluster id    {plain(status.cluster_id) or 'none: this node has not joined a Raft group yet'}\n"
        f"Raft leader   {status.leader or 'none'} (term {status.term})\n"
        f"quorum        {'yes' if status.has_quorum else 'no'}\n"
        f"cluster time  {duration(status.cluster_time)}\n"
        f"format level  {status.format_level}\n"
        f"log           committed {status.commit_index}, applied {status.applied_index}\n"
        + (
            f"first grant   within {duration(status.grants_in)} (waiting for old leases to expire after a restore)\n"
            if status.grants_in
            else ""
        )
        + f"reported by   {status.node_id} ({status.role})\n\n"
    )
    members = plain(status.members)
    emit(
        table(
            ("member", "role", "connected", "match", "lag", "max format level"),
            [
                (
                    m["node_id"],
                    m["role"],
                    yes_no(m.get("connected")),
                    m.get("match_index"),
                    m.get("lag"),
                    m.get("level"),
                )
                for m in members
            ],
        )
    )
    if exit_status:
        emit("\nThis is only one node's view, and other nodes may have more data. To check all, run: tenure doctor\n")
    elif status.leader != status.node_id:
        emit("\nOnly the Raft leader knows each member's lag. To see it, run: tenure members list\n")
    return exit_status
