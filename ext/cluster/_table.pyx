# cython: auto_pickle=False, autotestdict=False
"""The lease table, which is the state machine of the Raft log. It applies batches and returns replies and events.

The table holds leases, sessions, fencing tokens, records and cluster time, in the formats described in
``docs/internals/protocol.md``. It must be deterministic, so its state never depends on clocks, I/O, random numbers or
Raft.

``LeaseTable`` is the interface for Python. The implementation uses C structures, and creates no Python object per
operation:

    _parser.pxi           operation parsing           table/queues.pxi      ordered index of records
    table/buffer.pxi      msgpack encoding            table/acquire.pxi     ACQUIRE and ACQUIRE_ALL
    table/arena.pxi       block allocator             table/operations.pxi  other lease and session operations
    table/index.pxi       hash index                  table/batches.pxi     batch header, epoch and time
    table/heap.pxi        expiry heap                 table/snapshot.pxi    writing snapshots
    table/table.pxi       table struct and limits     table/restore.pxi     loading snapshots
    table/replies.pxi     reply encoding              table/queries.pxi     read-only queries
    table/leases.pxi      leases and sessions         table/terms.pxi       parameters shared between leases
    table/records.pxi     records and fenced writes   table/listing.pxi     sorted listings

The invariants that the table maintains are listed in ``docs/internals/architecture.md``.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from cluster._cursor cimport Cursor, left, load_u16, load_u32, read_array, read_uint, write_big, write_uint

cdef enum:
    HEADER_BYTES = 24

include "_parser.pxi"
include "table/buffer.pxi"
include "table/arena.pxi"
include "table/index.pxi"
include "table/heap.pxi"
include "table/table.pxi"
include "table/terms.pxi"
include "table/replies.pxi"
include "table/leases.pxi"
include "table/records.pxi"
include "table/queues.pxi"
include "table/acquire.pxi"
include "table/operations.pxi"
include "table/batches.pxi"
include "table/snapshot.pxi"
include "table/restore.pxi"
include "table/queries.pxi"
include "table/listing.pxi"

include "checksum.pxi"

# For tests only. With a known seed, a client could choose colliding names and slow the table down.
DEFAULT_SEED = 0x9e3779b97f4a7c15

cdef bytes AFTER_ALL_NAMES = b"\xff"

TABLE_LIMITS = {
    "leases_max": LEASES_MAX,
    "text_max": LEASES_TEXT_MAX_BYTES,
    "sessions_max": SESSIONS_MAX,
    "sweep_max": SWEEP_MAX_PER_BATCH,
    "records_max": RECORDS_MAX,
    "records_bytes_max": RECORDS_MAX_BYTES,
    "writes_max": RECORD_WRITES_KEPT,
}


cdef inline Text text_of(bytes data):
    cdef Text text
    text.at = <const uint8_t *><const char *>data
    text.size = <uint32_t>min(len(data), 0xffffffff)
    return text


cdef inline Text name_in(const Table *t, bytes name):
    cdef Text text = text_of(name)
    hash_name(t, &text)
    return text


cdef inline bytes bytes_in(const Buffer *b):
    return PyBytes_FromStringAndSize(<const char *>b.data, b.size)


@cython.final
cdef class LeaseTable:
    """Stores leases by name. A node's table is only modified by applying batches, and is not thread-safe.

    The same batches produce the same replies, events and snapshots on every node, regardless of the seed.

    Args:
        seed: a 64-bit seed for hashing names and ids. It should be secret, and does not affect the replicated state.
        others: overrides for ``TABLE_LIMITS``, for tests only.
    """

    cdef Table table

    def __cinit__(self, *, seed=DEFAULT_SEED, **others):
        cdef Limits limits = {**TABLE_LIMITS, **others}
        init_table(&self.table, <uint64_t>(seed & 0xffffffffffffffff), &limits)

    def __dealloc__(self):
        drop_table(&self.table)

    def __reduce__(self):
        raise TypeError("a LeaseTable cannot be pickled or copied; use snapshot() instead")

    def apply(self, bytes batch not None):
        """Apply one batch of operations from the Raft log.

        The time is linear in the size of the batch, plus up to SWEEP_MAX_PER_BATCH lease expirations and any sessions
        that ended.

        Args:
            batch: arbitrary bytes. See "Batches" in ``docs/internals/protocol.md`` for the format.

        Returns:
            ``(replies, events)``: concatenated msgpack arrays, one per operation and one per event.

        Raises:
            MemoryError: the batch may have been partly applied, so the table must be discarded.
        """
        cdef Table *t = &self.table
        apply_batch(t, <const uint8_t *><const char *>batch, len(batch))
        if t.no_memory:
            raise MemoryError("out of memory while applying a batch; the table is inconsistent and must be discarded")
        return bytes_in(&t.replies), bytes_in(&t.events)

    def snapshot(self):
        """Serialize the whole state in linear time. Identical states produce identical bytes."""
        return self.freeze()()[:]

    def freeze(self):
        """Capture the current state as a ``FrozenTable``, which can be serialized later, once, in any thread.

        The time is linear in the number of sessions, and independent of the leases and records.

        Raises:
            MemoryError: out of memory. The table is unchanged.
        """
        cdef FrozenTable frozen = FrozenTable.__new__(FrozenTable)
        frozen.table = self
        if not begin_snapshot(&self.table, &frozen.writer):
            raise MemoryError("out of memory while creating a snapshot; the table is unchanged")
        return frozen

    def loader(self, size_t size):
        """Return a ``TableLoader`` for a snapshot of ``size`` bytes. The table is unchanged until ``install``."""
        cdef TableLoader loader = TableLoader.__new__(TableLoader)
        init_table(&loader.table, self.table.seed, &self.table.limits)
        loader.loader.table = &loader.table
        loader.size = loader.loader.to_come = size
        loader.accepting = True
        return loader

    def install(self, TableLoader loader not None):
        """Replace the state with the one that ``loader`` has built, and leave the old state to its ``discard``.

        Raises:
            ValueError: the data is not a valid snapshot at a supported format level. The table is unchanged.
            MemoryError: out of memory. The table is unchanged.
        """
        if loader.loader.no_memory:
            raise MemoryError("out of memory while restoring a snapshot; the table is unchanged")
        if not loader.complete:
            raise ValueError(
                f"not a snapshot of a lease table at format level {FORMAT_LEVEL} or lower (invalid data at byte "
                f"{loader.loaded} of {loader.size}); the table is unchanged"
            )
        finish_snapshots(&self.table)
        cdef Table old = self.table
        self.table = loader.table
        loader.table = old
        loader.complete = False

    def restore(self, bytes data not None):
        """Replace the state with the contents of a whole snapshot. Raises the same errors as ``install``."""
        loader = self.loader(len(data))
        loader.feed(data)
        self.install(loader)

    def shorten_grace_period(self, uint32_t wait_ms):
        """End the grace period in ``wait_ms``, and forget longer lease times. Only for use offline, after RESTORE.

        Raises:
            ValueError: the table has leases or sessions, or ``wait_ms`` exceeds ``longest_ms``.
        """
        if self.table.lease_count or self.table.session_count or wait_ms > self.table.longest_ms:
            raise ValueError(f"the grace period can only be shortened, and only after RESTORE; got {wait_ms} ms")
        self.table.longest_ms = wait_ms
        self.table.grants_from = self.table.time_ms + wait_ms

    def replace_cluster_id(self, bytes cluster_id not None):
        """Hand the state to a new Raft group. Only for use offline. A table without an id still gets it from INIT."""
        if len(cluster_id) != ID_BYTES:
            raise ValueError(f"cluster_id must be 16 bytes long, got {len(cluster_id)}")
        memcpy(self.table.cluster_id, <const char *>cluster_id, ID_BYTES)

    @property
    def time_ms(self):
        """The cluster time in milliseconds. It never decreases."""
        return self.table.time_ms

    @property
    def epoch(self):
        """The Raft term of the leader whose batches are accepted. It never decreases."""
        return self.table.epoch

    @property
    def level(self):
        """The Raft group's format level. If it exceeds FORMAT_LEVEL, this version must not apply further batches."""
        return self.table.level

    @property
    def next_token(self):
        """The fencing token of the next lease. Tokens always increase and are never reused."""
        return self.table.next_token

    @property
    def next_event(self):
        """The number of the next event. Numbers are consecutive, except for a jump when the group is initialized."""
        return self.table.next_event

    @property
    def grants_from(self):
        """The cluster time before which no leases are granted. 0 unless the state was restored from a backup."""
        return self.table.grants_from

    @property
    def longest_ms(self):
        """The longest lease duration that has ever been requested, in milliseconds."""
        return self.table.longest_ms

    @property
    def lease_count(self):
        """The number of leases, including released ones that still occupy a slot and expired ones not yet removed."""
        return self.table.lease_count

    @property
    def session_count(self):
        """The number of live sessions."""
        return self.table.session_count

    @property
    def record_count(self):
        """The number of records."""
        return self.table.record_count

    @property
    def record_bytes(self):
        """The total size of the records' keys, values and positions, and of the names of their leases and queues."""
        return self.table.record_bytes

    @property
    def memory_bytes(self):
        """The memory that the table has allocated, in bytes."""
        return memory_of(&self.table)

    @property
    def cluster_id(self):
        """The 16-byte cluster id, or empty bytes until the Raft group is initialized."""
        return PyBytes_FromStringAndSize(<const char *>self.table.cluster_id, ID_BYTES if self.table.formed else 0)

    def next_deadline(self):
        """Return the cluster time in milliseconds at which the next lease or session ends, or -1 if there is none.

        The result may be too early if more than a thousand were extended since the last call, and gets more accurate
        with each call. It is at or before ``time_ms`` while there are expired leases to sweep.
        """
        return earliest_end(&self.table)

    def live_sessions(self, list sessions not None):
        """Return the sessions in the list that are still live."""
        return [session for session in sessions if find_session(&self.table, session)]

    def session_owner(self, uint64_t session):
        """Return the id of the client that opened a session, or None if the session is not live."""
        cdef uint32_t ref = find_session(&self.table, session)
        if ref == 0:
            return None
        cdef const Session *s = session_at(&self.table.arena, ref)
        return PyBytes_FromStringAndSize(<const char *>session_text(s), s.owner_size)

    def next_free(self, bytes name not None, int64_t max_leaders, int64_t now_ms):
        """Return 0 if the lock can be acquired at ``now_ms``, otherwise the earliest time at which that may change.

        That is when the first of its leases ends, or when the grace period after a restore ends.
        """
        cdef Text text = name_in(&self.table, name)
        return next_grant_time(&self.table, &text, max_leaders, later(now_ms, self.table.time_ms))

    def holds(self, bytes name not None, bytes acq_id not None, int64_t now_ms):
        """Return whether the acquisition with this id holds a lease on ``name`` at ``now_ms``."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef LeaseSummary found
        cdef const char *id = acq_id
        if len(acq_id) != ID_BYTES or slot == NULL:
            return False
        summarize(&self.table, slot.ref, <const uint8_t *>id, 1, later(now_ms, self.table.time_ms), &found)
        return found.mine != 0

    def record(self, bytes key not None):
        """Return a record as ``(lease name, version, token, value)``, or None. The lease name may be empty."""
        cdef Text text = name_in(&self.table, key)
        return record_of(&self.table, &text)

    def rows(self, bytes name not None, int64_t now_ms):
        """Return the leases on a name at ``now_ms``, ordered by slot, as the rows of ``docs/internals/protocol.md``."""
        cdef Text text = name_in(&self.table, name)
        return rows_of(&self.table, &text, later(now_ms, self.table.time_ms))

    def first_to_end(self, bytes name not None, int64_t now_ms):
        """Return the row of the lease on this name that ends first (lowest slot on a tie), or None if it is free."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef int64_t now = later(now_ms, self.table.time_ms)
        cdef LeaseSummary found
        if slot == NULL:
            return None
        summarize(&self.table, slot.ref, NULL, 1, now, &found)
        return row_of(&self.table, found.first_to_end, now) if found.first_to_end else None

    def chain_length(self, bytes name not None):
        """Return how many leases, live or expired, an acquisition of this name has to check."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef LeaseSummary found
        if slot == NULL:
            return 0
        summarize(&self.table, slot.ref, NULL, 1, self.table.time_ms, &found)
        return found.occupants + found.expired

    def scan(self, bytes prefix not None, bytes after_name not None, int64_t after_slot, int64_t limit, int64_t now_ms):
        """Return one page of the leases at ``now_ms``, ordered by name and slot.

        The time is linear in the number of rows, or in ``PAGE_SCAN_STEPS`` if most leases have just expired.

        Args:
            prefix: only include names that start with this prefix.
            after_name, after_slot: the cursor from the previous page. An empty name starts from the beginning.
            limit: the maximum number of rows, at least 1.

        Returns:
            The rows and a ``(name, slot)`` cursor for the next page, which is None on the last page. Pages before the
            last may be empty. The cursor does not advance while the table is still sorting its leases, which it does
            ``SORT_STEPS`` at a time.
        """
        cdef Text start = text_of(prefix)
        return lease_page(
            &self.table, &start, text_of(after_name), after_slot, max(limit, 1), later(now_ms, self.table.time_ms)
        )

    def scan_records(self, bytes prefix not None, bytes after_key not None, size_t limit, size_t bytes_max):
        """Return one page of records, ordered by key.

        A record that exists throughout a listing appears in exactly one page, even if it is updated in between. The
        table keeps the records sorted after the first listing, so the time is linear in the number of rows.

        Args:
            prefix: only include keys that start with this prefix.
            after_key: the cursor from the previous page, or empty to start from the beginning.
            limit, bytes_max: the page ends with the row that reaches either limit.

        Returns:
            ``[(key, name, version, token, value), …]`` and a cursor for the next page, which is None on the last page.
            Pages before the last may be empty. The cursor does not advance while the table is still sorting its
            records, which it does ``SORT_STEPS`` at a time.
        """
        cdef Text start = text_of(prefix)
        return record_page(&self.table, &start, text_of(after_key), limit, bytes_max)

    def queued(self, bytes queue not None, tuple start not None, uint64_t due, uint64_t level, Py_ssize_t limit, skip):
        """Return the first records of a queue, in time logarithmic in its size and linear in the rows and skips.

        Args:
            start: the time and key from which to search, inclusive.
            due: the search ends with the first record that is later than this.
            level: records with a higher level are left out.
            limit: the maximum number of rows, at least 1.
            skip: the versions of records to leave out.

        Returns:
            ``[(time, key, level), …]``, and how many records were left out because of ``skip``.
        """
        cdef Text name = text_of(queue)
        cdef Search search = Search(
            Point(start[0], text_of(start[1])), Point(due, text_of(AFTER_ALL_NAMES)), level, limit, 0
        )
        rows = queued_records(&self.table, &name, &search, skip)
        return rows, search.skipped

    def queues(self, bytes prefix not None, bytes after not None, Py_ssize_t limit):
        """Return up to ``limit`` (at least 1) queues whose names start with ``prefix`` and follow ``after``, in order.

        Returns:
            ``[(name, record count, first time, bytes), …]``. The bytes are the queue's part of ``record_bytes``.
        """
        cdef bytes start = max(prefix, after + b"\0")
        cdef bytes end = prefix + AFTER_ALL_NAMES
        cdef Search search = Search(Point(0, text_of(start)), Point(0, text_of(end)), 0, limit, 0)
        return queue_rows(&self.table, &search)
