"""``tenure recover``: create a new Raft group from the survivors after the majority is permanently lost."""

from __future__ import annotations

import argparse
import os
from dataclasses import replace as changed
from typing import TYPE_CHECKING, Any

from tenure._options import Parser
from tenure._settings.names import CONNECT, DISCOVER, JSON, SECRET_FILE, TIMEOUT, TLS
from tenure._settings.option import Option
from tenure.cli.group import recover_running
from tenure.cli.group.owner import Owner, acting_as, owner_of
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
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program, shell_word
from tenure.runtime.unexpanded import literal_path

if TYPE_CHECKING:
    from tenure.cluster.recovery.backup import NewGroupState
    from tenure.cluster.recovery.directories import SurvivingData

DESCRIPTION = """
Use this only if a majority of the voters is permanently lost. Never recover while they may still be
running, because both groups would grant the same leases.

Writes that the lost majority acknowledged but no survivor received are lost. All leases and
sessions end, and the new group grants no leases until the longest lease time ever used has passed.
If no holder can still have such a long lease, replace that time with --longest-lease. Afterwards,
answer with the incident command. Without --yes, this command only shows what it would do.

With --connect or --discover, it finds the running survivors, and starts a new group from the one
with the most recent data. Nothing has to be restarted. This needs the admin role, and is refused
while the group has a quorum, or while a node rejects the secret or certificate. If no survivor has
data, --empty starts a group without records.

With --listen, it converts the data directory of a stopped node into the first node of a new static
group, which consists of this node alone (--single) or of the nodes in --peers. Run it without --yes
on every survivor first, then recover the one with the highest (term, index). The old directory is
kept with the suffix '.before-recover'. With --peers you also need --save, which writes a backup.
Run 'snapshot restore' with it for each of the other nodes, and then start all nodes. If root runs
this command, the new directory gets the owner of the old one.

If none of these three options is on the command line, TENURE_CONNECT or TENURE_DISCOVER takes
precedence over TENURE_LISTEN.
"""
EXAMPLE = """
examples for running survivors:
  {prog} recover --connect 127.0.0.1:7101
  {prog} recover --connect 127.0.0.1:7101 --yes
  {prog} recover --discover shop:7101 --empty --longest-lease 60 --yes

examples for a stopped node:
  {prog} recover --listen 127.0.0.1:7101 --single
  {prog} recover --listen 127.0.0.1:7101 --single --yes
  {prog} recover --listen 127.0.0.1:7101 --peers 127.0.0.1:7104,127.0.0.1:7105 --save survivor.backup --yes
"""

OPTIONS = (
    changed(CONNECT, help="comma-separated addresses of running survivors", metavar="HOST:PORT[,HOST:PORT]"),
    DISCOVER,
    Option("--empty", "start without data, because no survivor has any", named="TENURE_RECOVER_EMPTY"),
    Option(
        "--ignore",
        "addresses that refuse the secret because another service has them now",
        str,
        metavar="LIST",
        named="TENURE_RECOVER_IGNORE",
    ),
    SECRET_FILE,
    *TLS,
    changed(TIMEOUT, help="seconds to wait for each step of the recovery", default=60.0),
    *(changed(each, choice=CONNECT.choice) if each.flag == "--listen" else each for each in GROUP),
    Option(
        "--save",
        "write a backup of this node's data, to restore on the other nodes of the new group",
        literal_path,
        metavar="FILE",
    ),
    Option("--yes", "perform the recovery, and accept losing writes that no survivor received"),
    JSON,
)
_ONLY_WHEN_STOPPED = ("--advertise", "--peers", "--single", "--data-dir", "--save")


def declare(parser: Parser) -> None:
    parser.usage = (
        f"{parser.prog} --connect HOST:PORT [--empty] [--longest-lease S] [--yes] [OPTIONS]\n"
        f"       {parser.prog} --listen HOST:PORT (--single | --peers LIST --save FILE) [--yes] [OPTIONS]"
    )
    parser.add_options(OPTIONS)


def execute(args: argparse.Namespace) -> int:
    if args.listen is not None:
        if args.empty:
            raise UsageError("--empty needs running replicas", "pass --connect instead of --listen")
        return _recover_stopped_node(args)
    for option in args.typed:
        if option.flag in _ONLY_WHEN_STOPPED:
            raise UsageError(
                f"{option.flag} is for a stopped node", "pass --listen, or remove it for running survivors"
            )
    return recover_running.execute(args)


def _recover_stopped_node(args: argparse.Namespace) -> int:
    from tenure.cluster.recovery import directories
    from tenure.cluster.recovery.backup import new_group_state
    from tenure.cluster.storage.storage import open_disk

    me, members = members_of(args)
    owner = owner_of(directory_of(args, me))
    directory = resolved_path(directory_of(args, me))
    renamer = None if _only_root_can_rename(directory, owner) else owner
    _check(args, directory, members)
    if args.yes:
        with acting_as(renamer):
            check_renamable(directory)
    with disk_env() as env:
        # Keep the directory locked throughout, so that no node can start and write to it.
        with acting_as(owner):
            disk = open_disk(env, directory)
        try:
            with acting_as(owner):
                survivor = directories.read_surviving_data(env, disk, directory, me)
            state = new_group_state(survivor.backup, members, round(args.longest_lease * 1000))
            if args.yes:
                _save(args, survivor)
                recovered = directory + RECOVERED_SUFFIX
                if owner is not None and renamer is None:
                    os.mkdir(recovered, 0o700)
                    os.chown(recovered, owner.uid, owner.gid, follow_symlinks=False)
                with acting_as(owner):
                    directories.write_directory(env, recovered, state)
                with acting_as(renamer):
                    replace(directory)
        finally:
            disk.close()
    _report(args, survivor, state, directory)
    return 0


def _only_root_can_rename(directory: str, owner: Owner | None) -> bool:
    """Return whether the owner's directory is in one of root's, such as /var/lib, where the owner can plant nothing."""
    parent = os.path.dirname(directory)
    if owner is None or owner_of(parent) is not None or owner_of(directory) != owner:
        return False
    with acting_as(owner):
        return not os.access(parent, os.W_OK, effective_ids=True)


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


def _save(args: argparse.Namespace, survivor: SurvivingData) -> None:
    from tenure.cluster.platform.files import write_file
    from tenure.cluster.recovery.backup import encode

    if args.save:
        write_file(args.save, encode(survivor.backup))


def _report(args: argparse.Namespace, survivor: SurvivingData, state: NewGroupState, directory: str) -> None:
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
    if not args.yes:
        emit(f"                {recover_running.SHORTER_WAIT}\n")
    emit(f"incident        {recover_running.incident_notice()}\n")
    if args.yes:
        emit(f"old directory   {directory + BEFORE_RECOVERY_SUFFIX}\n")
        if args.save:
            # Every node must use the same --longest-lease, because the new cluster id is derived from it.
            longest = f" --longest-lease {args.longest_lease}" if args.longest_lease else ""
            emit(
                f"next            for each other member, run '{program()} snapshot restore {shell_word(args.save)} "
                f"--listen ADDRESS --peers {shell_word(','.join(report['members']))}{longest}' with its --data-dir, "
                "then start all nodes\n"
            )
    else:
        emit("nothing was changed; run the command again with --yes to recover\n")
