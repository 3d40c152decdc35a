"""Offline access to data directories: read a stopped node's data, or create a directory from a snapshot."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, cast

from tenure.cluster.platform.ports import Disk, Env, File
from tenure.cluster.storage import meta as meta_file
from tenure.cluster.storage import snapshots as snapshot_files
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.cluster.storage.journal import Journal
from tenure.cluster.storage.journal_format import Entry
from tenure.cluster.storage.meta import Meta, PersistentState
from tenure.cluster.storage.segments import SEGMENT_BYTES, SegmentLog
from tenure.cluster.storage.snapshots import Snapshot
from tenure.cluster.storage.storage import SET_ASIDE, Storage, check_files, entries_kept, guarded, open_disk, read_files
from tenure.runtime.errors import UsageError


class StoppedNodeData(NamedTuple):
    """The data of a stopped node. ``entries`` is the part of the log that the node would keep at startup."""

    state: PersistentState
    entries: Sequence[Entry]
    snapshot: Snapshot | None


def read_directory(disk: Disk, directory: str) -> StoppedNodeData:
    """Read and verify a data directory, which is open as ``disk``, without changing it.

    Raises:
        UsageError: the directory does not belong to a node that has joined a Raft group.
        StorageDamaged: a file is corrupt.
        CoordinationError: a disk operation failed.
    """
    with guarded(directory):
        found = read_files(disk)
        check_files(found)
        snapshot = found.snapshot.read() if found.snapshot else None
    if found.state is None or not found.state.joined:
        text = f"data directory {directory!r} does not belong to a node that has joined a Raft group"
        raise UsageError(text, "pass the data directory of a node that was a member of the group")
    return StoppedNodeData(found.state, entries_kept(found), snapshot)


class _SetAside:
    """The reading methods of a ``Disk``, for the data that was set aside in it."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def listdir(self) -> list[str]:
        return self._disk.list_subdirectory(SET_ASIDE)

    def exists(self, name: str) -> bool:
        return self._disk.exists(f"{SET_ASIDE}/{name}")

    def read(self, name: str) -> bytes:
        return self._disk.read(f"{SET_ASIDE}/{name}")

    def open(self, name: str) -> File:
        return self._disk.open(f"{SET_ASIDE}/{name}")


def read_set_aside(storage: Storage, directory: str) -> StoppedNodeData:
    """Read the data that an open directory has set aside. Raises the errors of ``read_directory``."""
    assert storage.disk is not None
    return read_directory(cast(Disk, _SetAside(storage.disk)), f"{directory}/{SET_ASIDE}")


def begin_directory(env: Env, directory: str, state: PersistentState, snapshot: Snapshot) -> None:
    """Initialize an empty data directory from a snapshot. A node refuses to start from a partly written one.

    Raises:
        UsageError: the directory is not empty, is in use, or is not accessible. Nothing was changed.
        CoordinationError: a disk operation failed or the disk is full. Delete the partly written files.
    """
    disk = open_disk(env, directory)
    try:
        with guarded(directory):
            if disk.listdir():
                text = f"data directory {directory!r} is not empty"
                raise UsageError(
                    text, "use an empty or new directory, because the files in this one may still be needed"
                )
            _write_files(env, disk, state, snapshot)
    finally:
        disk.close()


def _write_files(env: Env, disk: Disk, state: PersistentState, snapshot: Snapshot) -> None:
    index, term, _ = snapshot
    for _ in snapshot_files.slices(disk, snapshot):
        pass
    files = SegmentLog(disk, env, DiskThread(env), synced=True, segment_bytes=SEGMENT_BYTES)
    files.create()
    try:
        # The log starts with a placeholder for the snapshot. Only its index and term are ever read.
        Journal(files, Meta(None, state)).reset([(b"", index, term)])
        files.settle_now()
        files.seal()
        files.settle_now()
    finally:
        files.abandon()
    # Write the meta file last. Without it the directory is reported as damaged, so a node cannot mistake an incomplete
    # directory for an empty one.
    meta_file.write(disk, meta_file.encode(state))
