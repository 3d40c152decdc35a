# Serializes the state in canonical form, incrementally, while the table keeps changing. Included by _table.pyx.
#
# A snapshot is one msgpack array, with every value in its shortest encoding:
#
#     [b"tenure table", level, epoch, time_ms, next_token, cluster_id, grants_from, longest_ms,
#      [[session, deadline, lease_ms, revoked_count, owner], …] by id,
#      [[acq_id, name, slot, token, granted, deadline, lease_ms, min_ms, max_leaders, session, flags, node_id,
#        metadata], …] by token,
#      forgotten,
#      [[key, name, version, token, value] or [key, name, version, token, value, queue, time, level], …] by version,
#      [[write_id, version, token], …] by version,
#      next_event]
#
# ``cluster_id`` is empty before INIT. Ended sessions are omitted, and their leases are written without a session and
# with their effective end time. Expired leases that have not been swept are included, because their expiry events must
# still be emitted.


cdef enum:
    SNAPSHOT_ELEMENTS = 14
    SESSION_ELEMENTS = 5
    LEASE_ELEMENTS = 13
    RECORD_ELEMENTS = 5
    INDEXED_RECORD_ELEMENTS = 8
    WRITE_ELEMENTS = 3
    SNAPSHOT_HEAD_BYTES_MAX = 128
    SESSION_BYTES_MAX = 1 + 4 * 9 + 2  # excluding the owner id
    LEASE_BYTES_MAX = 1 + 18 + 8 * 9 + 1 + 3 * 3  # excluding the name, node id and metadata
    RECORD_BYTES_MAX = 1 + 2 * (2 + 255) + 2 * 9 + 5 + RECORD_VALUE_MAX_BYTES + 2 + QUEUE_MAX_BYTES + 2 * 9
    WRITE_BYTES_MAX = 1 + 18 + 2 * 9
    MAGIC_BYTES = 12
    DIGIT_BITS = 11
    DIGITS = 5  # 5 digits of 11 bits cover a 53-bit token

cdef extern from "unistd.h" nogil:
    int usleep(unsigned int us)

cdef const char *MAGIC = "tenure table"


cdef packed struct Numbered:
    uint64_t number
    uint32_t ref


cdef void sort_by_digit(const Numbered *given, Numbered *sorted, size_t count, int shift) noexcept nogil:
    """Do one pass of the radix sort: a stable sort by the digit at ``shift``."""
    cdef size_t starts[1 << DIGIT_BITS]
    cdef size_t total = 0
    cdef size_t here
    cdef size_t i
    memset(starts, 0, sizeof(starts))
    for i in range(count):
        starts[(given[i].number >> shift) & ((1 << DIGIT_BITS) - 1)] += 1
    for i in range(<size_t>1 << DIGIT_BITS):
        here = starts[i]
        starts[i] = total
        total += here
    for i in range(count):
        here = (given[i].number >> shift) & ((1 << DIGIT_BITS) - 1)
        sorted[starts[here]] = given[i]
        starts[here] += 1


cdef Numbered *sort_by_number(Numbered *given, size_t count) noexcept nogil:
    """Sort in ascending order with a radix sort, whose running time is linear for any input.

    Takes ownership of ``given``. Returns the sorted array, or NULL if out of memory.
    """
    cdef Numbered *other = <Numbered *>malloc((count + 1) * sizeof(Numbered))
    cdef Numbered *swapped
    cdef uint64_t differing = 0
    cdef size_t i
    cdef int digit
    if other == NULL:
        free(given)
        return NULL
    for i in range(1, count):
        differing |= given[i].number ^ given[0].number
    for digit in range(DIGITS):
        if (differing >> (digit * DIGIT_BITS)) & ((1 << DIGIT_BITS) - 1):
            sort_by_digit(given, other, count, digit * DIGIT_BITS)
            swapped = given
            given = other
            other = swapped
    free(other)
    return given


cdef Numbered *sorted_blocks(const Arena *arena, const Index *index, uint32_t count) noexcept nogil:
    """Return all ``count`` blocks in an index, sorted by their first field."""
    cdef Numbered *all = <Numbered *>malloc((<size_t>count + 1) * sizeof(Numbered))
    cdef size_t i
    cdef uint32_t ref
    if all == NULL:
        return NULL
    count = 0
    for i in range(index_slots(index)):
        ref = index_slot(index, i).ref
        if ref:
            all[count].number = (<const uint64_t *>block(arena, ref))[0]
            all[count].ref = ref
            count += 1
    return sort_by_number(all, count)


