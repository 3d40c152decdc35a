# cython: auto_pickle=False, autotestdict=False
"""The lease table: the state machine of the log. Batches of operations go in, replies and events come out.

Knows: leases, sessions, tokens, records, cluster time, and the formats of ``docs/protocol.md``. Must not know: clocks, sockets, files, threads,
random numbers, Raft.

The class below is the only thing that Python sees. Everything behind it works on C structures, without a Python object per operation:

    _parser.pxi           operations out of bytes     table/candidates.pxi  candidates, who may claim a name
    table/buffer.pxi      msgpack values into bytes   table/acquire.pxi     ACQUIRE, ACQUIRE_ALL, ELECT
    table/arena.pxi       memory in blocks            table/operations.pxi  all other operations on leases and sessions
    table/index.pxi       names and ids to blocks     table/batches.pxi     a batch: header, epoch, time
    table/heap.pxi        what ends next              table/snapshot.pxi    the state into bytes
    table/table.pxi       the table and its limits    table/restore.pxi     the state out of bytes
    table/replies.pxi     replies into bytes          table/queries.pxi     reads that change nothing
    table/leases.pxi      leases and sessions         table/terms.pxi       what leases of one caller share
    table/records.pxi     records and their writers   table/listing.pxi     leases and records, sorted

Invariants I1 to I7 of ``docs/architecture.md`` are cited where they are kept.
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
include "table/candidates.pxi"
include "table/acquire.pxi"
include "table/operations.pxi"
include "table/batches.pxi"
include "table/snapshot.pxi"
include "table/restore.pxi"
include "table/queries.pxi"
include "table/listing.pxi"

include "checksum.pxi"

# Only for tests: with a known seed, chosen names could slow the table down.
DEFAULT_SEED = 0x9e3779b97f4a7c15

TABLE_LIMITS = {
    "leases_max": LEASES_MAX,
    "text_max": LEASES_TEXT_MAX_BYTES,
    "sessions_max": SESSIONS_MAX,
    "sweep_max": SWEEP_MAX_PER_BATCH,
    "records_max": RECORDS_MAX,
    "records_bytes_max": RECORDS_MAX_BYTES,
    "writes_max": RECORD_WRITES_KEPT,
    "candidates_max": CANDIDATES_MAX,
    "candidates_bytes_max": CANDIDATES_MAX_BYTES,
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
    """Leases by name. Only batches change it.

    Equal batches give equal replies, events and snapshots on every node, whatever the seed. Not thread-safe.

    Args:
        seed: 64 bits for the hash of names and ids. Use a secret one; it influences nothing that leaves the table.
        others: other values than ``TABLE_LIMITS``, for tests only.
    """

    cdef Table table

    def __cinit__(self, *, seed=DEFAULT_SEED, **others):
        cdef Limits limits = {**TABLE_LIMITS, **others}
        init_table(&self.table, <uint64_t>(seed & 0xffffffffffffffff), &limits)

    def __dealloc__(self):
        drop_table(&self.table)

    def __reduce__(self):
        raise TypeError("a LeaseTable is not pickled or copied: its snapshot() is what can leave the process")

    def apply(self, bytes batch not None):
        """Apply one batch.

        Args:
            batch: any bytes; see "Batches" in ``docs/protocol.md``.

        Returns:
            ``(replies, events)``: a msgpack array for each operation, one after the other, and one for each event.

        Raises:
            MemoryError: the batch may be applied in part. Do not use the table any more.

        Invariants: I1 to I7, I10.
        Cost: linear in the batch, plus at most SWEEP_MAX_PER_BATCH expiries and the ended sessions.
        """
        cdef Table *t = &self.table
        apply_batch(t, <const uint8_t *><const char *>batch, len(batch))
        if t.no_memory:
            raise MemoryError("no memory for a batch: some of it was applied, this table is of no use any more")
        return bytes_in(&t.replies), bytes_in(&t.events)

    def snapshot(self):
        """The whole state, in canonical bytes (I6). Cost: linear in leases and sessions."""
        return self.freeze()()[:]

    def freeze(self):
        """The state of this moment. Call it for its snapshot, later and on any thread, once.

        Raises:
            MemoryError: the table is unchanged.

        Cost: linear in sessions, records and candidates, not in leases.
        """
        cdef FrozenTable frozen = FrozenTable.__new__(FrozenTable)
        frozen.table = self
        if not begin_saving(&self.table, &frozen.saving):
            raise MemoryError("no memory for a snapshot; the table is unchanged")
        return frozen

    def restore(self, bytes data not None):
        """Replace the state by that of a snapshot.

        Raises:
            ValueError: the bytes are not a snapshot of a known level; the state is unchanged.
            MemoryError: the state is unchanged.
        """
        cdef Table fresh
        cdef Loading loading
        init_table(&fresh, self.table.seed, &self.table.limits)
        memset(&loading, 0, sizeof(loading))
        loading.table = &fresh
        loading.cursor.at = <const uint8_t *><const char *>data
        loading.cursor.end = loading.cursor.at + len(data)
        if not load_snapshot(&loading):
            drop_table(&fresh)
            if loading.no_memory:
                raise MemoryError("no memory to restore a snapshot; the table is unchanged")
            raise ValueError(
                f"not a snapshot of a lease table of level {FORMAT_LEVEL} or below (unreadable or impossible at byte "
                f"{len(data) - <Py_ssize_t>(loading.cursor.end - loading.cursor.at)} of {len(data)}); the table is unchanged"
            )
        finish_savings(&self.table)
        drop_table(&self.table)
        self.table = fresh

    @property
    def time_ms(self):
        """Cluster time T (I3)."""
        return self.table.time_ms

    @property
    def epoch(self):
        """Raft term of the leader whose batches are accepted (I3)."""
        return self.table.epoch

    @property
    def level(self):
        """Format level of the raft group. If it is above FORMAT_LEVEL, this code must not apply the next batch."""
        return self.table.level

    @property
    def next_token(self):
        """The token of the next grant (I2)."""
        return self.table.next_token

    @property
    def next_event(self):
        """The number of the next event. Numbers are consecutive, except that INIT leaves some out."""
        return self.table.next_event

    @property
    def grants_from(self):
        """Nothing is granted before this cluster time; 0 unless the state was restored from a backup."""
        return self.table.grants_from

    @property
    def longest_ms(self):
        """The longest lease time ever used."""
        return self.table.longest_ms

    @property
    def lease_count(self):
        """Leases that are live, that occupy their slot after an early end, or that have expired and were not swept."""
        return self.table.lease_count

    @property
    def session_count(self):
        """Live sessions."""
        return self.table.session_count

    @property
    def record_count(self):
        """Records."""
        return self.table.record_count

    @property
    def record_bytes(self):
        """Bytes of the records' keys, bound names and values."""
        return self.table.record_bytes

    @property
    def candidate_count(self):
        """Candidates, including expired ones that were not removed yet."""
        return self.table.candidate_count

    @property
    def candidate_bytes(self):
        """Bytes of the candidates' names, node ids and infos."""
        return self.table.candidate_bytes

    @property
    def memory_bytes(self):
        """Bytes of memory that the table has allocated."""
        return memory_of(&self.table)

    @property
    def cluster_id(self):
        """16 bytes; empty until INIT."""
        return PyBytes_FromStringAndSize(<const char *>self.table.cluster_id, ID_BYTES if self.table.formed else 0)

    def next_deadline(self):
        """The earliest time at which a lease or a session ends, in ms; -1: there is none.

        May be too early if more than a thousand of them were extended since the last call; each call comes closer. At or before
        ``time_ms`` while expired leases wait to be swept.
        """
        return earliest_end(&self.table)

    def live_sessions(self, list sessions not None):
        """Those of these sessions that are live."""
        return [session for session in sessions if find_session(&self.table, session)]

    def session_owner(self, uint64_t session):
        """The id of the client that opened this session. None if it is not live."""
        cdef uint32_t ref = find_session(&self.table, session)
        if ref == 0:
            return None
        cdef const Session *s = session_at(&self.table.arena, ref)
        return PyBytes_FromStringAndSize(<const char *>session_text(s), s.owner_size)

    def next_free(self, bytes name not None, int64_t max_leaders, int64_t now_ms):
        """When a name may be granted.

        Returns:
            0: at ``now_ms``. Otherwise the earliest time at which an occupant leaves, or at which the table grants at all.
        """
        cdef Text text = name_in(&self.table, name)
        return next_chance(&self.table, &text, max_leaders, later(now_ms, self.table.time_ms))

    def holds(self, bytes name not None, bytes acq_id not None, int64_t now_ms):
        """Whether the acquisition with this id holds the name at ``now_ms``."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef Survey found
        cdef const char *id = acq_id
        if len(acq_id) != ID_BYTES or slot == NULL:
            return False
        survey(&self.table, slot.ref, <const uint8_t *>id, 1, later(now_ms, self.table.time_ms), &found)
        return found.mine != 0

    def record(self, bytes key not None):
        """``(name, version, token, value)`` of a record, the name empty if it is not bound; None: there is no such record."""
        cdef Text text = name_in(&self.table, key)
        return record_of(&self.table, &text)

    def candidates(self, bytes name not None, int64_t now_ms):
        """The candidates of a name at ``now_ms``, in the order of registration.

        Returns:
            ``(revision, last_token, [(node_id, info, registered, last_start, last_completion, successes, failures), …])``, times in ms of
            cluster time or None; ``(0, 0, [])`` if there are none.
        """
        cdef Text text = name_in(&self.table, name)
        return roster_of(&self.table, &text, later(now_ms, self.table.time_ms))

    def rows(self, bytes name not None, int64_t now_ms):
        """The occupants of a name at ``now_ms``, by slot, as rows of ``docs/protocol.md``."""
        cdef Text text = name_in(&self.table, name)
        return rows_of(&self.table, &text, later(now_ms, self.table.time_ms))

    def leaver(self, bytes name not None, int64_t now_ms):
        """The occupant of a name that leaves first, as a row; of equals, the one with the smaller slot. None: there is none."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef int64_t now = later(now_ms, self.table.time_ms)
        cdef Survey found
        if slot == NULL:
            return None
        survey(&self.table, slot.ref, NULL, 1, now, &found)
        return row_of(&self.table, found.leaver, now) if found.leaver else None

    def chain_length(self, bytes name not None):
        """How many leases an acquisition of the name has to check, live or not."""
        cdef Text text = name_in(&self.table, name)
        cdef Slot *slot = find_name(&self.table, &text)
        cdef Survey found
        if slot == NULL:
            return 0
        survey(&self.table, slot.ref, NULL, 1, self.table.time_ms, &found)
        return found.occupants + found.leftovers

    def leases_of_client(self, bytes client_id not None, bytes after_name not None):
        """Some of the live leases of a client: those of the next PAGE_LOOKS names.

        Args:
            client_id: 16 bytes, of which the acquisition ids of the client have the first half.
            after_name: where the last call ended; empty: from the start.

        Returns:
            ``([(name, acq_id, token), …], next)``; ``next`` is None at the end.
        """
        cdef Text name = text_of(after_name)
        if len(client_id) != ID_BYTES:
            raise ValueError("a client's id has 16 bytes")
        name.hash = 0
        if name.size:
            hash_name(&self.table, &name)
        return client_page(&self.table, <const uint8_t *><const char *>client_id, &name)

    def scan(self, bytes prefix not None, bytes after_name not None, int64_t after_slot, int64_t limit, int64_t now_ms):
        """One page of all occupants at ``now_ms``, by name and slot.

        Args:
            prefix: only names that begin with it.
            after_name, after_slot: where the previous page ended; an empty name: from the start.
            limit: rows in a page, at least 1.

        Returns:
            The rows, and where the next page continues, as ``(name, slot)``; None: this was the last. There may be no rows and a next page.
            It continues at the same place while the table sorts its leases, SORT_LOOKS of them with each call.

        Cost: linear in the rows, or in PAGE_LOOKS leases if most of them have just expired.
        """
        cdef Text start = text_of(prefix)
        return lease_page(&self.table, &start, text_of(after_name), after_slot, max(limit, 1), later(now_ms, self.table.time_ms))

    def scan_records(self, bytes prefix not None, bytes after_key not None, size_t limit, size_t bytes_max):
        """One page of records, by key. A record that stays during a whole listing is in exactly one page, also if it is written meanwhile.

        Args:
            prefix: only keys that begin with it.
            after_key: where the previous page ended; empty: from the start.
            limit, bytes_max: the page ends with the row that reaches one of them.

        Returns:
            ``[(key, name, version, token, value), …]``, and where the next page continues; None: this was the last. There may be no rows and
            a next page. It continues at the same place while the table sorts its records, SORT_LOOKS of them with each call.

        Cost: linear in the rows. The table keeps the order once it has sorted the records.
        """
        cdef Text start = text_of(prefix)
        return record_page(&self.table, &start, text_of(after_key), limit, bytes_max)
