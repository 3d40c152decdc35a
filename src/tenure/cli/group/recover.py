"""``recover``: make a new raft group from one surviving node, after the majority is lost for good."""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING, Any

from tenure.cli.group.snapshot import GROUP, describe_new_group, directory_of, disk_env, emit_new_group, members_of
from tenure.cli.options import JSON, Option, Parser
from tenure.cli.output import emit, emit_json
from tenure.cluster.platform.files import (
    BEFORE,
    BESIDE,
    refuse_interrupted_recovery,
    refuse_unmovable,
    replace,
    true_path,
)
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.cluster.backup import NewGroupState
    from tenure.cluster.recovery import Survivor

DESCRIPTION = """
Use this only if the majority of a raft group is lost for good. It turns the data directory of one surviving node into that of the first
node of a new group: of this node alone (--single), or of the nodes in --peers.

Without --yes it changes nothing, and shows what this node has. Do that on every survivor first. Then recover the one with the greatest
(term, index).

You lose everything that the lost majority had acknowledged and this node had not received. All leases and sessions are over. The new
group grants nothing until the longest lease time ever in use has passed. Never recover while lost nodes may still run: two groups would
grant the same names.

Stop the node first. Its old directory is kept, with '.before-recover' after its name. With --peers you also need --save: from that backup
'snapshot restore' makes the directories of the other nodes. Start the nodes when all directories are there.
"""
EXAMPLE = """
examples:
  {prog} recover --listen 127.0.0.1:7101 --single
  {prog} recover --listen 127.0.0.1:7101 --single --yes
  {prog} recover --listen 127.0.0.1:7101 --peers 127.0.0.1:7101,127.0.0.1:7104,127.0.0.1:7105 --save survivor.backup --yes
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} --listen HOST:PORT (--single | --peers LIST --save FILE) [--yes] [OPTIONS]"
    parser.add_options(
        (
            *GROUP,
            Option(
                "--save",
                "write a backup of what this node has, for the other nodes of the new group",
                str,
                metavar="FILE",
            ),
            Option("--yes", "do it, and lose what only the lost majority had"),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster import recovery
    from tenure.cluster.backup import new_group_state
    from tenure.cluster.storage.storage import open_disk

    me, members = members_of(args)
    directory = true_path(directory_of(args, me))
    _check(args, directory, members)
    with disk_env() as env:
        # Locked to the end, so that no node can start and write here meanwhile.
        disk = open_disk(env, directory)
        try:
            survivor = recovery.survey(env, disk, directory, me)
            state = new_group_state(survivor.backup, members, round(args.longest_lease * 1000))
            if args.yes:
                _save(args, survivor)
                recovery.write_directory(env, directory + BESIDE, state)
                replace(directory)
        finally:
            disk.close()
    _report(args, survivor, state, directory)
    return 0


def _check(args: argparse.Namespace, directory: str, members: list[str]) -> None:
    """Raise UsageError or CoordinationError if the recovery cannot succeed."""
    refuse_interrupted_recovery(directory)
    if not os.path.isdir(directory):
        raise UsageError(f"there is no data directory {directory!r}", "name the surviving node's with --data-dir")
    for taken in (directory + BEFORE, directory + BESIDE):
        if os.path.exists(taken):
            raise UsageError(f"{taken!r} exists, from an earlier recover", "move it away, if it is not needed any more")
    if args.yes and len(members) > 1 and not args.save:
        raise UsageError(
            "--save is missing: the other nodes of the new group need the same state",
            "give --save FILE, or recover with --single and let the others join afterwards",
        )
    if args.save and os.path.exists(args.save):
        raise UsageError(f"{args.save} exists", "name another file for --save")
    if args.yes:
        refuse_unmovable(directory)


def _save(args: argparse.Namespace, survivor: Survivor) -> None:
    from tenure.cluster.backup import encode
    from tenure.cluster.platform.files import write_file

    if args.save:
        write_file(args.save, encode(survivor.backup))


def _report(args: argparse.Namespace, survivor: Survivor, state: NewGroupState, directory: str) -> None:
    backup = survivor.backup
    report: dict[str, Any] = {
        "done": args.yes,
        "found": {
            "index": backup.index,
            "last_term": survivor.last_term,
            "surely_committed": survivor.covered,
            "members": list(backup.members),
        },
        **describe_new_group(state, directory),
    }
    if args.json:
        emit_json(report)
        return
    emit(
        f"found           a log up to index {backup.index} of term {survivor.last_term}, in a group of {', '.join(backup.members)}\n"
        "may be lost     what the others acknowledged and this node had not received\n"
        f"kept            also the entries after {survivor.covered}, which may never have been acknowledged\n"
    )
    emit_new_group(report)
    if args.yes:
        emit(f"old directory   {directory + BEFORE}\n")
        if args.save:
            # The new cluster id depends on it.
            longest = f" --longest-lease {args.longest_lease}" if args.longest_lease else ""
            emit(
                f"next            'snapshot restore {args.save}{longest}' for each other member, then start all nodes\n"
            )
    else:
        emit("nothing was changed; repeat it with --yes\n")