cdef void write_head(const Table *t, Buffer *b) noexcept nogil:
    put_list(b, SNAPSHOT_ELEMENTS)
    put_text(b, <const uint8_t *>MAGIC, MAGIC_BYTES)
    put_uint(b, t.level)
    put_uint(b, t.epoch)
    put_uint(b, <uint64_t>t.time_ms)
    put_uint(b, t.next_token)
    put_text(b, t.cluster_id, ID_BYTES if t.formed else 0)
    put_uint(b, <uint64_t>t.grants_from)
    put_uint(b, t.longest_ms)


cdef void write_session(const Table *t, Buffer *b, uint32_t ref) noexcept nogil:
    cdef const Session *s = session_at(&t.arena, ref)
    put_list(b, SESSION_ELEMENTS)
    put_uint(b, s.id)
    put_uint(b, <uint64_t>s.deadline)
    put_uint(b, s.lease_ms)
    put_uint(b, s.revoked)
    put_text(b, session_text(s), s.owner_size)


cdef inline uint64_t session_id_of(const Table *t, const Lease *l, int64_t now) noexcept nogil:
    """Return the id of a lease's session, or 0 if it has no live session."""
    cdef const Session *s
    if l.session == 0:
        return 0
    s = session_at(&t.arena, l.session)
    return s.id if s.deadline > now else 0


cdef void write_lease(const Table *t, Buffer *b, uint32_t ref, int64_t now) noexcept nogil:
    """Serialize a lease as of ``now``. The lease must not have changed since that time."""
    cdef const Lease *l = lease_at(&t.arena, ref)
    cdef uint64_t session = session_id_of(t, l, now)
    cdef const Terms *terms = terms_at(&t.arena, l.terms)
    cdef Text node = node_of(&t.arena, l)
    cdef Text metadata = metadata_of(&t.arena, l)
    put_list(b, LEASE_ELEMENTS)
    put_text(b, l.id, ID_BYTES)
    put_text(b, lease_text(l), l.name_size)
    put_uint(b, l.slot)
    put_uint(b, l.token)
    put_uint(b, <uint64_t>l.granted)
    put_uint(b, <uint64_t>(l.deadline if session else ends_at(t, l)))
    put_uint(b, terms.lease_ms)
    put_uint(b, terms.min_ms)
    put_uint(b, terms.max_leaders)
    put_uint(b, session)
    put_byte(b, l.flags)
    put_text(b, node.at, node.size)
    put_text(b, metadata.at, metadata.size)


cdef void write_record(Buffer *b, const Record *record) noexcept nogil:
    cdef Text key = key_of(record.content)
    cdef Text name = bound_name_of(record.content)
    cdef Text value = value_of(record.content)
    cdef Text queue
    put_list(b, RECORD_ELEMENTS if record.queue == NULL else INDEXED_RECORD_ELEMENTS)
    put_text(b, key.at, key.size)
    put_text(b, name.at, name.size)
    put_uint(b, record.version)
    put_uint(b, record.token)
    put_value(b, value.at, value.size)
    if record.queue != NULL:
        queue = key_of(record.queue)
        put_text(b, queue.at, queue.size)
        put_uint(b, record.time)
        put_uint(b, record.level)


cdef inline void release_collected(Record *record) noexcept nogil:
    release_content(record.content)
    record.content = NULL
    if record.queue != NULL:
        release_content(record.queue)


cdef void write_writes(const Table *t, Buffer *b) noexcept nogil:
    cdef uint32_t ref = t.oldest_write
    cdef const Write *w
    put_list(b, t.write_count)
    while ref:
        w = write_at(&t.arena, ref)
        put_list(b, WRITE_ELEMENTS)
        put_text(b, w.id, ID_BYTES)
        put_uint(b, w.version)
        put_uint(b, w.token)
        ref = w.newer


