"""``tenure members``: list, add and remove the members of a Raft group, or set its number of voters."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tenure._options import Parser
from tenure._settings.names import CLIENT, JSON, TIMEOUT
from tenure._settings.option import Option
from tenure._settings.parsers import seconds
from tenure.cli.action import Action
from tenure.cli.group.access import open_group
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
    rows = []
    for member in members:
        log = (None, None) if member.role == "spare" else (member.match_index, member.lag)
        place = (member.host, member.zone)
        rows.append((member.node_id, member.role, yes_no(member.voter), yes_no(member.connected), *log, *place))
    head: tuple[str, ...] = ("member", "role", "votes", "connected", "match", "lag", "host", "zone")
    if not any(member.zone for member in members):
        head = head[:-2]
    emit(f"{done}\n\n" if done else "")
    emit(table(head, [row[: len(head)] for row in rows]))
    return 0


def _declare_list(parser: Parser) -> None:
    parser.add_options((*CLIENT, JSON))


def _list(args: argparse.Namespace) -> int:
    with open_group(args) as coordinator:
        return _show(args, coordinator)


def _declare_change(parser: Parser) -> None:
    parser.usage = f"{parser.prog} NODE --connect HOST:PORT [OPTIONS]"
    parser.add_argument("node", metavar="NODE", help="the address that the node advertises")
    parser.add_options(CHANGE)


def _change(args: argparse.Namespace, *, add: bool) -> int:
    from tenure.cluster.client import operations

    operations.member(args.node)
    with open_group(args, admin=True) as coordinator:
        (coordinator.members.add if add else coordinator.members.remove)(args.node, timeout=args.timeout)
        done = "added" if add else "removed"
        return _show(args, coordinator, f"{args.node} was {done}")


def _declare_resize(parser: Parser) -> None:
    parser.usage = f"{parser.prog} N --connect HOST:PORT [OPTIONS]"
    parser.add_argument("voters", metavar="N", type=int, help="the number of voters: 3, 5 or 7")
    parser.add_options((*CLIENT, JSON))


def _resize(args: argparse.Namespace) -> int:
    from tenure.cluster.client import operations

    operations.voter_count(args.voters)
    with open_group(args, admin=True) as coordinator:
        coordinator.members.resize(args.voters)
        done = f"the group will keep {args.voters} voters, and adds spares or removes voters one at a time"
        return _show(args, coordinator, done)


ACTIONS = {
    "list": Action(
        "list the members of the Raft group",
        """
List the members of the Raft group as the Raft leader sees them, including nodes that are joining or
leaving, and the spares of a managed group.

columns:
  votes   whether the member can vote; after losing its data, it has to catch up first
  match   the last log index that the member has replicated
  lag     the number of log entries that the member is missing
  host    in a managed group, the name of the replica's pod or machine
  zone    in a managed group, the replica's --zone, or else an id of its machine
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
        "add a new node to a static Raft group",
        """
Add a node to a static Raft group. Start the node first, with an empty data directory and some of
the current members in --peers. The node copies the log, and becomes a member once it has caught up.
Only one membership change can be in progress at a time.

To replace a dead node, remove it first. Otherwise the majority grows while it is still missing.
Add only nodes that stay. A replica that is scaled away later should remain a client, because each
missing member counts against the quorum. A managed group (--discover) chooses its own voters.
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
        "remove a node from a static Raft group, even if it is down",
        """
Remove a node from the Raft group, even if it is down. If the node is the Raft leader, it transfers
leadership first. Only one membership change can be in progress at a time.

The removed node shuts down, and you must empty its data directory before you can add it again.
A managed group (--discover) refuses this command. Stop the replica instead, and its vote moves.
""",
        """
example:
  {prog} members remove 127.0.0.1:7102 --connect 127.0.0.1:7101,127.0.0.1:7103
""",
        _declare_change,
        partial(_change, add=False),
    ),
    "resize": Action(
        "set the number of voters, and make a static group managed",
        """
Set the number of voters of a Raft group to 3, 5 or 7. The group then adds spares or removes
voters, one at a time. Set --voters to the same number at the next deployment.

A static group, including one with a single node, becomes a managed one. That cannot be undone.
""",
        """
example:
  {prog} members resize 5 --discover shop:7101
""",
        _declare_resize,
        _resize,
    ),
}
