# The state as canonical bytes (I6), written in steps while the table changes. Included by _table.pyx.
#
# A snapshot is one msgpack array, with every value in its shortest form:
#
#     [b"tenure table", level, epoch, time_ms, next_token, cluster_id, grants_from, longest_ms,
#      [[session, deadline, lease_ms, revoked_count, owner], …] by id,
#      [[acq_id, name, slot, token, granted, deadline, lease_ms, min_ms, max_leaders, session, flags, node_id, metadata], …] by token,
#      forgotten,
#      [[key, name, version, token, value], …] by version,
#      [[write_id, version, token], …] by version,
#      [[name, revision, last_token, open_since or nil,
#        [[node_id, number, deadline, registered, last_start or nil, last_completion or nil, successes, failures, info], …] by number],
#       …] by revision,
#      next_event]
#
# ``cluster_id`` is empty until INIT. Ended sessions are left out: their leases are written without a session, with the end that they have.
# Leases that are over but not swept are included, since their expiry must still be reported.


cdef enum:
    SNAPSHOT_ELEMENTS = 15
    SESSION_ELEMENTS = 5
    LEASE_ELEMENTS = 13
    RECORD_ELEMENTS = 5
    WRITE_ELEMENTS = 3
    SNAPSHOT_HEAD_BYTES_MAX = 128
    SESSION_BYTES_MAX = 1 + 4 * 9 + 2              # besides the node id
    LEASE_BYTES_MAX = 1 + 18 + 8 * 9 + 1 + 3 * 3  # besides name, node id and metadata
    RECORD_BYTES_MAX = 1 + 2 + 2 + 2 * 9 + 5       # besides key, name and value
    WRITE_BYTES_MAX = 1 + 18 + 2 * 9
    ROSTER_ELEMENTS = 5
    CANDIDATE_ELEMENTS = 9
    ROSTER_BYTES_MAX = 1 + 2 + 3 * 9 + 5           # besides the name
    CANDIDATE_BYTES_MAX = 1 + 2 + 7 * 9 + 3        # besides node id and info
    MAGIC_BYTES = 12
    DIGIT_BITS = 11
    DIGITS = 5  # 55 bits: a token has 53

cdef extern from "unistd.h" nogil:
    int usleep(unsigned int us)

cdef const char *MAGIC = "tenure table"


cdef packed struct Numbered:
    uint64_t number
    uint32_t ref


cdef void sort_by_digit(const Numbered *given, Numbered *sorted, size_t count, int shift) noexcept nogil:
    """A stable sort by one digit."""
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
    """Radix sort, ascending: its time depends on the size only.

    Takes over ``given``. NULL: no memory.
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
    """All ``count`` sessions, records or rosters of an index, by the number that is the first field of each."""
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
    """The id of a lease's session while that is live; else 0."""
    cdef const Session *s
    if l.session == 0:
        return 0
    s = session_at(&t.arena, l.session)
    return s.id if s.deadline > now else 0


cdef void write_lease(const Table *t, Buffer *b, uint32_t ref, int64_t now) noexcept nogil:
    """``now``: the table's time, or an earlier one since which the lease has not changed."""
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


cdef void write_record(const Table *t, Buffer *b, uint32_t ref) noexcept nogil:
    cdef const Record *record = record_at(&t.arena, ref)
    cdef Text key = key_of(record.content)
    cdef Text name = bound_name_of(record.content)
    cdef Text value = value_of(record.content)
    put_list(b, RECORD_ELEMENTS)
    put_text(b, key.at, key.size)
    put_text(b, name.at, name.size)
    put_uint(b, record.version)
    put_uint(b, record.token)
    put_value(b, value.at, value.size)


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


cdef inline void put_moment(Buffer *b, int64_t at) noexcept nogil:
    """A time, or nil."""
    if at == NEVER:
        put_byte(b, 0xc0)
    else:
        put_uint(b, <uint64_t>at)


cdef void write_candidate(const Table *t, Buffer *b, const Candidate *c) noexcept nogil:
    cdef Text node = candidate_node(c)
    cdef Text info = candidate_info(&t.arena, c)
    put_list(b, CANDIDATE_ELEMENTS)
    put_text(b, node.at, node.size)
    put_uint(b, c.number)
    put_uint(b, <uint64_t>c.deadline)
    put_uint(b, <uint64_t>c.registered)
    put_moment(b, c.last_start)
    put_moment(b, c.last_completion)
    put_uint(b, c.successes)
    put_uint(b, c.failures)
    put_text(b, info.at, info.size)


cdef void write_roster(const Table *t, Buffer *b, uint32_t ref) noexcept nogil:
    cdef const Roster *s = roster_at(&t.arena, ref)
    cdef Text name = roster_name(s)
    put_list(b, ROSTER_ELEMENTS)
    put_text(b, name.at, name.size)
    put_uint(b, s.revision)
    put_uint(b, s.last_token)
    put_moment(b, s.open_since)
    put_list(b, s.count)
    ref = s.first
    while ref:
        write_candidate(t, b, candidate_at(&t.arena, ref))
        ref = candidate_at(&t.arena, ref).next


