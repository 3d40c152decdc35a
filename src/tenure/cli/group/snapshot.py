"""``snapshot``: save, inspect and restore backups. ``recover`` shares the options that describe a new raft group."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tenure.cli.options import (
    CLIENT,
    JSON,
    LOG_FORMAT,
    Action,
    Option,
    Parser,
    address,
    addresses,
    log_level,
    open_coordinator,
    seconds,
)
from tenure.cli.output import duration, emit, emit_json
from tenure.core.errors import UsageError

if TYPE_CHECKING:
    from tenure.cluster.backup import Backup, NewGroupState
    from tenure.cluster.platform.env import RealEnv

# The same options as for ``node``, so that you can copy them.
GROUP: tuple[Option, ...] = (
    Option("--listen", "address of the node that the directory is for", address, required=True, metavar="HOST:PORT"),
    Option(
        "--advertise",
        "address under which the other nodes reach it, if that is not --listen",
        address,
        metavar="HOST:PORT",
    ),
    Option("--peers", "addresses of all nodes of the new group, separated by commas", addresses, (), metavar="LIST"),
    Option("--single", "the new group is this node alone"),
    Option("--data-dir", "the node's data directory [./tenure-data/ADDRESS]", str, metavar="DIR"),
    Option(
        "--longest-lease",
        "seconds of the longest lease time in use since the backup, if the backup does not know it",
        seconds(0.0, 604800.0),
        0.0,
        metavar="S",
    ),
    LOG_FORMAT,
    log_level("error"),
)


def members_of(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Return the node's own address, and the addresses of all members. Raises UsageError as ``node`` does."""
    me = str(args.advertise or args.listen)
    others = [peer for peer in args.peers if peer != me]
    if args.single and others:
        raise UsageError(
            "--single and --peers exclude each other",
            "leave out one of them; TENURE_SINGLE and TENURE_PEERS count, too",
        )
    if not others and not args.single:
        raise UsageError(f"node {me} has no peers", "give the addresses of the other nodes in --peers, or --single")
    return me, sorted({me, *others})


def directory_of(args: argparse.Namespace, me: str) -> str:
    """Return the data directory, by the rule of ``node``."""
    return str(args.data_dir or os.path.join("tenure-data", me.replace("unix:", "")))


@contextmanager
def disk_env() -> Iterator[RealEnv]:
    """Provide an env for work on files."""
    from tenure.cluster.platform.env import RealEnv
    from tenure.core.runtime.env import new_loop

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
        f"cluster id      {described['cluster_id']} (new: nodes of the old group are refused)\n"
        f"members         {', '.join(described['members'])}\n"
        f"first grant     {duration(described['wait'])} after the group has formed: earlier holders may still run until then\n"
    )


def _declare_file(parser: Parser) -> None:
    parser.add_argument("file", metavar="FILE", help="the backup's file")


def _read(path: str) -> tuple[Backup, int]:
    """Return a verified backup and the size of its file. Raises UsageError, BackupDamaged."""
    from tenure.cluster.backup import decode

    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise UsageError(f"backup {path!r}: {error.strerror}", "name a file that 'snapshot save' has written") from None
    return decode(data, path), len(data)


def _show(args: argparse.Namespace, backup: Backup, size: int) -> int:
    from tenure.cluster.backup import describe

    found = describe(backup, size)
    if args.json:
        emit_json({"file": args.file, **found})
        return 0
    made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(found["made_at"]))
    emit(
        f"backup        {args.file} ({size} bytes, checksum good)\n"
        f"made          {made} by {found['node_id']}\n"
        f"cluster id    {found['cluster_id'] or 'none'}\n"
        f"members       {', '.join(found['members'])}\n"
        f"log           up to index {found['index']}, term {found['term']}\n"
        f"cluster time  {duration(found['cluster_time'])}\n"
        f"leases        {found['leases']}, in {found['sessions']} sessions; the longest lease time was {duration(found['longest_lease'])}\n"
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
            Option("--any-node", "take the state of any node that answers, which may lag behind the raft leader's"),
            Option("--force", "replace FILE if it exists"),
            JSON,
        )
    )


def _save(args: argparse.Namespace) -> int:
    from tenure.cluster.backup import decode
    from tenure.cluster.client.admin.backup_download import fetch_backup
    from tenure.cluster.platform.files import write_file

    if os.path.exists(args.file) and not args.force:
        raise UsageError(f"{args.file} exists", "name another file, or add --force to replace it")
    with open_coordinator(args, admin=True) as coordinator:
        data = fetch_backup(coordinator, any_node=args.any_node, timeout_s=args.timeout)
    backup = decode(data, "what the node sent")
    write_file(args.file, data)
    return _show(args, backup, len(data))


def _declare_inspect(parser: Parser) -> None:
    parser.usage = f"{parser.prog} FILE [OPTIONS]"
    _declare_file(parser)
    parser.add_options((JSON, LOG_FORMAT, log_level("error")))


def _inspect(args: argparse.Namespace) -> int:
    return _show(args, *_read(args.file))


def _declare_restore(parser: Parser) -> None:
    parser.usage = f"{parser.prog} FILE --listen HOST:PORT (--peers LIST | --single) [OPTIONS]"
    _declare_file(parser)
    parser.add_options((*GROUP, JSON))


def _restore(args: argparse.Namespace) -> int:
    from tenure.cluster import recovery
    from tenure.cluster.backup import new_group_state

    me, members = members_of(args)
    directory = directory_of(args, me)
    backup, _ = _read(args.file)
    state = new_group_state(backup, members, round(args.longest_lease * 1000))
    with disk_env() as env:
        recovery.write_directory(env, directory, state)
    described = describe_new_group(state, directory)
    if args.json:
        emit_json(described)
    else:
        emit_new_group(described)
    return 0


ACTIONS = {
    "save": Action(
        "write a backup of a running raft group into a file",
        """
Write a backup of a running raft group into FILE. It holds the raft leader's state after one entry of the log, and a checksum. FILE gets
its name when the backup is complete.

You need a backup only if all nodes lose their data. To replace one lost node, start it with an empty data directory: it copies everything
from the others.
""",
        """
examples:
  {prog} snapshot save last-resort --connect 127.0.0.1:7101 --any-node   # there is no majority: take what this node has
  {prog} snapshot save tenure.backup --connect 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
""",
        _declare_save,
        _save,
    ),
    "inspect": Action(
        "verify a backup and show what is in it",
        """
Verify a backup's checksum, load its state, and show what is in it. Nothing is connected to.

exit status: 0 this release can restore the backup; 1 it is damaged; 2 it cannot be read, or is of a newer release.
""",
        """
example:
  {prog} snapshot inspect tenure.backup --json
""",
        _declare_inspect,
        _inspect,
    ),
    "restore": Action(
        "make the data directory of a node from a backup",
        """
Make the data directory of one node of a new raft group, which begins with the state of a backup. Run this for each node, with the same FILE
and the same members. Then start the nodes: the group forms when all of them run.

The directory must be empty or missing. Stop all nodes of the old group for good first: among themselves they would go on granting leases.

Leases and sessions of the backup are over. The new group grants nothing until the longest lease time ever in use has passed, since earlier
holders may still run. Name that time with --longest-lease if it came into use after the backup. Tokens go on above all earlier ones.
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
