"""The journal's segment files: appending records, group commit, and removing obsolete segments.

A record is *settled* once it is durable according to the node's durability setting:

- With "fsync" (``synced``), the event loop only buffers records. ``sync`` passes them to another thread, which writes
  them and calls fdatasync once for all waiting callers.
- With "process", ``flush`` writes the records in the event loop's thread, and they are settled once the kernel has
  them. Files are still synced when they are created and before older ones are removed, so that a node can start after a
  power failure.

Creating a file can block for a second, so the disk thread creates the segment files and preallocates a few. With either
setting, that thread also writes the records whose file does not exist yet. Those records wait for the syncs of creating
a file, even with "process". That happens when the first segment after a start is full.

A failed write or sync is never retried, because the kernel may have dropped the pages and a second fdatasync would
falsely succeed. The error is reported once, and no further records are settled.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from tenure.cluster._peer import SegmentFields, SegmentLogFields
from tenure.cluster.platform.ports import Disk, Env, File
from tenure.cluster.storage import journal_format as r
from tenure.cluster.storage.damage import StorageDamaged
from tenure.cluster.storage.disk_thread import DiskThread
from tenure.cluster.storage.journal_format import INDEX, Entry, Header
from tenure.cluster.storage.replay import Log, Segment
from tenure.runtime import logs

# The size of a segment file. Each new file costs an additional sync.
SEGMENT_BYTES: Final = 8 << 20
# The number of segments to preallocate once the first one is full. At full load they last about half a second.
SEGMENTS_AHEAD: Final = 4
# An older copy that overwrites a segment lacks the latest records, and so differs in this many of their last bytes.
SAMPLE_BYTES: Final = 512

PREFIX: Final = "journal-"
NEW: Final = ".new"

logger = logs.Logger(__name__)


class _OpenSegment(SegmentFields):
    """An open segment file. ``begun`` is true once its header has been written."""

    __slots__ = ("name", "removed")

    def __init__(self, header: Header, used: int, file: File | None) -> None:
        self.header = header
        self.name = segment_name(header.number)
        self.used = used
        self.file = file
        self.begun = used > r.HEADER_BYTES
        self.removed = False

    @property
    def end(self) -> int:
        return r.position_of(self.header, self.used)

    def sync(self) -> None:
        if self.file is not None:
            self.file.datasync()

    def shut(self) -> None:
        if self.file is not None:
            self.file.close()
            self.file = None


_Write = tuple[_OpenSegment, int, list[bytes]]
"""A segment, an offset and consecutive records, to be written with one pwrite."""


def segment_name(number: int) -> str:
    return f"{PREFIX}{number:016x}"


class SegmentLog(SegmentLogFields):
    """The on-disk stream of journal records. All methods must be called in the event loop's thread.

    Attributes:
        end: the position after the last record.
        settled: the position up to which all records are durable. It never decreases.
        syncs: the number of groups of records that were written and synced.
        next_index: the index of the next entry, for new segment headers. Maintained by the journal.
        on_error: called once, on the event loop, with the first I/O error.
    """

    def __init__(self, disk: Disk, env: Env, work: DiskThread, *, synced: bool, segment_bytes: int) -> None:
        self._disk = disk
        self._env = env
        self._work = work
        self._synced = synced
        self._segment_bytes = segment_bytes
        self._segments: list[_OpenSegment] = []
        self._obsolete: list[_OpenSegment] = []
        self._removing = False
        self._ahead: dict[int, File] = {}
        self._preparing = False
        self._keep_from = 0
        self._writes: list[_Write] = []
        self._group: list[_Write] | None = None
        self._group_end = self._group_keeps_from = 0
        self._group_began_s = 0.0
        self._group_callbacks: list[Callable[[], None]] = []
        self._callbacks: list[Callable[[], None]] = []
        self._last_content_end = 0
        self._proven = 0
        self.end = 0
        self.settled = 0
        self.syncs = 0
        self._sync_s = 0.0
        self.next_index = 0
        self.failed: BaseException | None = None
        self.on_error: Callable[[BaseException], None] = lambda error: None

    @property
    def sync_s(self) -> float:
        """The total seconds spent in syncs. Includes the current one, so that a stalled disk is visible."""
        return self._sync_s + (0.0 if self._group is None else self._env.clock() - self._group_began_s)

    # Creating or reopening the journal.

    def create(self) -> None:
        """Create an empty journal. May raise OSError."""
        segment = self._begin(self._segment_bytes)
        self._make(segment)
        if not self._synced:
            segment.sync()  # Without this header, the directory would have a meta file but no journal.

    def adopt(self, log: Log, segments: Sequence[Segment]) -> None:
        """Resume the log that ``replay`` found: truncate a torn tail and sync the rest.

        Raises OSError if that fails. It is safe to crash at any point in this method.
        """
        keep = log.cut.ordinal + 1 if log.cut else len(segments)
        for segment in reversed(segments[keep:]):
            # Remove the segments one at a time from the end, so that after a crash the next start truncates at the same
            # position.
            self._disk.remove(segment.name)
            self._disk.sync_directory()
        ends = [header.base for header in log.headers[1:keep]] + [log.end]
        for header, end in zip(log.headers[:keep], ends, strict=True):
            self._segments.append(
                _OpenSegment(header, r.offset_of(header, end), self._disk.open(segment_name(header.number)))
            )
        for ours, segment in zip(self._segments, segments[:keep], strict=True):
            self._rewrite_unsynced(ours, segment.data, log)
        self.end = self.settled = self._last_content_end = log.end
        self.next_index = log.next_index

    def _rewrite_unsynced(self, segment: _OpenSegment, data: bytes, log: Log) -> None:
        """Rewrite and sync the records that are not known to be durable.

        They may exist only in the page cache, because the previous process exited before syncing them or its sync
        failed. After a failed sync the kernel marks the pages as clean, so they must be written again.
        """
        assert segment.file is not None
        start = max(r.HEADER_BYTES, r.offset_of(segment.header, log.proven))
        if start < segment.used:
            segment.file.pwrite(data[start : segment.used], start)
        if log.cut and segment is self._segments[-1]:
            # Overwrite the rest with zeros, so that stale records can never be read again. The file keeps its size.
            segment.file.pwrite(bytes(segment.header.capacity - segment.used), segment.used)
        segment.file.datasync()

    # Appending records.

    def append(self, kind: int, index: int, term: int, data: bytes) -> int:
        """Buffer one record and return its position.

        After an I/O error, the position still advances but nothing is buffered.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        segment = self._segments[-1]
        size = r.RECORD_BYTES + len(data)
        if segment.used + size > segment.header.capacity:
            segment = self._begin(max(self._segment_bytes, r.HEADER_BYTES + size))
            self._prepare()
        position = self.end
        settled = self.settled
        if self.failed is None:
            if not self._writes or self._writes[-1][0] is not segment:
                self._writes.append((segment, segment.used, []))
            self._writes[-1][2].append(r.encode_record(segment.header, position, kind, index, term, settled, data))
        segment.used += size
        self.end = position + size
        self._proven = settled
        if kind != r.SEAL:
            self._last_content_end = self.end
        return position

    def flush(self) -> None:
        """Write the buffered records to the kernel.

        Does nothing with durability "fsync", or if their segment file does not exist yet. Raises OSError if the write
        fails. None of the records is then durable, and ``on_error`` is called as well.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        if self._synced:
            return
        if self.failed is not None:
            raise self.failed
        if not self._writes or self._group is not None or any(segment.file is None for segment, _, _ in self._writes):
            return
        try:
            self._write(self._writes)
        except OSError as error:
            self._fail(error)
            raise
        self._writes = []
        self.settled = self.end
        self._drop(self._keep_from)

    def sync(self, done: Callable[[], None]) -> None:
        """Call ``done`` once all records so far are durable, which may be immediately.

        ``done`` is never called after an error or after ``close``.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        if self.failed is not None:
            return
        try:
            self.flush()
        except OSError:
            return  # The error is reported through ``on_error``.
        if self.settled == self.end:
            done()
        elif self._group is not None and self._group_end == self.end:
            self._group_callbacks.append(done)
        else:
            self._callbacks.append(done)
            if self._group is None:
                self._start_group()

    def seal(self) -> None:
        """Append a SEAL record if all records are durable but nothing in the journal marks them as durable yet."""
        if self._proven < self._last_content_end <= self.settled:
            self.append(r.SEAL, 0, 0, b"")

    def drop_before(self, position: int) -> None:
        """Remove the segments that end at or before ``position``, as soon as all records so far are durable."""
        self._keep_from = position

    def was_replaced(self) -> bool:
        """Return whether records go to a file that the next start would not find. May raise OSError."""
        for segment in reversed(self._segments):
            if segment.file is not None:
                end = min(segment.used, r.offset_of(segment.header, self.settled))
                latest = range(max(r.HEADER_BYTES, end - SAMPLE_BYTES), end)
                return self._disk.was_replaced(segment.name, segment.file, latest)
        return False

    def close(self) -> None:
        """Sync the remaining records, mark them as durable, and close the files. Stop the disk thread first."""
        if self.failed is None:
            try:
                self._settle_now()
                self.seal()
                self._settle_now()
            except OSError as error:
                logger.warning("journal.close_failed error=%s", error)
        self.abandon()

    def abandon(self) -> None:
        """Close the files without writing anything."""
        for segment in self._segments + self._obsolete:
            segment.shut()
        for file in self._ahead.values():
            file.close()

    def settle_now(self) -> None:
        """Sync in the calling thread, for use while the storage is being opened. May raise OSError."""
        self._settle_now()
        self._drop(self._keep_from)

    # Reading entries back from disk.

    def read(
        self, index: int, starts: Sequence[int], end: int, done: Callable[[list[Entry], BaseException | None], None]
    ) -> None:
        """Read entries, starting at ``index``, from the settled records at the positions ``starts``.

        Reading stops at the position ``end`` or at the end of the segment. It runs in the disk thread, which also
        removes segments, so the segment cannot be removed during the read.
        """
        segment = next(segment for segment in self._segments if starts[0] < segment.end)
        header = segment.header
        size = min(end, segment.end) - starts[0]
        entries: list[Entry] = []

        def work() -> None:
            assert segment.file is not None
            data = segment.file.pread(size, r.offset_of(header, starts[0]))
            # Shift the base, because ``data`` starts at the first requested record and not at the start of the file.
            shifted = replace(header, base=starts[0] + r.HEADER_BYTES)
            for start in dict.fromkeys(start for start in starts if start < starts[0] + size):
                record = r.decode_record(shifted, data, start - starts[0], len(data))
                if record is None:
                    raise StorageDamaged(segment.name, r.offset_of(header, start), "the record is corrupt")
                found = (
                    r.decode_entries(record.data)
                    if record.kind == r.RESET
                    else [(record.data, record.index, record.term)]
                )
                entries.extend(
                    entry
                    for entry in found
                    if 0 <= entry[INDEX] - index < len(starts) and starts[entry[INDEX] - index] == start
                )

        self._work.submit(work, partial(done, entries))

    # Writing. ``_make``, ``_create`` and ``_remove`` run in the disk thread. ``_write`` also runs there when it is
    # followed by a sync or has to create the file.

    def _write(self, writes: Sequence[_Write]) -> None:
        """Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_journal.pxi``."""
        for segment, offset, records in writes:
            if not segment.begun:
                self._make(segment)
            assert segment.file is not None
            segment.file.pwrite(b"".join(records), offset)

    def _write_and_settle(self, writes: Sequence[_Write]) -> None:
        self._write(writes)
        if not self._synced:
            return
        for segment in dict.fromkeys(segment for segment, _, _ in writes):
            assert segment.file is not None
            segment.file.datasync()

    def _make(self, segment: _OpenSegment) -> None:
        """Write the segment header before any record, and create the file if it was not preallocated."""
        if segment.file is None:
            segment.file = self._create(segment.header.number, segment.header.capacity)
        segment.file.pwrite(segment.header.encode(), 0)
        if self._synced:
            segment.file.datasync()
        segment.begun = True

    def _create(self, number: int, capacity: int) -> File:
        """Create a segment under a temporary name, so that a segment file always has its full size and magic bytes."""
        name = segment_name(number)
        file = self._disk.open(name + NEW, create=True)
        try:
            file.truncate(0)
            file.preallocate(capacity)
            file.pwrite(r.MAGIC, 0)
            file.datasync()
            self._disk.rename(name + NEW, name)
            self._disk.sync_directory()
        except OSError:
            file.close()
            raise
        return file

    def _prepare(self) -> None:
        """Preallocate the next missing spare segment in the disk thread."""
        last = self._segments[-1].header.number
        missing = [number for number in range(last + 1, last + 1 + SEGMENTS_AHEAD) if number not in self._ahead]
        if self._preparing or not missing:
            return
        self._preparing = True
        number = missing[0]

        def create() -> None:
            if self._disk.free_bytes() < SEGMENTS_AHEAD * self._segment_bytes:
                raise OSError(errno.ENOSPC, "the remaining disk space is reserved for records and snapshots")
            self._ahead[number] = self._create(number, self._segment_bytes)

        def done(error: BaseException | None) -> None:
            self._preparing = False
            if error is not None:
                # The file is created again when it is needed, and a failure is reported as an error then.
                logger.info("journal.preallocation_failed file=%s error=%s", segment_name(number), error)
                return
            if number <= self._segments[-1].header.number and number in self._ahead:
                # The segment was needed before it was ready, so another file has already been created with its name.
                self._ahead.pop(number).close()
            self._prepare()

        self._work.submit(create, done)

    def _begin(self, capacity: int) -> _OpenSegment:
        number = self._segments[-1].header.number + 1 if self._segments else 1
        # The record marker has no zero bytes, so that it never matches unwritten space.
        mark = bytes(byte or 0xFF for byte in self._env.entropy(4))
        seed = int.from_bytes(self._env.entropy(4), "little")
        header = Header(number, self.end, self.next_index, self.settled, capacity, mark, seed)
        ready = self._ahead.pop(number, None)
        if ready is not None and capacity != self._segment_bytes:
            ready.close()
            ready = None
        segment = _OpenSegment(header, r.HEADER_BYTES, ready)
        self._segments.append(segment)
        return segment

    # Syncing and removing segments.

    def _start_group(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_journal.pxi``."""
        group = self._writes
        self._group = group
        self._group_end = self.end
        self._group_keeps_from = self._keep_from
        self._writes = []
        self._group_began_s = self._env.clock()
        self._group_callbacks, self._callbacks = self._callbacks, []
        segment, offset, records = group[0]
        if self._synced and len(group) == 1 and segment.begun:
            assert segment.file is not None
            self._work.write(segment.file, b"".join(records), offset, self._group_done)
        else:
            self._work.submit(lambda: self._write_and_settle(group), self._group_done)

    def _group_done(self, error: BaseException | None) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_journal.pxi``."""
        self._sync_s = self.sync_s
        callbacks, self._group_callbacks, self._group = self._group_callbacks, [], None
        if error is not None:
            self._fail(error)
            return
        self.settled = self._group_end
        keep_from = self._group_keeps_from
        self.syncs += 1
        if self._callbacks:
            with suppress(OSError):  # The error is reported through ``on_error``.
                self.flush()
            if self.settled == self.end:
                callbacks += self._callbacks
                self._callbacks = []
            elif self.failed is None:
                self._start_group()
        self._drop(keep_from)
        for callback in callbacks:
            callback()

    def _settle_now(self) -> None:
        self._write_and_settle((self._group or []) + self._writes)
        self._group = None
        self._writes = []
        self.settled = self.end

    def _drop(self, keep_from: int) -> None:
        """Remove the segments that end at or before ``keep_from``. The records that supersede them must be durable.

        Has a compiled twin in ``ext/cluster/_fast_journal.pxi``.
        """
        count = 0
        while count + 1 < len(self._segments) and self._segments[count].end <= keep_from:
            count += 1
        self._obsolete += self._segments[:count]
        del self._segments[:count]
        if self._obsolete and not self._removing:
            self._removing = True
            obsolete = tuple(self._obsolete)
            # A power failure must leave a journal, so the first remaining segment has to be on disk before the others
            # go. Those are synced before it, because a gap in front of its records would look like corruption.
            unsynced = () if self._synced else (*obsolete, self._segments[0])
            self._sync_and_remove(unsynced, obsolete)

    def _sync_and_remove(self, unsynced: Sequence[_OpenSegment], obsolete: Sequence[_OpenSegment]) -> None:
        """Sync one segment at a time, so that the disk thread can create new segments in between."""

        def synced(error: BaseException | None) -> None:
            if error is None:
                self._sync_and_remove(unsynced[1:], obsolete)
            else:
                self._fail(error)

        if unsynced:
            self._work.submit(unsynced[0].sync, synced)
        else:
            self._work.submit(lambda: self._remove(obsolete), self._removed)

    def _remove(self, obsolete: Sequence[_OpenSegment]) -> None:
        for segment in obsolete:
            segment.shut()
            with suppress(FileNotFoundError):  # An earlier attempt removed the file, but its sync failed.
                self._disk.remove(segment.name)
            # Sync after each removal, so that a crash cannot leave a gap between segments.
            self._disk.sync_directory()
            segment.removed = True

    def _removed(self, error: BaseException | None) -> None:
        self._removing = False
        # Segments must be removed oldest first, so any that remain go first in the next attempt.
        self._obsolete = [segment for segment in self._obsolete if not segment.removed]
        if error is not None:
            logger.warning("journal.segment_not_removed file=%s error=%s", self._obsolete[0].name, error)

    def _fail(self, error: BaseException) -> None:
        if self.failed is None:
            self.failed = error
            self._writes = []
            logger.error("journal.failed error=%s", error)
            # Defer the callback, because this may be running inside a call from the Raft code.
            self._env.call_soon(self.on_error, error)
