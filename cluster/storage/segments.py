"""The journal's segment files: appending, syncing in groups, and removing.

A record is *settled* when it is durable in the sense of the node's durability:

- "fsync" (``synced``): the loop only buffers records. ``sync`` passes them to another thread, which writes them and calls fdatasync, once
  for all callers that came meanwhile.
- "process": ``flush`` writes the records on the loop's thread. They are settled when the kernel has them.

The disk thread creates segment files, and some of them ahead, because the file system may make that wait for a second. Records for a file
that does not exist yet are written by that thread with either durability.

A failed write or sync is final. The disk's content is unknown from then on: a second fdatasync would succeed for pages that the kernel has
dropped. So nothing is settled any more, and the error is reported once.
"""

from __future__ import annotations

import errno
import logging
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
from tenure.cluster.storage.journal_format import Entry, Header
from tenure.cluster.storage.replay import Log, Segment

# The size of a segment file. Each new file costs one more sync.
SEGMENT_BYTES: Final = 8 << 20
# A log that has filled one segment has this many empty ones ready. At full load they last for about half a second.
SEGMENTS_AHEAD: Final = 4

PREFIX: Final = "journal-"
NEW: Final = ".new"

logger = logging.getLogger(__name__)


class _Open(SegmentFields):
    """A segment in use. ``begun``: its file contains the header."""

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

    def shut(self) -> None:
        if self.file is not None:
            self.file.close()
            self.file = None


_Write = tuple[_Open, int, list[bytes]]
"""Successive records of one segment and their offset in it, for one pwrite."""


def segment_name(number: int) -> str:
    return f"{PREFIX}{number:016x}"


