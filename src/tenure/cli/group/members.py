"""``tenure members``: list, add and remove the members of a Raft group."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tenure._options import CLIENT, JSON, TIMEOUT, Option, Parser, open_coordinator, seconds
from tenure.cli.action import Action
from tenure.cli.output import emit, emit_json, table, yes_no
from tenure.core.plain import plain

if TYPE_CHECKING:
    from tenure._coordinator import Coordinator

# Membership changes get a longer timeout, because a new node has to copy the data first.
_LONG_TIMEOUT = replace(TIMEOUT, default=60.0, read=seconds(0.05, 86_400))
CHANGE: tuple[Option, ...] = (*(_LONG_TIMEOUT if option is TIMEOUT else option for option in CLIENT), JSON)


def _show(args: argparse.Namespace, coordinator: Coordinator, done: str = "") -> int:
    """Print the member table, preceded by the message ``done`` if there is one."""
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
        "list the members of the Raft group",
        """
List the members of the Raft group as the Raft leader sees them, including nodes that are joining or
leaving.

columns:
  votes   whether the member can vote; after losing its data, it has to catch up first
  match   the last log index that the member has replicated
  lag     the number of log entries that the member is missing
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
        "add a new node to the Raft group",
        """
Add a node to the Raft group. Start the node first, with an empty data directory and with some of
the current members in --peers. The node copies the log, and becomes a member once it has caught up.
Only one membership change can be in progress at a time.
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
        "remove a node, even if it is down",
        """
Remove a node from the Raft group, even if it is down. If the node is the Raft leader, it transfers
leadership first. The removed node shuts down, and you must empty its data directory before you can
add it again. Only one membership change can be in progress at a time.
""",
        """
example:
  {prog} members remove 127.0.0.1:7102 --connect 127.0.0.1:7101,127.0.0.1:7103
""",
        _declare_change,
        partial(_change, add=False),
    ),
}
