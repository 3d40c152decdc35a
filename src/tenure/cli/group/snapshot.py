"""``tenure snapshot``: save, inspect and restore backups of a Raft group.

``tenure recover`` reuses the options and helpers that describe the new group.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tenure._options import Parser
from tenure._settings.names import CLIENT, DISCOVER, JSON, LOG_FORMAT, log_level
from tenure._settings.option import Option
from tenure._settings.parsers import address, addresses, seconds
from tenure.cli.action import Action
from tenure.cli.group.access import open_group
from tenure.cli.group.owner import acting_as, owner_of
from tenure.cli.output import duration, emit, emit_json
from tenure.runtime.errors import UsageError
from tenure.runtime.text import program, shell_word
from tenure.runtime.unexpanded import literal_path

if TYPE_CHECKING:
    from tenure.cluster.platform.env import RealEnv
    from tenure.cluster.recovery.backup import Backup, NewGroupState

# These options match those of ``tenure node``, so that users can copy them from that command line.
GROUP: tuple[Option, ...] = (
    Option(
        "--listen", "address of the node that will use the data directory", address, required=True, metavar="HOST:PORT"
    ),
    Option(
        "--advertise",
        "address that other nodes use to reach this one, if different from --listen",
        address,
        metavar="HOST:PORT",
    ),
    Option("--peers", "comma-separated addresses of all nodes in the new group", addresses, (), metavar="LIST"),
    Option("--single", "create a single-node group"),
    Option("--data-dir", "the node's data directory (default: ./tenure-data/ADDRESS)", literal_path, metavar="DIR"),
    Option(
        "--longest-lease",
        "the longest lease time that may still be in use, in seconds (default: the longest ever used)",
        seconds(0.0, 604800.0),
        0.0,
        metavar="DURATION",
    ),
    LOG_FORMAT,
    log_level("error"),
)


def members_of(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Return this node's address and the addresses of all members. Raises UsageError if the options conflict."""
    me = str(args.advertise or args.listen)
    others = [peer for peer in args.peers if peer != me]
    if args.single and others:
        raise UsageError(
            "--single and --peers cannot be used together",
            "remove one of them, and check TENURE_SINGLE and TENURE_PEERS in the environment",
        )
    if not others and not args.single:
        raise UsageError(f"node {me} has no peers", "pass the addresses of the other nodes in --peers, or use --single")
    return me, sorted({me, *others})


def directory_of(args: argparse.Namespace, me: str) -> str:
    """Return the data directory, with the same default as ``tenure node``."""
    return str(args.data_dir or os.path.join("tenure-data", me.replace("unix:", "")))


@contextmanager
def disk_env() -> Iterator[RealEnv]:
    """Yield a ``RealEnv`` for file operations, and close it afterwards."""
    from tenure.cluster.platform.env import RealEnv
    from tenure.runtime.env import new_loop

    loop = new_loop()
    env = RealEnv(loop)
    try:
        yield env
    finally:
        env.close()
        loop.close()


def describe_new_group(state: NewGroupState, directory: str) -> dict[str, Any]:
    return {
        "data_dir": directory,
        "cluster_id": state.cluster_id.hex(),
        "members": list(state.members),
        "index": state.index,
        "term": state.term,
        "wait": state.wait_ms / 1000,
    }


def emit_new_group(described: dict[str, Any]) -> None:
    emit(
        f"data directory  {described['data_dir']}\n"
        f"cluster id      {described['cluster_id']} (new; nodes of the old group will be rejected)\n"
        f"members         {', '.join(described['members'])}\n"
        f"first grant     {duration(described['wait'])} after the group forms, because earlier holders may run until "
        "then\n"
    )


def _file_path(text: str) -> str:
    try:
        return literal_path(text)
    except UsageError as error:
        # argparse would replace the message of a ValueError.
        raise argparse.ArgumentTypeError(str(error)) from None


def _declare_file(parser: Parser) -> None:
    parser.add_argument("file", metavar="FILE", type=_file_path, help="path of the backup file")


def _read(path: str) -> tuple[Backup, int]:
    """Read and verify a backup, and return it with its file size. Raises UsageError or BackupDamaged."""
    from tenure.cluster.recovery.backup import decode

    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise UsageError(
            f"cannot read backup {path!r}: {error.strerror}", "pass a file written by 'snapshot save'"
        ) from None
    return decode(data, path), len(data)


def _show(args: argparse.Namespace, backup: Backup, size: int) -> int:
    from tenure.cluster.recovery.backup import describe

    found = describe(backup, size)
    if args.json:
        emit_json({"file": args.file, **found})
        return 0
    made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(found["made_at"]))
    emit(
        f"backup        {args.file} ({size} bytes, checksum OK)\n"
        f"created       {made} by {found['node_id']}\n"
        f"cluster id    {found['cluster_id'] or 'none'}\n"
        f"members       {', '.join(found['members'])}\n"
        f"log           up to index {found['index']}, term {found['term']}\n"
        f"cluster time  {duration(found['cluster_time'])}\n"
        f"leases        {found['leases']}, in {found['sessions']} sessions; the longest lease time was "
        f"{duration(found['longest_lease'])}\n"
        f"records       {found['records']}, {found['record_bytes']} bytes of keys, names and values\n"
        f"next token    {found['next_token']}\n"
    )
    return 0