class SegmentLog(SegmentLogFields):
    """The stream of records on disk. Call all methods on the loop's thread.

    Attributes:
        end: the position after the last record.
        settled: everything before this position is settled. It never decreases.
        syncs: how many groups of records were written and synced.
        next_index: the index of the next entry, for the header of a new segment. The journal sets it.
        on_error: called once, on the loop, with the error.
    """

    def __init__(self, disk: Disk, env: Env, work: DiskThread, *, synced: bool, segment_bytes: int) -> None:
        self._disk = disk
        self._env = env
        self._work = work
        self._synced = synced
        self._segment_bytes = segment_bytes
        self._segments: list[_Open] = []
        self._doomed: list[_Open] = []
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
        """The seconds that the syncs took, with the one under way: it may never end."""
        return self._sync_s + (0.0 if self._group is None else self._env.clock() - self._group_began_s)

    # Opening.

    def create(self) -> None:
        """Create an empty journal. Raises OSError."""
        segment = self._begin(self._segment_bytes)
        self._make(segment)

    def adopt(self, log: Log, segments: Sequence[Segment]) -> None:
        """Continue the log that ``replay`` found: cut off a torn tail and settle the rest. Raises OSError. A crash here does no harm."""
        keep = log.cut.ordinal + 1 if log.cut else len(segments)
        for segment in reversed(segments[keep:]):
            # From the end, one by one. After a crash here, the next start cuts at the same place.
            self._disk.remove(segment.name)
            self._disk.sync_directory()
        ends = [header.base for header in log.headers[1:keep]] + [log.end]
        for header, end in zip(log.headers[:keep], ends, strict=True):
            self._segments.append(_Open(header, r.offset_of(header, end), self._disk.open(segment_name(header.number))))
        for ours, segment in zip(self._segments, segments[:keep], strict=True):
            self._settle_again(ours, segment.data, log)
        self.end = self.settled = self._last_content_end = log.end
        self.next_index = log.next_index

    def _settle_again(self, segment: _Open, data: bytes, log: Log) -> None:
        """Write the records that nothing proves to be durable again, and sync them.

        They may exist in the kernel only. The last process may have ended before its sync, or its sync may have failed, after which the
        kernel considers the pages clean.
        """
        assert segment.file is not None
        start = max(r.HEADER_BYTES, r.offset_of(segment.header, log.proven))
        if start < segment.used:
            segment.file.pwrite(data[start : segment.used], start)
        if log.cut and segment is self._segments[-1]:
            # Write zeros, because old records beyond the cut must never be read again. A file's size never changes.
            segment.file.pwrite(bytes(segment.header.capacity - segment.used), segment.used)
        segment.file.datasync()

    # Appending.

    def append(self, kind: int, index: int, term: int, data: bytes) -> int:
        """Buffer one record and return its position. After an error this only counts positions."""
        segment = self._segments[-1]
        size = r.RECORD_BYTES + len(data)
        if segment.used + size > segment.header.capacity:
            segment = self._begin(max(self._segment_bytes, r.HEADER_BYTES + size))
            self._prepare()
        position, settled = self.end, self.settled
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
        """Write the buffered records, unless ``synced`` or the disk thread has to create a file for them first.

        Raises OSError, which ``on_error`` reports, too: none of them is settled then.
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
        """Call ``done`` when all records so far are settled, possibly at once. It is never called after an error or a close."""
        if self.failed is not None:
            return
        try:
            self.flush()
        except OSError:
            return  # ``on_error`` reports it.
        if self.settled == self.end:
            done()
        elif self._group is not None and self._group_end == self.end:
            self._group_callbacks.append(done)
        else:
            self._callbacks.append(done)
            if self._group is None:
                self._start_group()

    def seal(self) -> None:
        """Append a proof that all records are settled, if they are and nothing proves it yet."""
        if self._proven < self._last_content_end <= self.settled:
            self.append(r.SEAL, 0, 0, b"")

    def drop_before(self, position: int) -> None:
        """Remove the segments that end at or before ``position``, as soon as all records so far are settled."""
        self._keep_from = position

    def close(self) -> None:
        """Settle and prove the rest, and close the files. Stop the disk thread first."""
        if self.failed is None:
            try:
                self._settle_now()
                self.seal()
                self._settle_now()
            except OSError as error:
                logger.warning("journal.close_failed error=%s", error)
        self.abandon()

    def abandon(self) -> None:
        """Only close the files."""
        for segment in self._segments + self._doomed:
            segment.shut()
        for file in self._ahead.values():
            file.close()

    def settle_now(self) -> None:
        """Sync on the calling thread, while the storage is being opened. Raises OSError."""
        self._settle_now()
        self._drop(self._keep_from)

    # Reading.

    def read(
        self, index: int, starts: Sequence[int], end: int, done: Callable[[list[Entry], BaseException | None], None]
    ) -> None:
        """Read the entries from ``index`` on whose settled records begin at ``starts`` and end by ``end``, as far as one segment has them.

        The disk thread also removes segments, so it cannot do so in between.
        """
        segment = next(segment for segment in self._segments if starts[0] < segment.end)
        header, size = segment.header, min(end, segment.end) - starts[0]
        entries: list[Entry] = []

        def work() -> None:
            assert segment.file is not None
            data = segment.file.pread(size, r.offset_of(header, starts[0]))
            # As if the file began there.
            shifted = replace(header, base=starts[0] + r.HEADER_BYTES)
            for start in dict.fromkeys(start for start in starts if start < starts[0] + size):
                record = r.decode_record(shifted, data, start - starts[0], len(data))
                if record is None:
                    raise StorageDamaged(
                        segment.name, r.offset_of(header, start), "this is not the record that was written"
                    )
                found = (
                    r.decode_entries(record.data)
                    if record.kind == r.RESET
                    else [(record.data, record.index, record.term)]
                )
                entries.extend(
                    entry
                    for entry in found
                    if 0 <= entry[1] - index < len(starts) and starts[entry[1] - index] == start
                )

        self._work.submit(work, partial(done, entries))

    # Writing. The disk thread runs ``_make``, ``_create`` and ``_remove``, and ``_write`` if it syncs or there is no file yet.

    def _write(self, writes: Sequence[_Write]) -> None:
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

    def _make(self, segment: _Open) -> None:
        """Write the header, and create the file if none was prepared. The header is durable before any record."""
        if segment.file is None:
            segment.file = self._create(segment.header.number, segment.header.capacity)
        segment.file.pwrite(segment.header.encode(), 0)
        if self._synced:
            segment.file.datasync()
        segment.begun = True

    def _create(self, number: int, capacity: int) -> File:
        """Create a segment under another name first. So every file with a segment's name has its full size and at least an empty header."""
        name = segment_name(number)
        file = self._disk.open(name + NEW, create=True)
        try:
            file.truncate(0)
            file.preallocate(capacity)
            file.pwrite(r.MAGIC, 0)
            if self._synced:
                file.datasync()
            self._disk.rename(name + NEW, name)
            if self._synced:
                self._disk.sync_directory()
        except OSError:
            file.close()
            raise
        return file

    def _prepare(self) -> None:
        """Have the disk thread create the next missing one of the segments ahead."""
        last = self._segments[-1].header.number
        missing = [number for number in range(last + 1, last + 1 + SEGMENTS_AHEAD) if number not in self._ahead]
        if self._preparing or not missing:
            return
        self._preparing = True
        number = missing[0]

        def create() -> None:
            if self._disk.free_bytes() < SEGMENTS_AHEAD * self._segment_bytes:
                raise OSError(errno.ENOSPC, "the space that is left is for records and snapshots")
            self._ahead[number] = self._create(number, self._segment_bytes)

        def done(error: BaseException | None) -> None:
            self._preparing = False
            if error is not None:
                # Whoever needs the file will try again, and report it.
                logger.info("journal.not_prepared file=%s error=%s", segment_name(number), error)
                return
            if number <= self._segments[-1].header.number and number in self._ahead:
                # It came too late, and another file has taken its name.
                self._ahead.pop(number).close()
            self._prepare()

        self._work.submit(create, done)

    def _begin(self, capacity: int) -> _Open:
        number = self._segments[-1].header.number + 1 if self._segments else 1
        # No byte of the mark is zero, so that unwritten space never contains it.
        mark = bytes(byte or 0xFF for byte in self._env.entropy(4))
        seed = int.from_bytes(self._env.entropy(4), "little")
        header = Header(number, self.end, self.next_index, self.settled, capacity, mark, seed)
        ready = self._ahead.pop(number, None)
        if ready is not None and capacity != self._segment_bytes:
            ready.close()
            ready = None
        segment = _Open(header, r.HEADER_BYTES, ready)
        self._segments.append(segment)
        return segment

    # Settling.

    def _start_group(self) -> None:
        group = self._writes
        self._group, self._group_end, self._group_keeps_from, self._writes = group, self.end, self._keep_from, []
        self._group_began_s = self._env.clock()
        self._group_callbacks, self._callbacks = self._callbacks, []
        segment, offset, records = group[0]
        if self._synced and len(group) == 1 and segment.begun:
            assert segment.file is not None
            self._work.write(segment.file, b"".join(records), offset, self._group_done)
        else:
            self._work.submit(lambda: self._write_and_settle(group), self._group_done)

    def _group_done(self, error: BaseException | None) -> None:
        self._sync_s = self.sync_s
        callbacks, self._group_callbacks, self._group = self._group_callbacks, [], None
        if error is not None:
            self._fail(error)
            return
        self.settled, keep_from = self._group_end, self._group_keeps_from
        self.syncs += 1
        if self._callbacks:
            with suppress(OSError):  # ``on_error`` reports it.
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
        self._group, self._writes = None, []
        self.settled = self.end

    def _drop(self, keep_from: int) -> None:
        """Remove whole segments. The records that replace them are settled."""
        count = 0
        while count + 1 < len(self._segments) and self._segments[count].end <= keep_from:
            count += 1
        self._doomed += self._segments[:count]
        del self._segments[:count]
        if self._doomed and not self._removing:
            self._removing = True
            doomed = tuple(self._doomed)
            self._work.submit(lambda: self._remove(doomed), self._removed)

    def _remove(self, doomed: Sequence[_Open]) -> None:
        for segment in doomed:
            segment.shut()
            with suppress(FileNotFoundError):  # It was removed before, and the sync failed.
                self._disk.remove(segment.name)
            # Sync after each: a lost removal must never leave a gap.
            self._disk.sync_directory()
            segment.removed = True

    def _removed(self, error: BaseException | None) -> None:
        self._removing = False
        # Segments may only be removed from the front. So the rest comes first next time.
        self._doomed = [segment for segment in self._doomed if not segment.removed]
        if error is not None:
            logger.warning("journal.segment_not_removed file=%s error=%s", self._doomed[0].name, error)

    def _fail(self, error: BaseException) -> None:
        if self.failed is None:
            self.failed = error
            self._writes = []
            logger.error("journal.failed error=%s", error)
            # Later, since this may run inside a call of the engine.
            self._env.call_soon(self.on_error, error)
