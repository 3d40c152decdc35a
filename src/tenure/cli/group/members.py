"""``members``: list, add and remove the members of the raft group."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tenure.cli.options import CLIENT, JSON, TIMEOUT, Action, Option, Parser, open_coordinator, seconds
from tenure.cli.output import emit, emit_json, table, yes_no
from tenure.core.plain import plain

if TYPE_CHECKING:
    from tenure.core.coordinator import Coordinator

# A node that is added has data to copy first.
_PATIENT = replace(TIMEOUT, default=60.0, read=seconds(0.05, 86_400))
CHANGE: tuple[Option, ...] = (*(_PATIENT if option is TIMEOUT else option for option in CLIENT), JSON)


def _show(args: argparse.Namespace, coordinator: Coordinator, done: str = "") -> int:
    """Print the members, below a line that says what was done."""
    members = coordinator.members.list(timeout=args.timeout)
    if args.json:
        emit_json({"members": plain(members)})
        return 0
    rows = [(m.node_id, m.role, yes_no(m.voter), yes_no(m.connected), m.match_index, m.lag) for m in members]
    emit(f"{done}\n\n" if done else "")
    emit(table(("member", "role", "votes", "connected", "match", "lag"), rows))
    return 0


def _declare_list(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def _list(args: argparse.Namespace) -> int:
    with open_coordinator(args) as coordinator:
        return _show(args, coordinator)


def _declare_change(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NODE --connect HOST:PORT [OPTIONS]"
    parser.add_argument("node", metavar="NODE", help="the address that the node advertises")
    parser.add_options(CHANGE)


def _change(args: argparse.Namespace, *, add: bool) -> int:
    from tenure.cluster.client import operations

    operations.member(args.node)
    with open_coordinator(args, admin=True) as coordinator:
        (coordinator.members.add if add else coordinator.members.remove)(args.node, timeout=args.timeout)
        return _show(args, coordinator, f"{args.node} was {'added' if add else 'removed'}")


ACTIONS = {
    "list": Action(
        "show who belongs to the raft group",
        """
Show the members of the raft group, as the raft leader sees them. Nodes that are joining or leaving are listed, too.

votes: a member that lost its data does not vote until it has caught up.
match, lag: how far the member's log reaches, and how many entries it lacks.
""",
        """
examples:
  {prog} members list --connect 127.0.0.1:7101 --json
  {prog} members list --connect 127.0.0.1:7101,127.0.0.1:7102
""",
        _declare_list,
        _list,
    ),
    "add": Action(
        "add a node that runs with an empty data directory",
        """
Add one node to the raft group. Start the node first, with an empty data directory and with some members in --peers. It copies the log,
and becomes a member when it has caught up. The raft group makes one change at a time.
""",
        """
examples:
  {prog} node --listen 127.0.0.1:7104 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  {prog} members add 127.0.0.1:7104 --connect 127.0.0.1:7101
""",
        _declare_change,
        partial(_change, add=True),
    ),
    "remove": Action(
        "remove a node, whether it runs or not",
        """
Remove one node from the raft group, whether it runs or not. If it is the raft leader, another member takes over first. The removed node
stops. It needs an empty data directory before you can add it again. The raft group makes one change at a time.
""",
        """
example:
  {prog} members remove 127.0.0.1:7102 --connect 127.0.0.1:7101,127.0.0.1:7103
""",
        _declare_change,
        partial(_change, add=False),
    ),
}
