"""Opens a data directory and checks that its files are consistent."""

from __future__ import annotations

import errno
import posixpath
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any, Final, Literal, NamedTuple

from tenure.cluster.platform.ports import DataReplaced, DirectoryInUse, Disk, Env
from tenure.cluster.protocol.status import LogEnd
from tenure.cluster.storage import meta as meta_file
from tenure.cluster.storage import segments as segment_files
from tenure.cluster.storage import snapshots as snapshot_files
from tenure.cluster.storage.damage import StorageDamaged
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.cluster.storage.journal import Journal, MemoryLog
from tenure.cluster.storage.journal_format import INDEX, TERM, Entry
from tenure.cluster.storage.meta import Meta, PersistentState
from tenure.cluster.storage.replay import Log, Segment, replay, without_unused
from tenure.cluster.storage.segments import SEGMENT_BYTES, SegmentLog
from tenure.cluster.storage.snapshots import FileSnapshots, MemorySnapshots, SnapshotFile
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError
from tenure.runtime.text import program

Durability = Literal["fsync", "process", "memory"]
DURABILITIES: Final[tuple[Durability, ...]] = ("fsync", "process", "memory")
INCARNATION_BYTES: Final = 16
SET_ASIDE: Final = "set-aside"
"""The subdirectory that holds the data with which this node last voted."""

logger = logs.Logger(__name__)


class Storage:
    """One node's meta file, journal and snapshots. Must only be used in the event loop's thread.

    Attributes:
        check_in_place: raises CoordinationError if the files were deleted or replaced while a node was using them.
    """

    def __init__(
        self,
        meta: Meta,
        journal: Journal,
        snapshots: FileSnapshots | MemorySnapshots,
        shut: Callable[[], bool],
        disk: Disk | None = None,
        check_in_place: Callable[[], None] = lambda: None,
    ) -> None:
        self.meta = meta
        self.journal = journal
        self.snapshots = snapshots
        self.disk = disk
        self.check_in_place = check_in_place
        self._shut: Callable[[], bool] | None = shut

    @property
    def empty(self) -> bool:
        """Whether this node has never been part of a Raft group, so it has no term, snapshot or real log entry."""
        journal = self.journal
        return not self.meta.term and not self.snapshots.index and not (len(journal) and journal[-1][TERM])

    @property
    def log_end(self) -> LogEnd:
        _, index, term = self.journal[-1] if len(self.journal) else (b"", 0, 0)
        return LogEnd(self.meta.cluster_id, term, index)

    def discarding(self) -> dict[str, Any]:
        """Return the changes of the meta file after which the directory is empty when it is next opened."""
        is_kept = self.meta.formed and self.disk is not None
        return {"data_state": "discarded", "set_aside": self.log_end if is_kept else self.meta.set_aside}

    def close(self) -> None:
        """Write buffered records, close the files and unlock the directory. Pending callbacks are never called.

        This method blocks, and can be called more than once. If the disk has stalled, it gives up after
        ``disk_thread.STOP_WAIT_S`` and leaves the directory locked.
        """
        shut, self._shut = self._shut, None
        if shut is not None and not shut():
            logger.warning("storage.close_timeout the disk is not responding, so the data directory stays locked")


class DirectoryFiles(NamedTuple):
    """The verified contents of a data directory. ``half_written`` is true if it has an incomplete snapshot."""

    state: PersistentState | None
    segments: list[Segment]
    log: Log | None
    snapshot: SnapshotFile | None
    half_written: bool