cdef struct Saving:
    # A snapshot that is being made. What is not a lease was written when it began. Leases follow in steps, as they were then: ``keep`` writes
    # those that are about to change.
    Saving *next
    Saving **link         # from the table or the one before; NULL: the table is not needed any more
    int64_t time_ms       # of the beginning, as the next two
    uint64_t next_token
    uint32_t lease_count
    uint64_t reached      # the leases of names with smaller hashes are written
    uint8_t *written      # a bit for each lease, by its reference
    Buffer before         # the bytes before the leases
    Buffer after
    Arena rows            # the leases, each after its size
    Numbered *order       # of the rows, by token
    uint32_t count
    size_t size
    bint no_memory
    uint32_t rows_read
    const uint8_t *unread # the rest of the part that is being read
    size_t unread_size


cdef enum:
    BIT_UNITS_BITS = 3     # a lease takes more than 8 units, so each has a bit of its own
    SLOTS_PER_STEP = 32
    LEASES_PER_SLICE = 2048
    SLOTS_AHEAD = 16
    ROWS_AHEAD = 16
    PAUSE_US = 100
    HUGE_BYTES = 2 << 20

cdef uint64_t ALL_HASHES = <uint64_t>1 << 32


cdef bint write_blocks(
    const Table *t, Buffer *b, const Index *index, uint32_t count, void (*write)(const Table *t, Buffer *b, uint32_t ref) noexcept nogil
) noexcept nogil:
    """All sessions, records or rosters as a list, by their numbers. False: no memory."""
    cdef Numbered *all = sorted_blocks(&t.arena, index, count)
    cdef uint32_t i
    if all == NULL:
        return False
    put_list(b, count)
    for i in range(count):
        write(t, b, all[i].ref)
    free(all)
    return True


cdef bint write_others(const Table *t, Saving *s) noexcept nogil:
    """Write everything but the leases. False: no memory."""
    if not make_room(&s.before, SNAPSHOT_HEAD_BYTES_MAX + <size_t>t.session_count * (SESSION_BYTES_MAX + NODE_ID_MAX_BYTES)):
        return False
    if not make_room(
        &s.after, SNAPSHOT_HEAD_BYTES_MAX + <size_t>t.record_count * RECORD_BYTES_MAX + t.record_bytes
        + <size_t>t.write_count * WRITE_BYTES_MAX + <size_t>t.roster_count * ROSTER_BYTES_MAX
        + <size_t>t.candidate_count * CANDIDATE_BYTES_MAX + t.candidate_bytes
    ):
        return False
    write_head(t, &s.before)
    if not write_blocks(t, &s.before, &t.sessions, t.session_count, write_session):
        return False
    put_list(&s.before, t.lease_count)
    put_uint(&s.after, t.forgotten)
    if not write_blocks(t, &s.after, &t.keys, t.record_count, write_record):
        return False
    write_writes(t, &s.after)
    if not write_blocks(t, &s.after, &t.rosters, t.roster_count, write_roster):
        return False
    put_uint(&s.after, t.next_event)
    return True


cdef bint begin_saving(Table *t, Saving *s) noexcept nogil:
    """Begin a snapshot of this moment in zeroed memory. False: no memory. ``drop_saving`` frees it in any case."""
    s.time_ms = t.time_ms
    s.next_token = t.next_token
    s.lease_count = t.lease_count
    s.written = <uint8_t *>calloc(((<size_t>t.arena.chunk_count << CHUNK_BITS) >> (BIT_UNITS_BITS + 3)) + 1, 1)
    s.order = <Numbered *>malloc((<size_t>t.lease_count + 1) * sizeof(Numbered))
    if s.written == NULL or s.order == NULL or not write_others(t, s):
        return False
    s.next = t.savings
    s.link = &t.savings
    if s.next != NULL:
        s.next.link = &s.next
    t.savings = s
    return True


cdef void end_saving(Saving *s) noexcept nogil:
    """The table is not needed any more."""
    if s.link != NULL:
        s.link[0] = s.next
        if s.next != NULL:
            s.next.link = s.link
        s.link = NULL


cdef void drop_saving(Saving *s) noexcept nogil:
    end_saving(s)
    free(s.written)
    free(s.order)
    drop_buffer(&s.before)
    drop_buffer(&s.after)
    drop_arena(&s.rows)
    s.written = NULL
    s.order = NULL


cdef void write_row(const Table *t, Saving *s, uint32_t ref) noexcept nogil:
    """Write a lease, unless it is written or was granted later."""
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


cdef inline void keep(Table *t, uint32_t ref) noexcept nogil:
    """Call this before a lease changes or goes."""
    cdef Saving *s = t.savings
    while s != NULL:
        write_row(t, s, ref)
        s = s.next


cdef void write_names(const Table *t, Saving *s, const Slots *slots, uint64_t end) noexcept nogil:
    """Write the leases of the names in these slots whose hashes are at least ``reached`` and below ``end``."""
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


