# The fast path for writing an entry to the journal. Included by _peer.pyx.


@cython.final
@cython.internal
cdef class FastJournal:
    """Compiled ``Journal`` and ``SegmentLog`` code for an entry that fits in the current segment."""

    cdef JournalFields _journal
    cdef SegmentLogFields _disk  # None if the node has no data directory
    cdef object _clock
    cdef object _on_group_done
    cdef list _entries
    cdef list _starts
    cdef list _segments
    cdef bint synced

    def __init__(self, journal, clock):
        self._journal = journal
        self._clock = clock
        self._on_group_done = self._group_done
        self._entries = journal._entries
        self._starts = journal._starts
        if journal.on_disk:
            self._disk, self._segments, self.synced = journal._log, journal._log._segments, journal._log._synced

    cdef bint add(self, bytes command, uint64_t index, uint64_t term) except -1:
        """Compiled equivalent of ``Journal.add`` and ``Journal.flush``.

        Returns False and does nothing if the entry needs the Python code. Otherwise the entry is durable on return,
        unless ``synced`` is set. Raises OSError if the write fails.
        """
        cdef uint64_t size = HEAD_BYTES + PyBytes_GET_SIZE(command)
        if self._disk is None:
            return False
        disk = self._disk
        cdef SegmentFields segment = self._segments[len(self._segments) - 1]
        header = segment.header
        cdef list writes = disk._writes
        cdef uint64_t used = segment.used
        if (disk.failed is not None or disk.next_index != index or not segment.begun
                or used + size > <uint64_t>header.capacity
                or not self.synced and (writes or disk._group is not None)):
            return False
        cdef uint64_t position = disk.end
        settled = disk.settled
        record = encode_record(header, position, ENTRY_KIND, index, term, settled, command)
        segment.used = used + size
        disk.next_index = index + 1
        disk._proven = settled
        disk.end = disk._last_content_end = position + size
        self._starts.append(position)
        self._entries.append((command, index, term))
        self._journal.loaded_bytes += size
        if not self.synced:
            try:
                segment.file.pwrite(record, used)
            except OSError as error:
                disk._fail(error)
                raise
            disk.settled = position + size
            self._drop(disk._keep_from)
        elif writes:
            (<list>(<tuple>writes[len(writes) - 1])[2]).append(record)
        else:
            writes.append((segment, used, [record]))
        return True

    cdef int sync(self, object done) except -1:
        """Compiled equivalent of ``SegmentLog.sync``. Only valid immediately after ``add``."""
        self._disk._callbacks.append(done)
        return self._start_group() if self._disk._group is None else 0

    @cython.boundscheck(True)
    cdef tuple entry(self, uint64_t index):
        """Return the entry at ``index``, which must be loaded in memory."""
        cdef Py_ssize_t last = len(self._entries) - 1
        return self._entries[last - <Py_ssize_t>(<uint64_t>(<tuple>self._entries[last])[1] - index)]

    cdef uint64_t durable_index(self) except? 0:
        """Compiled equivalent of ``Journal.durable_index``. Fastest when only the last entry may be unsynced."""
        cdef uint64_t settled = 0 if self._disk is None else self._disk.settled
        cdef Py_ssize_t at
        for at in range(len(self._starts) - 1, max(len(self._starts) - 3, -1), -1):
            if <uint64_t>self._starts[at] < settled:
                return (<tuple>self._entries[at])[1]
        return self._journal.durable_index

    cdef int _start_group(self) except -1:
        """Compiled equivalent of ``SegmentLog._start_group``."""
        disk = self._disk
        cdef list group = disk._writes
        cdef SegmentFields segment
        segment, offset, records = group[0]
        if len(group) > 1 or not segment.begun:
            disk._start_group()
            return 0
        disk._group, disk._group_end, disk._group_keeps_from, disk._writes = group, disk.end, disk._keep_from, []
        disk._group_began_s = self._clock()
        disk._group_callbacks, disk._callbacks = disk._callbacks, []
        disk._work.write(segment.file, b"".join(records), offset, self._on_group_done)
        return 0

    def _group_done(self, error):
        """Compiled equivalent of ``SegmentLog._group_done``."""
        disk = self._disk
        if error is not None:
            disk._group_done(error)
            return
        disk._sync_s += <double>self._clock() - disk._group_began_s
        cdef list callbacks = disk._group_callbacks
        keep_from = disk._group_keeps_from
        disk._group_callbacks, disk._group, disk.settled = [], None, disk._group_end
        disk.syncs += 1
        if disk._callbacks:
            self._start_group()
        self._drop(keep_from)
        for callback in callbacks:
            callback()

    cdef int _drop(self, uint64_t keep_from) except -1:
        """Compiled equivalent of ``SegmentLog._drop``."""
        if self._disk._obsolete or len(self._segments) > 1 and <uint64_t>self._segments[1].header.base <= keep_from:
            self._disk._drop(keep_from)
        return 0