def open_storage(
    env: Env, directory: str | None, durability: Durability, *, segment_bytes: int = SEGMENT_BYTES
) -> Storage:
    """Open or create a data directory. Blocks while it reads and verifies all files.

    Args:
        directory: created with mode 0700 if needed, and locked until ``close``. None keeps everything in memory.
        durability: "fsync" survives a power failure, "process" survives ``kill -9``, and "memory" writes nothing.
        segment_bytes: the size of a journal segment.

    Raises:
        UsageError: the durability is unknown, or the path is in use, is not a directory or is not accessible.
        StorageDamaged: a file is corrupt. Nothing was changed.
        CoordinationError: a disk operation failed or the disk is full.
    """
    if durability not in DURABILITIES:
        raise UsageError(f"durability {durability!r} is unknown", f"choose one of {', '.join(DURABILITIES)}")
    if directory is None or durability == "memory":
        return memory_storage(env, PersistentState())
    disk = open_disk(env, directory)
    try:
        with guarded(directory):
            storage = _open_files(env, disk, directory, durability == "fsync", segment_bytes)
    except BaseException:
        disk.close()
        raise
    journal = storage.journal
    logger.debug(
        "storage.opened directory=%s durability=%s term=%d entries=%d first=%d snapshot=%d",
        directory, durability, storage.meta.term, len(journal), journal.getRaftCommitIndex(), storage.snapshots.index,
    )  # fmt: skip
    return storage


def memory_storage(env: Env, state: PersistentState) -> Storage:
    """Return an empty storage that writes nothing. It remains usable after ``close``."""
    meta = Meta(None, replace(state, incarnation=env.entropy(INCARNATION_BYTES)))
    return Storage(meta, Journal(MemoryLog(), meta), MemorySnapshots(env), lambda: True)


@contextmanager
def guarded(directory: str) -> Iterator[None]:
    """Convert OSError to CoordinationError, and add the directory's name to errors."""
    try:
        yield
    except StorageDamaged as error:
        raise error.within(directory) from None
    except OSError as error:
        raise _explain(error, directory, file=posixpath.basename(error.filename or "")) from error


def open_disk(env: Env, directory: str) -> Disk:
    """Open and lock a directory. Raises UsageError if it is in use or unusable, or CoordinationError on I/O errors."""
    try:
        return env.disk(directory)
    except BlockingIOError as error:
        text = f"data directory {directory!r} is in use by another node"
        raise DirectoryInUse(text, "stop the other node, or use a separate directory for this one") from error
    except OSError as error:
        raise _explain(error, directory) from error


def _explain(error: OSError, directory: str, file: str = "") -> CoordinationError:
    reason = f"{file}: {error.strerror}" if file else error.strerror or str(error)
    if isinstance(error, (FileExistsError, NotADirectoryError)):
        return UsageError(
            f"data directory {directory!r} is not a directory", "Pass a directory, or a path where one can be created"
        )
    kind = UsageError if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM) else CoordinationError
    return kind(f"data directory {directory!r} cannot be used: {reason}", hint_for(error))


def hint_for(error: OSError) -> str:
    """Return what the operator should do about an error from the data directory."""
    if error.errno == errno.EROFS:
        return (
            "Mount the file system for writing, or use a directory on a writable volume. "
            "If it was writable before, check the kernel's log for disk errors"
        )
    if error.errno in (errno.EACCES, errno.EPERM):
        return (
            "Make sure that the user running this node owns the directory (mode 0700) and its files, "
            "or use another directory"
        )
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "Free some disk space"
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return "Raise the limit on open files (ulimit -n, or the system's own limit), or find what keeps so many open"
    if error.errno == errno.ENOMEM:
        return "Free some memory, or raise this process's memory limit"
    return "Check the disk, then start the node again"


