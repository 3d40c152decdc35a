"""``status``: members, raft leader, quorum and lag, as one node sees them."""

from __future__ import annotations

import argparse

from tenure.cli.options import CLIENT, JSON, Parser, open_coordinator
from tenure.cli.output import duration, emit, emit_json, table, yes_no
from tenure.core.plain import plain

DESCRIPTION = """
Show the raft group: its members, the raft leader, whether it has a majority, and how many entries each member's log lacks.

exit status: 0 a raft leader with a majority answered; 69 there is none, or no node can be reached.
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
    found = 0 if status.has_quorum and status.leader else EXIT_UNAVAILABLE
    if args.json:
        emit_json(plain(status))
        return found
    emit(
        f"cluster id    {plain(status.cluster_id) or 'none: this node has not joined a raft group yet'}\n"
        f"raft leader   {status.leader or 'none'} (term {status.term})\n"
        f"quorum        {'yes' if status.has_quorum else 'no'}\n"
        f"cluster time  {duration(status.cluster_time)}\n"
        f"format level  {status.format_level}\n"
        f"log           committed {status.commit_index}, applied {status.applied_index}\n"
        + (
            f"grants begin  {duration(status.grants_in)} from now at the latest, after a restore\n"
            if status.grants_in
            else ""
        )
        + f"answered by   {status.node_id} ({status.role})\n\n"
    )
    members = plain(status.members)
    emit(
        table(
            ("member", "role", "connected", "match", "lag", "reads level"),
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
    return found
