"""``tenure status``: show a Raft group's members, leader, quorum and replication lag."""

from __future__ import annotations

import argparse
import sys

from tenure._options import Parser
from tenure._settings.names import CLIENT, JSON
from tenure.cli.group.access import discover_group
from tenure.cli.output import duration, emit, emit_json, printable, table, yes_no
from tenure.core.plain import plain
from tenure.runtime.text import plural, program

DESCRIPTION = """
Show the members of a Raft group, its leader, whether it has a quorum, and how many log entries each
member is missing. Any node's address will do, because the command finds the Raft leader or, if there
is none, the node with the most recent data. It also shows what waiting replicas are waiting for.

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


def _kind(voters: int) -> str:
    return f"managed, {voters} voters" if voters else "static"


def execute(args: argparse.Namespace) -> int:
    from tenure.cli.main import EXIT_UNAVAILABLE
    from tenure.cluster.client.rows import cluster_status

    discovered = discover_group(args, until_leader=True)
    status = cluster_status(discovered.group)
    waiting = {node.node_id: node.problem for node in discovered.nodes.values() if node.problem}
    exit_status = 0 if status.has_quorum and status.leader else EXIT_UNAVAILABLE
    if args.json:
        emit_json(
            {
                **plain(status),
                "voters": discovered.voters,
                "waiting": waiting,
                "second_group": discovered.second_group or None,
            }
        )
        return exit_status
    if status.cluster_id:
        emit(f"cluster id    {plain(status.cluster_id)}\n")
    else:
        # Scripts read the id from that line, so it must not appear with anything else in it.
        sys.stderr.write("This node has not joined a Raft group yet, so it has no cluster id.\n")
    emit(
        f"kind          {_kind(discovered.voters)}\n"
        f"Raft leader   {status.leader or 'none'} (term {status.term})\n"
        f"quorum        {'yes' if status.has_quorum else 'no'}\n"
        f"tolerates     {plural(status.tolerates, 'more failure')}\n"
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
    rows = [(m.node_id, m.role, yes_no(m.connected), m.match_index, m.lag, m.level) for m in discovered.group.members]
    emit(table(("member", "role", "connected", "match", "lag", "max format level"), rows))
    for address, problem in waiting.items():
        emit(f"\n{printable(f'{address} is waiting: {problem}')}\n")
    if discovered.second_group:
        emit(f"\nThere is a second Raft group at {printable(discovered.second_group)}.\n")
    if exit_status or discovered.second_group:
        emit(f"\nTo check all nodes and get advice, run: {program()} doctor\n")
    elif status.leader != status.node_id:
        emit("\nOnly the Raft leader knows each member's lag, and it did not respond to this command.\n")
    return exit_status