def _open_files(env: Env, disk: Disk, directory: str, synced: bool, segment_bytes: int) -> Storage:
    state = _read_state(disk)
    if state is not None and state.data_state == "discarded":
        if state.formed:
            _set_aside(disk, state)
        for name in _data_files(disk):
            disk.remove(name)
        found = DirectoryFiles(state.without_data(), [], None, None, False)
    else:
        found = read_files(disk)
        check_files(found)
    if found.state and found.state.set_aside and not disk.exists(f"{SET_ASIDE}/{meta_file.NAME}"):
        found = found._replace(state=replace(found.state, set_aside=None))
    if found.log and found.log.cut:
        _log_truncation(directory, found.segments, found.log)
    # Sync the directory before removing old files. The previous process may have exited before syncing a rename, so a
    # power failure could otherwise lose both the old and the new file. Modify the directory first, because after a
    # failed sync the kernel may consider it clean.
    try:
        disk.open(meta_file.NEW, create=True).close()
        disk.remove(meta_file.NEW)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        # Continue, because removing the leftover files may free some space.
    disk.sync_directory()
    _remove_leftovers(disk, {segment.name for segment in found.segments})
    disk.sync_directory()
    work = DiskThread(env)
    files = SegmentLog(disk, env, work, synced=synced, segment_bytes=segment_bytes)
    meta = Meta(disk, found.state or PersistentState())
    try:
        journal = _open_journal(found, files, meta)
        if not meta.incarnation:
            # Write the meta file last, so that a directory with a meta file always has a journal. A restored directory
            # already has both, and only needs its random id (``incarnation``).
            meta.save(incarnation=env.entropy(INCARNATION_BYTES))
    except BaseException:
        files.abandon()
        raise

    def report_error(error: BaseException) -> None:
        # Defer the callback, because the save may have failed inside a call from the Raft code.
        env.call_soon(journal.failed, error)

    def shut() -> bool:
        if not work.stop():
            return False
        journal.close()
        disk.close()
        return True

    def check_in_place() -> None:
        with guarded(directory):
            was_replaced = files.was_replaced()
        if was_replaced:
            raise DataReplaced(
                f"data directory {directory!r} was deleted or replaced while its node was running, so it lacks writes "
                "that the node has confirmed",
                "move it aside and restart with an empty one if the other nodes have a majority; "
                f"otherwise see '{program()} recover --help'",
            )

    meta.on_error = report_error
    snapshots = FileSnapshots(disk, work, directory, found.snapshot.index if found.snapshot else 0, segment_bytes)
    return Storage(meta, journal, snapshots, shut, disk, check_in_place)


def _set_aside(disk: Disk, state: PersistentState) -> None:
    """Move the log and the snapshots into ``SET_ASIDE``, replacing its contents. This is repeated after a crash."""
    path = f"{SET_ASIDE}/{meta_file.NAME}"
    cluster_id = state.set_aside.cluster_id if state.set_aside else state.cluster_id
    content = meta_file.encode(replace(state, data_state="left", cluster_id=cluster_id))
    if not disk.exists(path) or disk.read(path) != content:
        disk.empty_subdirectory(SET_ASIDE)
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(content, 0)
        file.datasync()
    disk.sync_directory()
    for name in _data_files(disk):
        disk.rename(name, f"{SET_ASIDE}/{name}")
    disk.sync_directory()
    # The mark stays until the new journal exists, which must not be taken for more data to set aside.
    meta_file.write(disk, meta_file.encode(replace(state.without_data(), data_state="discarded")))


def _data_files(disk: Disk) -> list[str]:
    return [*_names(disk, segment_files.PREFIX), *_names(disk, snapshot_files.PREFIX)]


def _open_journal(found: DirectoryFiles, files: SegmentLog, meta: Meta) -> Journal:
    if found.log is None:
        files.create()
        return Journal(files, meta)
    files.adopt(found.log, found.segments)
    journal = Journal(files, meta, found.log.entries, found.log.starts)
    if found.snapshot and not entries_kept(found):
        index = found.snapshot.index
        term = found.snapshot.term
        logger.warning(
            "journal.reset index=%d term=%d discarding the journal because the snapshot supersedes it", index, term
        )
        # pysyncobj needs a first entry. This placeholder is never sent, and only its index and term are read.
        journal.reset([(b"", index, term)])
        files.settle_now()
    return journal