cdef struct SnapshotWriter:
    # A snapshot in progress. Everything except the leases and records is serialized when it starts. Leases follow
    # incrementally, and a lease that is about to change is serialized first (copy-on-write). Records are collected in
    # the same way, but share their content with the table, and are only serialized while the snapshot is read.
    SnapshotWriter *next
    SnapshotWriter **link  # the list pointer that points here; NULL once it has all leases and records
    int64_t time_ms  # this and the next three fields are from when the snapshot started
    uint64_t next_token
    uint32_t lease_count
    uint32_t record_count
    uint64_t reached  # leases whose name hash is below this have been serialized
    uint8_t *written  # bitmap of serialized leases, indexed by reference
    Buffer before  # the serialized data that precedes the leases
    Buffer between  # the data between the leases and the records
    Buffer after
    Arena rows  # the serialized leases, each prefixed with its size
    Numbered *order  # the rows, to be sorted by token
    uint32_t count
    size_t size
    uint64_t keys_reached  # records whose key hash is below this have been collected
    Record *records  # the collected records; each owns its content and queue name until its content is NULL
    Numbered *record_order  # positions in ``records``, to be sorted by version
    uint32_t collected
    Buffer record  # the record that is being read
    bint no_memory
    uint32_t parts_read
    const uint8_t *unread  # the remainder of the part that is being read
    size_t unread_size


cdef enum:
    BIT_UNITS_BITS = 3  # a lease is larger than 8 units, so ref >> 3 is unique per lease
    SLOTS_PER_STEP = 32
    ROWS_PER_SLICE = 2048
    SLOTS_AHEAD = 16
    ROWS_AHEAD = 16
    PAUSE_US = 100
    HUGE_BYTES = 2 << 20

cdef uint64_t ALL_HASHES = <uint64_t>1 << 32


cdef bint write_sessions(const Table *t, Buffer *b) noexcept nogil:
    """Serialize all sessions as a sorted array. Returns False if out of memory."""
    cdef Numbered *all = sorted_blocks(&t.arena, &t.sessions, t.session_count)
    cdef uint32_t i
    if all == NULL:
        return False
    put_list(b, t.session_count)
    for i in range(t.session_count):
        write_session(t, b, all[i].ref)
    free(all)
    return True


cdef bint write_small_parts(const Table *t, SnapshotWriter *s) noexcept nogil:
    """Serialize everything except the leases and records. Returns False if out of memory."""
    if not make_room(
        &s.before, SNAPSHOT_HEAD_BYTES_MAX + <size_t>t.session_count * (SESSION_BYTES_MAX + NODE_ID_MAX_BYTES)
    ):
        return False
    if not make_room(&s.between, SNAPSHOT_HEAD_BYTES_MAX) or not make_room(&s.record, RECORD_BYTES_MAX):
        return False
    if not make_room(&s.after, SNAPSHOT_HEAD_BYTES_MAX + <size_t>t.write_count * WRITE_BYTES_MAX):
        return False
    write_head(t, &s.before)
    if not write_sessions(t, &s.before):
        return False
    put_list(&s.before, t.lease_count)
    put_uint(&s.between, t.forgotten)
    put_list(&s.between, t.record_count)
    write_writes(t, &s.after)
    put_uint(&s.after, t.next_event)
    return True


cdef bint begin_snapshot(Table *t, SnapshotWriter *s) noexcept nogil:
    """Start a snapshot in the zeroed struct ``s``. Returns False if out of memory.

    ``drop_snapshot`` must be called afterward, even on failure.
    """
    s.time_ms = t.time_ms
    s.next_token = t.next_token
    s.lease_count = t.lease_count
    s.record_count = t.record_count
    s.written = <uint8_t *>calloc(((<size_t>t.arena.chunk_count << CHUNK_BITS) >> (BIT_UNITS_BITS + 3)) + 1, 1)
    s.order = <Numbered *>malloc((<size_t>t.lease_count + 1) * sizeof(Numbered))
    s.records = <Record *>malloc((<size_t>t.record_count + 1) * sizeof(Record))
    s.record_order = <Numbered *>malloc((<size_t>t.record_count + 1) * sizeof(Numbered))
    if s.written == NULL or s.order == NULL or s.records == NULL or s.record_order == NULL:
        return False
    if not write_small_parts(t, s):
        return False
    s.next = t.writers
    s.link = &t.writers
    if s.next != NULL:
        s.next.link = &s.next
    t.writers = s
    return True


cdef void detach_snapshot(SnapshotWriter *s) noexcept nogil:
    """Detach a snapshot from the table, which it no longer needs to read."""
    if s.link != NULL:
        s.link[0] = s.next
        if s.next != NULL:
            s.next.link = s.link
        s.link = NULL