def _declare_save(parser: Parser) -> None:
    parser.usage = f"{parser.prog} FILE --connect HOST:PORT [OPTIONS]"
    _declare_file(parser)
    parser.add_options(
        (
            *CLIENT,
            Option("--any-node", "back up from any node that responds, even if it lags behind the Raft leader"),
            Option("--force", "replace FILE if it exists"),
            JSON,
        )
    )


def _save(args: argparse.Namespace) -> int:
    from tenure._connect_raft import raft_of
    from tenure.cluster.client.admin.backup_download import fetch_backup
    from tenure.cluster.platform.files import write_file
    from tenure.cluster.recovery.backup import decode

    if os.path.exists(args.file) and not args.force:
        raise UsageError(f"{args.file} already exists", "choose a different file, or pass --force to replace it")
    with open_group(args, admin=True) as coordinator:
        data = fetch_backup(raft_of(coordinator), any_node=args.any_node, timeout_s=args.timeout)
    backup = decode(data, "the node's response")
    write_file(args.file, data)
    return _show(args, backup, len(data))


def _declare_inspect(parser: Parser) -> None:
    parser.usage = f"{parser.prog} FILE [OPTIONS]"
    _declare_file(parser)
    parser.add_options((JSON, LOG_FORMAT, log_level("error")))


def _inspect(args: argparse.Namespace) -> int:
    return _show(args, *_read(args.file))


def _declare_restore(parser: Parser) -> None:
    parser.usage = f"{parser.prog} FILE --listen HOST:PORT (--peers LIST | --single | --discover NAME:PORT) [OPTIONS]"
    _declare_file(parser)
    kinds = [replace(each, choice=DISCOVER.choice) if each.flag == "--peers" else each for each in GROUP]
    parser.add_options((*kinds, DISCOVER, JSON))


def _restore(args: argparse.Namespace) -> int:
    from tenure.cluster.recovery import directories
    from tenure.cluster.recovery.backup import new_group_state

    if args.discover and not args.single:
        return _restore_for_recovery(args)
    me, members = members_of(args)
    directory = directory_of(args, me)
    backup, _ = _read(args.file)
    state = new_group_state(backup, members, round(args.longest_lease * 1000))
    with disk_env() as env, acting_as(owner_of(directory)):
        directories.write_directory(env, directory, state)
    described = describe_new_group(state, directory)
    if args.json:
        emit_json(described)
    else:
        emit_new_group(described)
    return 0


def _restore_for_recovery(args: argparse.Namespace) -> int:
    """Write a directory that counts as a survivor of the backup's group. Its replica never votes with that data."""
    from tenure.cluster.recovery import directories
    from tenure.cluster.recovery.backup import load, new_group_state

    me = str(args.advertise or args.listen)
    directory = directory_of(args, me)
    backup, _ = _read(args.file)
    state = new_group_state(backup, [me], round(args.longest_lease * 1000))
    state = replace(state, cluster_id=load(backup.state, args.file).cluster_id or state.cluster_id)
    with disk_env() as env, acting_as(owner_of(directory)):
        directories.write_directory(env, directory, state)
    discover = shell_word(",".join(args.discover))
    following = f"start all replicas, then run: {program()} recover --discover {discover} --yes"
    if args.json:
        emit_json({"data_dir": directory, "next": following})
    else:
        emit(f"data directory  {directory} (the other replicas need no copy)\nnext            {following}\n")
    return 0


ACTIONS = {
    "save": Action(
        "back up a running Raft group to a file",
        """
Back up a running Raft group to FILE. The backup contains a consistent snapshot of the Raft leader's
state, and a checksum. FILE only appears once the backup is complete.

You only need a backup if all nodes lose their data. To replace a single node, start it with an
empty data directory, and it copies the data from the other nodes.
""",
        """
examples:
  {prog} snapshot save last-resort --connect 127.0.0.1:7101 --any-node   # when there is no quorum
  {prog} snapshot save tenure.backup --connect 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
""",
        _declare_save,
        _save,
    ),
    "inspect": Action(
        "verify a backup and summarize its contents",
        """
Verify a backup's checksum, load it, and summarize its contents. This does not connect to any node.

exit status: 0 if this version of tenure can restore the backup; 1 if the backup is corrupt; 2 if it
cannot be read, or was written by a newer version.
""",
        """
example:
  {prog} snapshot inspect tenure.backup --json
""",
        _declare_inspect,
        _inspect,
    ),
    "restore": Action(
        "create a node's data directory from a backup",
        """
Create the data directory for one node of a new Raft group from a backup. Run this for each node,
with the same FILE and the same members. Then start the nodes. The group forms once all of them are
running.

For a managed group, pass --discover instead, and restore only one replica's directory. Then start
the replicas, and run 'recover --connect', which creates the new group from that data.

The directory must be empty or not exist. Shut down all nodes of the old group permanently first,
because they would otherwise keep granting leases.

If root runs this command, the files get the owner of the directory, or of its nearest parent that
exists. That user does not have to be able to read FILE.

Leases and sessions in the backup are not restored. Because earlier holders may still be running,
the new group grants no leases until the longest lease time ever used has passed. If you started
using a longer lease time after the backup, pass it with --longest-lease. New fencing tokens are
higher than all earlier ones.
""",
        """
example, for each node with its own --listen:
  {prog} snapshot restore tenure.backup --listen 127.0.0.1:7101 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  {prog} node --listen 127.0.0.1:7101 --peers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
""",
        _declare_restore,
        _restore,
    ),
}