def _log_truncation(directory: str, segments: list[Segment], log: Log) -> None:
    assert log.cut is not None
    file = posixpath.join(directory, segments[log.cut.ordinal].name)
    logger.warning(
        "journal.tail_truncated file=%s offset=%d last_index=%d "
        "discarded the last writes because they were incomplete or corrupt; earlier records are intact",
        file, log.cut.offset, log.next_index - 1,
    )  # fmt: skip


def _remove_leftovers(disk: Disk, segments: set[str]) -> None:
    """Remove temporary files, unused journal segments and superseded snapshots."""
    snapshots = _names(disk, snapshot_files.PREFIX)
    for name in snapshots[:-1] + [name for name in _names(disk, segment_files.PREFIX) if name not in segments]:
        disk.remove(name)
    for name in disk.listdir():
        stem = name.removesuffix(".new")
        if stem != name and (stem == meta_file.NAME or stem.startswith((segment_files.PREFIX, snapshot_files.PREFIX))):
            disk.remove(name)


def _names(disk: Disk, prefix: str) -> list[str]:
    """Return the names of complete files with this prefix, in order."""
    return sorted(name for name in disk.listdir() if name.startswith(prefix) and not name.endswith(".new"))


def _read_state(disk: Disk) -> PersistentState | None:
    return meta_file.decode(disk.read(meta_file.NAME)) if disk.exists(meta_file.NAME) else None


def read_files(disk: Disk) -> DirectoryFiles:
    """Read and verify every file, without changing any. May raise StorageDamaged or OSError."""
    state = _read_state(disk)
    segments = without_unused([Segment(name, disk.read(name)) for name in _names(disk, segment_files.PREFIX)])
    snapshots = _names(disk, snapshot_files.PREFIX)
    snapshot = SnapshotFile(disk, snapshots[-1]) if snapshots else None
    if snapshot:
        snapshot.verify()
    half_written = any(name.startswith(snapshot_files.PREFIX) and name.endswith(".new") for name in disk.listdir())
    return DirectoryFiles(state, segments, replay(segments) if segments else None, snapshot, half_written)


def check_files(found: DirectoryFiles) -> None:
    """Raise StorageDamaged if the files are individually valid but inconsistent with each other."""
    state = found.state
    log = found.log
    snapshot = found.snapshot
    first_segment = found.segments[0].name if found.segments else segment_files.segment_name(1)
    if state is None:
        # A node writes its meta file before any snapshot or record. If those exist without it, the meta file was lost
        # or a restore was interrupted.
        if snapshot or found.half_written or (log and log.records):
            text = "the file with this node's term and vote is missing, or a restore into this directory did not finish"
            raise StorageDamaged(meta_file.NAME, 0, text)
        return
    if log is None:
        raise StorageDamaged(first_segment, 0, "the journal is missing")
    covered = snapshot.index if snapshot else 0
    if log.head > covered + 1:
        have = f"the snapshot ends at {covered}" if covered else "there is no snapshot"
        raise StorageDamaged(first_segment, 0, f"the journal begins at index {log.head} and {have}")
    newest = max(snapshot.term if snapshot else 0, log.entries[-1][TERM] if log.entries else 0)
    if state.term < newest:
        raise StorageDamaged(
            meta_file.NAME,
            0,
            f"the file is an outdated copy: it has term {state.term}, but there are entries of term {newest}",
        )


def entries_kept(found: DirectoryFiles) -> Sequence[Entry]:
    """Return the log's entries if they are consistent with the snapshot, otherwise an empty sequence.

    When a snapshot replaces a conflicting log, the snapshot is saved first, so a crash can leave both on disk.
    """
    entries = found.log.entries if found.log else []
    if not entries or found.snapshot is None:
        return entries
    pos = found.snapshot.index - entries[0][INDEX]
    return entries if pos < len(entries) and (pos < 0 or entries[pos][TERM] == found.snapshot.term) else ()
