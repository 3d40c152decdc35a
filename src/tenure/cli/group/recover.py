"""``tenure recover``: create a new Raft group from a surviving node after the majority is permanently lost."""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING, Any

from tenure._options import JSON, Option, Parser
from tenure.cli.group.snapshot import GROUP, describe_new_group, directory_of, disk_env, emit_new_group, members_of
from tenure.cli.output import emit, emit_json
from tenure.cluster.platform.files import (
    BEFORE_RECOVERY_SUFFIX,
    RECOVERED_SUFFIX,
    check_renamable,
    refuse_interrupted_recovery,
    replace,
    resolved_path,
)
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.cluster.backup import NewGroupState
    from tenure.cluster.recovery import Survivor

DESCRIPTION = """
Use this only if a majority of the nodes is permanently lost. It converts the data directory of a
surviving node into the first node of a new Raft group, which consists of this node alone (--single)
or of the nodes in --peers.

Without --yes, the command only shows the state of this node's log. Run it that way on every
surviving node first, then recover the node with the highest (term, index).

Writes that the lost majority acknowledged but this node never received are lost. All leases and
sessions end, and the new group grants no leases until the longest lease time ever used has passed.
Never recover while the lost nodes may still be running, because both groups would grant the same
leases.

Stop the node first. Its old directory is kept with the suffix '.before-recover'. With --peers you
also need --save, which writes a backup. Run 'snapshot restore' with that backup for each of the
other nodes, and start the nodes once all data directories are ready.
"""
EXAMPLE = """
examples:
  {prog} recover --listen 127.0.0.1:7101 --single
  {prog} recover --listen 127.0.0.1:7101 --single --yes
  {prog} recover --listen 127.0.0.1:7101 --peers 127.0.0.1:7104,127.0.0.1:7105 --save survivor.backup --yes
"""


def declare(parser: Parser) -> None:
    parser.usage = f"{parser.prog} --listen HOST:PORT (--single | --peers LIST --save FILE) [--yes] [OPTIONS]"
    parser.add_options(
        (
            *GROUP,
            Option(
                "--save",
                "write a backup of this node's data, to restore on the other nodes of the new group",
                str,
                metavar="FILE",
            ),
            Option("--yes", "perform the recovery, and accept losing writes that this node never received"),
            JSON,
        )
    )


def execute(args: argparse.Namespace) -> int:
    from tenure.cluster import recovery
    from tenure.cluster.backup import new_group_state
    from tenure.cluster.storage.storage import open_disk

    me, members = members_of(args)
    directory = resolved_path(directory_of(args, me))
    _check(args, directory, members)
    with disk_env() as env:
        # Keep the directory locked throughout, so that no node can start and write to it.
        disk = open_disk(env, directory)
        try:
            survivor = recovery.survey(env, disk, directory, me)
            state = new_group_state(survivor.backup, members, round(args.longest_lease * 1000))
            if args.yes:
                _save(args, survivor)
                recovery.write_directory(env, directory + RECOVERED_SUFFIX, state)
                replace(directory)
        finally:
            disk.close()
    _report(args, survivor, state, directory)
    return 0


def _check(args: argparse.Namespace, directory: str, members: list[str]) -> None:
    """Raise UsageError or CoordinationError if the recovery cannot succeed."""
    refuse_interrupted_recovery(directory)
    if not os.path.isdir(directory):
        raise UsageError(
            f"data directory {directory!r} does not exist", "pass the surviving node's directory with --data-dir"
        )
    for path in (directory + BEFORE_RECOVERY_SUFFIX, directory + RECOVERED_SUFFIX):
        if os.path.exists(path):
            raise UsageError(
                f"{path!r} already exists from an earlier recovery", "move or delete it if you no longer need it"
            )
    if args.yes and len(members) > 1 and not args.save:
        raise UsageError(
            "--save is required, because the other nodes of the new group need the same state",
            "pass --save FILE, or recover with --single and add the other nodes afterwards",
        )
    if args.save and os.path.exists(args.save):
        raise UsageError(f"{args.save} already exists", "pass a different file to --save")
    if args.yes:
        check_renamable(directory)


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
        f"found           a log up to index {backup.index} of term {survivor.last_term}, in a group of "
        f"{', '.join(backup.members)}\n"
        "may be lost     writes that the other nodes acknowledged but this node never received\n"
        f"also kept       entries after index {survivor.covered}, even if the last ones were never acknowledged\n"
    )
    emit_new_group(report)
    if args.yes:
        emit(f"old directory   {directory + BEFORE_RECOVERY_SUFFIX}\n")
        if args.save:
            # Every node must use the same --longest-lease, because the new cluster id is derived from it.
            longest = f" --longest-lease {args.longest_lease}" if args.longest_lease else ""
            emit(
                f"next            run 'snapshot restore {args.save}{longest}' for each other member, then start all "
                "nodes\n"
            )
    else:
        emit("nothing was changed; run the command again with --yes to recover\n")
