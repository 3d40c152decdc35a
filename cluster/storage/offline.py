"""Data directories of stopped nodes: read one without changing it, or make one that begins with a state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tenure.cluster.platform.ports import Disk, Env
from tenure.cluster.storage import meta as meta_file
from tenure.cluster.storage import snapshots as snapshot_files
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.cluster.storage.journal import Journal
from tenure.cluster.storage.journal_format import Entry
from tenure.cluster.storage.meta import Meta, PersistentState
from tenure.cluster.storage.segments import SEGMENT_BYTES, SegmentLog
from tenure.cluster.storage.snapshots import Snapshot
from tenure.cluster.storage.storage import check_files, entries_kept, guarded, open_disk, read_files
from tenure.core.errors import UsageError


class StoppedNodeData(NamedTuple):
    """The data of a stopped node. ``entries``: the part of the log that a start would keep."""

    state: PersistentState
    entries: Sequence[Entry]
    snapshot: Snapshot | None


def read_directory(disk: Disk, directory: str) -> StoppedNodeData:
    """Read and verify a data directory, which is open as ``disk``, without changing it.

    Raises:
        UsageError: no node of a raft group has used it.
        StorageDamaged: a file is damaged.
        CoordinationError: the disk failed.
    """
    with guarded(directory):
        found = read_files(disk)
        check_files(found)
    if found.state is None or not found.state.joined:
        text = f"data directory {directory!r} is of no node that has belonged to a raft group"
        raise UsageError(text, "Name the directory of a node that has")
    return StoppedNodeData(found.state, entries_kept(found), found.snapshot)


def begin_directory(env: Env, directory: str, state: PersistentState, snapshot: Snapshot) -> None:
    """Fill an empty data directory. If this is interrupted, no node starts with the directory.

    Raises:
        UsageError: the directory is not empty, is in use, or cannot be used. Nothing was changed.
        CoordinationError: the disk failed or is full. Remove what was written.
    """
    disk = open_disk(env, directory)
    try:
        with guarded(directory):
            if disk.listdir():
                text = f"data directory {directory!r} is not empty"
                raise UsageError(
                    text, "Name a directory that is empty or does not exist; what is in this one may still be needed"
                )
            _fill(env, disk, state, snapshot)
    finally:
        disk.close()


def _fill(env: Env, disk: Disk, state: PersistentState, snapshot: Snapshot) -> None:
    index, term, _ = snapshot
    for _ in snapshot_files.slices(disk, snapshot):
        pass
    files = SegmentLog(disk, env, DiskThread(env), synced=True, segment_bytes=SEGMENT_BYTES)
    files.create()
    try:
        # The log continues after this entry, of which only index and term are ever read.
        Journal(files, Meta(None, state)).reset([(b"", index, term)])
        files.settle_now()
        files.seal()
        files.settle_now()
    finally:
        files.abandon()
    # Last: without this file the others count as damage, so no node takes an unfinished directory for an empty one.
    meta_file.write(disk, meta_file.encode(state))