cdef void write_slice(const Table *t, Saving *s, uint32_t leases) noexcept nogil:
    """Write about so many more leases, and forget the table after the last. Cost: some 150 ns for each."""
    cdef uint32_t until = s.count + leases
    cdef uint64_t end
    while s.link != NULL and s.count < until:
        end = s.reached + (<uint64_t>SLOTS_PER_STEP << t.names.now.shift)
        if t.names.now.at == NULL or end > ALL_HASHES:
            end = ALL_HASHES
        write_names(t, s, &t.names.now, end)
        write_names(t, s, &t.names.old, end)
        s.reached = end
        if end == ALL_HASHES or s.no_memory:
            end_saving(s)


cdef void finish_savings(Table *t) noexcept nogil:
    """Before the table gets another content."""
    while t.savings != NULL:
        write_slice(t, t.savings, LEASES_MAX)


cdef inline uint8_t *append(uint8_t *to, const void *data, size_t size) noexcept nogil:
    memcpy(to, data, size)
    return to + size


cdef void next_part(Saving *s) noexcept nogil:
    """Go on with the next row by token, or with what follows the rows."""
    cdef const uint8_t *row
    if s.rows_read == s.count:
        s.unread, s.unread_size = s.after.data, s.after.size
        return
    if s.rows_read + ROWS_AHEAD < s.count:
        row = <const uint8_t *>block(&s.rows, s.order[s.rows_read + ROWS_AHEAD].ref)
        prefetch(row)
        prefetch(row + 64)
    row = <const uint8_t *>block(&s.rows, s.order[s.rows_read].ref)
    s.unread, s.unread_size = row + sizeof(uint32_t), (<const uint32_t *>row)[0]
    s.rows_read += 1


cdef void read_on(Saving *s, uint8_t *to, size_t size) noexcept nogil:
    """Copy the next bytes of the snapshot, which has so many left."""
    while size > s.unread_size:
        to = append(to, s.unread, s.unread_size)
        size -= s.unread_size
        next_part(s)
    append(to, s.unread, size)
    s.unread += size
    s.unread_size -= size


cdef bytes large_bytes(size_t size):
    """New bytes, to be filled. To free 100 MB in ordinary pages takes 12 ms, under the interpreter's lock."""
    cdef bytes data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
    if size >= HUGE_BYTES:
        use_huge_pages(PyBytes_AS_STRING(data), size)
    return data


def join_large(list parts not None):
    """Like ``b"".join(parts)``, for results of many megabytes: neither this nor freeing them makes other threads wait."""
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
    """The state of a ``LeaseTable`` at one moment, made by its ``freeze``. Call it once for the snapshot, on any thread."""

    cdef Saving saving
    cdef LeaseTable table   # keeps it alive
    cdef Py_ssize_t size
    cdef Py_ssize_t position  # of the next byte; -1: it cannot be read now

    def __cinit__(self):
        memset(&self.saving, 0, sizeof(Saving))
        self.position = -1

    def __dealloc__(self):
        drop_saving(&self.saving)

    def __reduce__(self):
        raise TypeError("a FrozenTable is not pickled or copied: call it for its bytes")

    def __call__(self):
        """The snapshot of the moment of ``freeze``, as a ``ports.Content``. Raises MemoryError, and ValueError the second time.

        It reads the table in slices, under the interpreter's lock, which the table's own thread gets in between. The rest needs no lock.
        """
        cdef Saving *s = &self.saving
        if s.order == NULL or self.size:
            raise ValueError("a frozen table gives its snapshot only once")
        while s.link != NULL:
            write_slice(&self.table.table, s, LEASES_PER_SLICE)
            if s.link != NULL:
                with nogil:
                    usleep(PAUSE_US)
        if not s.no_memory:
            with nogil:
                s.order = sort_by_number(s.order, s.count)
                s.no_memory = s.order == NULL
        if s.no_memory:
            raise MemoryError("no memory for a snapshot; the table is unchanged")
        if s.count != s.lease_count:
            raise AssertionError(f"a snapshot of {s.lease_count} leases has {s.count}")
        s.unread, s.unread_size = s.before.data, s.before.size
        self.size, self.position = s.before.size + s.size + s.after.size, 0
        return self

    def __len__(self):
        return self.size

    def __getitem__(self, slice part not None):
        """The next bytes of the snapshot. The last ones free its memory. Raises ValueError for any others."""
        cdef Py_ssize_t start, stop
        start, stop, step = part.indices(self.size)
        if start != self.position or stop < start or step != 1:
            raise ValueError("a frozen table gives its snapshot only once, from the beginning to the end")
        data = large_bytes(stop - start)
        cdef uint8_t *to = <uint8_t *>PyBytes_AS_STRING(data)
        self.position = -1
        with nogil:
            read_on(&self.saving, to, stop - start)
            if stop == self.size:
                drop_saving(&self.saving)
        self.position = stop
        return data