cdef void drop_snapshot(SnapshotWriter *s) noexcept nogil:
    cdef uint32_t i
    detach_snapshot(s)
    for i in range(s.collected):
        if s.records[i].content != NULL:
            release_collected(&s.records[i])
    free(s.written)
    free(s.order)
    free(s.records)
    free(s.record_order)
    drop_buffer(&s.before)
    drop_buffer(&s.between)
    drop_buffer(&s.record)
    drop_buffer(&s.after)
    drop_arena(&s.rows)
    memset(s, 0, sizeof(SnapshotWriter))


cdef void write_row(const Table *t, SnapshotWriter *s, uint32_t ref) noexcept nogil:
    """Serialize a lease, unless it was already serialized or was granted after the snapshot started."""
    cdef const Lease *l = lease_at(&t.arena, ref)
    cdef uint32_t bit = ref >> BIT_UNITS_BITS
    cdef size_t room = sizeof(uint32_t) + LEASE_BYTES_MAX + <size_t>text_bytes_of(&t.arena, l)
    cdef uint32_t row
    cdef Buffer b
    if l.token >= s.next_token or s.written[bit >> 3] & (1 << (bit & 7)) or s.no_memory:
        return
    s.written[bit >> 3] |= <uint8_t>(1 << (bit & 7))
    if (s.rows.chunk_count == 0 or s.rows.used + room // UNIT_BYTES >= CHUNK_UNITS) and not add_chunk(&s.rows):
        s.no_memory = True
        return
    row = ((s.rows.chunk_count - 1) << CHUNK_BITS) | s.rows.used
    b.data = <uint8_t *>block(&s.rows, row)
    b.size = sizeof(uint32_t)
    write_lease(t, &b, ref, s.time_ms)
    (<uint32_t *>b.data)[0] = <uint32_t>(b.size - sizeof(uint32_t))
    s.rows.used += <uint32_t>((b.size + UNIT_BYTES - 1) // UNIT_BYTES)
    s.order[s.count].number = l.token
    s.order[s.count].ref = row
    s.count += 1
    s.size += b.size - sizeof(uint32_t)


cdef inline void copy_on_write(Table *t, uint32_t ref) noexcept nogil:
    """Copy a lease into all snapshots in progress. Must be called before the lease is changed or removed."""
    cdef SnapshotWriter *s = t.writers
    while s != NULL:
        write_row(t, s, ref)
        s = s.next


cdef void write_names(const Table *t, SnapshotWriter *s, const Slots *slots, uint64_t end) noexcept nogil:
    """Serialize the leases in these slots whose name hash is at least ``reached`` and less than ``end``."""
    cdef uint32_t i
    cdef uint32_t least
    cdef uint32_t ref
    if slots.at == NULL:
        return
    i = home_of(slots, <uint32_t>s.reached)
    least = home_of(slots, <uint32_t>(end - 1)) - i + 1
    while least or slots.at[i].ref:
        ref = slots.at[(i + SLOTS_AHEAD) & slots.mask].ref
        if ref:
            prefetch(s.written + (ref >> (BIT_UNITS_BITS + 3)))
            prefetch(block(&t.arena, ref))
            prefetch(<const uint8_t *>block(&t.arena, ref) + 64)
        ref = slots.at[i].ref if s.reached <= slots.at[i].hash < end else 0
        while ref:
            write_row(t, s, ref)
            ref = lease_at(&t.arena, ref).sibling
        i = (i + 1) & slots.mask
        if least:
            least -= 1


cdef void collect_record(const Table *t, SnapshotWriter *s, const Slot *slot) noexcept nogil:
    """Add a record to a snapshot, unless the scan has passed it or it was written after the snapshot started."""
    cdef const Record *record = record_at(&t.arena, slot.ref)
    if slot.hash < s.keys_reached or record.version >= s.next_token:
        return
    add_atomically(&record.content.owners, 1)
    if record.queue != NULL:
        add_atomically(&record.queue.owners, 1)
    s.records[s.collected] = record[0]
    s.record_order[s.collected].number = record.version
    s.record_order[s.collected].ref = s.collected
    s.collected += 1


cdef inline void keep_for_snapshots(Table *t, const Slot *slot) noexcept nogil:
    """Add a record to all snapshots in progress. Must be called exactly when it gets a new version or is removed."""
    cdef SnapshotWriter *s = t.writers
    while s != NULL:
        collect_record(t, s, slot)
        s = s.next


cdef void collect_keys(const Table *t, SnapshotWriter *s, const Slots *slots, uint64_t end) noexcept nogil:
    """Collect the records in these slots whose key hash is at least ``keys_reached`` and less than ``end``."""
    cdef uint32_t first
    cdef uint32_t last
    cdef uint32_t i
    cdef const Slot *slot
    if slots.at == NULL:
        return
    first = home_of(slots, <uint32_t>s.keys_reached)
    last = home_of(slots, <uint32_t>(end - 1))
    # In a small index, the last run of occupied slots can wrap around to ``first``, which must not be visited twice.
    for i in range(first, first + slots.mask + 1):
        slot = &slots.at[(i + SLOTS_AHEAD) & slots.mask]
        if slot.ref:
            prefetch(block(&t.arena, slot.ref))
        slot = &slots.at[(i + SLOTS_AHEAD // 2) & slots.mask]
        if slot.ref:
            prefetch(record_at(&t.arena, slot.ref).content)
        slot = &slots.at[i & slots.mask]
        if slot.ref == 0 and i >= last:
            return
        if slot.ref and slot.hash < end:
            collect_record(t, s, slot)


cdef inline uint64_t step_end(const Index *index, uint64_t reached) noexcept nogil:
    """Return the hash at which the next step of a scan ends."""
    if index.now.at == NULL:
        return ALL_HASHES
    return min(reached + (<uint64_t>SLOTS_PER_STEP << index.now.shift), ALL_HASHES)


cdef void write_slice(const Table *t, SnapshotWriter *s) noexcept nogil:
    """Take about ``ROWS_PER_SLICE`` more leases or records, at roughly 150 ns each, and detach after the last one."""
    cdef uint32_t until = s.count + s.collected + ROWS_PER_SLICE
    cdef uint64_t end
    while s.link != NULL and s.count + s.collected < until:
        if s.reached < ALL_HASHES:
            end = step_end(&t.names, s.reached)
            write_names(t, s, &t.names.now, end)
            write_names(t, s, &t.names.old, end)
            s.reached = end
        else:
            end = step_end(&t.keys, s.keys_reached)
            collect_keys(t, s, &t.keys.now, end)
            collect_keys(t, s, &t.keys.old, end)
            s.keys_reached = end
        if s.keys_reached == ALL_HASHES or s.no_memory:
            detach_snapshot(s)


cdef void finish_snapshots(Table *t) noexcept nogil:
    """Finish all snapshots in progress. Must be called before the table's contents are replaced."""
    while t.writers != NULL:
        write_slice(t, t.writers)


cdef void sort_and_measure(SnapshotWriter *s) noexcept nogil:
    """Put the leases and records of a detached snapshot in order, and add everything but the leases to ``size``."""
    cdef uint32_t i
    s.order = sort_by_number(s.order, s.count)
    s.record_order = sort_by_number(s.record_order, s.collected)
    s.no_memory = s.order == NULL or s.record_order == NULL
    s.size += s.before.size + s.between.size + s.after.size
    for i in range(s.collected):
        if i + ROWS_AHEAD < s.collected:
            prefetch(s.records[i + ROWS_AHEAD].content)
        s.record.size = 0
        write_record(&s.record, &s.records[i])
        s.size += s.record.size


cdef inline uint8_t *append(uint8_t *to, const void *data, size_t size) noexcept nogil:
    memcpy(to, data, size)
    return to + size


cdef void next_lease(SnapshotWriter *s, uint32_t i) noexcept nogil:
    cdef const uint8_t *row
    if i + ROWS_AHEAD < s.count:
        row = <const uint8_t *>block(&s.rows, s.order[i + ROWS_AHEAD].ref)
        prefetch(row)
        prefetch(row + 64)
    row = <const uint8_t *>block(&s.rows, s.order[i].ref)
    s.unread, s.unread_size = row + sizeof(uint32_t), (<const uint32_t *>row)[0]


cdef void next_record(SnapshotWriter *s, uint32_t i) noexcept nogil:
    cdef Record *record = &s.records[s.record_order[i].ref]
    if i + ROWS_AHEAD < s.collected:
        prefetch(&s.records[s.record_order[i + ROWS_AHEAD].ref])
        prefetch(s.records[s.record_order[i + ROWS_AHEAD // 2].ref].content)
    s.record.size = 0
    write_record(&s.record, record)
    release_collected(record)
    s.unread, s.unread_size = s.record.data, s.record.size


cdef void next_part(SnapshotWriter *s) noexcept nogil:
    """Advance to the next part. After ``before`` come the leases, ``between``, the records and ``after``."""
    if s.parts_read < s.count:
        next_lease(s, s.parts_read)
    elif s.parts_read == s.count:
        s.unread, s.unread_size = s.between.data, s.between.size
    elif s.parts_read <= s.count + s.collected:
        next_record(s, s.parts_read - s.count - 1)
    else:
        s.unread, s.unread_size = s.after.data, s.after.size
    s.parts_read += 1


cdef void read_snapshot_bytes(SnapshotWriter *s, uint8_t *to, size_t size) noexcept nogil:
    """Copy the next ``size`` bytes of the snapshot. At least that many must remain."""
    while size > s.unread_size:
        to = append(to, s.unread, s.unread_size)
        size -= s.unread_size
        next_part(s)
    append(to, s.unread, size)
    s.unread += size
    s.unread_size -= size


cdef bytes large_bytes(size_t size):
    """Allocate an uninitialized bytes object.

    Large objects use huge pages, because freeing 100 MB of normal pages holds the GIL for 12 ms.
    """
    cdef bytes data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
    if size >= HUGE_BYTES:
        use_huge_pages(PyBytes_AS_STRING(data), size)
    return data


def join_large(list parts not None):
    """Like ``b"".join(parts)``, for results of many megabytes. It releases the GIL while copying."""
    cdef bytes part
    cdef size_t size = 0
    cdef uint8_t *to
    cdef const char *data
    for part in parts:
        size += <size_t>len(part)
    joined = large_bytes(size)
    to = <uint8_t *>PyBytes_AS_STRING(joined)
    for part in parts:
        data = part
        size = <size_t>len(part)
        with nogil:
            to = append(to, data, size)
    return joined


@cython.final
@cython.no_gc
cdef class FrozenTable:
    """A point-in-time view of a ``LeaseTable``, created by ``freeze``. Call it once, in any thread, to serialize it."""

    cdef SnapshotWriter writer
    cdef LeaseTable table  # keeps the table alive
    cdef Py_ssize_t size
    cdef Py_ssize_t position  # offset of the next byte to read, or -1 if reading is not possible now

    def __cinit__(self):
        memset(&self.writer, 0, sizeof(SnapshotWriter))
        self.position = -1

    def __dealloc__(self):
        drop_snapshot(&self.writer)

    def __reduce__(self):
        raise TypeError("a FrozenTable cannot be pickled or copied; call it to get the snapshot")

    def __call__(self):
        """Serialize the frozen state, and return it as a ``ports.Content``.

        The table is read in slices while holding the GIL, which is released in between so that the table's own thread
        can run. Raises MemoryError if out of memory, and ValueError if called twice.
        """
        cdef SnapshotWriter *s = &self.writer
        if s.order == NULL or s.record_order == NULL or self.size:
            raise ValueError("a frozen table can be serialized only once")
        while s.link != NULL:
            write_slice(&self.table.table, s)
            if s.link != NULL:
                with nogil:
                    usleep(PAUSE_US)
        if not s.no_memory:
            with nogil:
                sort_and_measure(s)
        if s.no_memory:
            raise MemoryError("out of memory while creating a snapshot; the table is unchanged")
        if s.count != s.lease_count:
            raise AssertionError(f"the snapshot has {s.count} leases, expected {s.lease_count}")
        if s.collected != s.record_count:
            raise AssertionError(f"the snapshot has {s.collected} records, expected {s.record_count}")
        s.unread, s.unread_size = s.before.data, s.before.size
        self.size, self.position = s.size, 0
        return self

    def __len__(self):
        return self.size

    def __getitem__(self, slice part not None):
        """Return the next slice of the snapshot, and free its memory after the last one.

        Raises ValueError unless the slice starts where the previous one ended.
        """
        cdef Py_ssize_t start, stop
        start, stop, step = part.indices(self.size)
        if start != self.position or stop < start or step != 1:
            raise ValueError("a frozen table can be read only once, sequentially from the start")
        data = large_bytes(stop - start)
        cdef uint8_t *to = <uint8_t *>PyBytes_AS_STRING(data)
        self.position = -1
        with nogil:
            read_snapshot_bytes(&self.writer, to, stop - start)
            if stop == self.size:
                drop_snapshot(&self.writer)
        self.position = stop
        return data
