# Loads the state from a snapshot. Included by _table.pyx.
#
# The data is untrusted, so anything that snapshot.pxi could not have written is rejected. This guarantees that a
# restored table satisfies every invariant and that time arithmetic cannot overflow. The new state is built separately
# from the old one, piece by piece as the data arrives.
#
# The leases on each name are sorted with a linked-list merge sort, which allocates no memory and has no slow worst
# case.


cdef enum Section:
    # The lists of a snapshot, in order.
    AT_START
    IN_SESSIONS
    IN_LEASES
    IN_RECORDS
    IN_WRITES
    AT_END


cdef enum:
    # No valid element is larger than this in any encoding. The largest is a record.
    ELEMENT_BYTES_MAX = RECORD_VALUE_MAX_BYTES + 1024


cdef struct SnapshotLoader:
    Table *table
    Cursor cursor
    size_t to_come  # the bytes that follow the cursor's end
    Section section
    uint32_t remaining  # elements of the section that have not been loaded
    bint no_memory
    uint64_t last_session
    uint64_t last_token
    uint64_t last_version  # within the list that is being loaded


cdef struct StoredLease:
    uint64_t slot
    uint64_t token
    uint64_t granted
    uint64_t deadline
    uint64_t session
    uint64_t flags
    Operation terms  # the lease's parameters, in the form of an ACQUIRE


cdef inline bint read_limited(Cursor *c, uint64_t *value, uint64_t largest) noexcept nogil:
    return read_uint(c, value) and value[0] <= largest


cdef bint read_head(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef uint32_t elements
    cdef Text magic
    cdef Text cluster_id
    cdef uint64_t level
    cdef uint64_t time_ms
    cdef uint64_t grants_from
    cdef uint64_t longest_ms
    if not (read_list(c, &elements) and elements == SNAPSHOT_ELEMENTS and read_text(c, &magic)):
        return False
    if magic.size != MAGIC_BYTES or memcmp(magic.at, MAGIC, MAGIC_BYTES) != 0:
        return False
    if not (read_limited(c, &level, FORMAT_LEVEL) and level >= FIRST_FORMAT_LEVEL
            and read_uint(c, &t.epoch) and read_limited(c, &time_ms, STAMP_MAX_MS)):
        return False
    if not (read_limited(c, &t.next_token, TOKEN_MAX + 1) and t.next_token >= 1 and read_text(c, &cluster_id)):
        return False
    if not (read_limited(c, &grants_from, STAMP_MAX_MS + LEASE_MAX_MS) and read_limited(c, &longest_ms, LEASE_MAX_MS)):
        return False
    if cluster_id.size != 0 and cluster_id.size != ID_BYTES:
        return False
    t.level = <uint8_t>level
    t.time_ms = <int64_t>time_ms
    t.grants_from = <int64_t>grants_from
    t.longest_ms = <uint32_t>longest_ms
    t.formed = cluster_id.size == ID_BYTES
    if t.formed:
        memcpy(t.cluster_id, cluster_id.at, ID_BYTES)
    return True


cdef bint load_session(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef uint32_t elements
    cdef uint32_t ref
    cdef uint64_t id
    cdef uint64_t deadline
    cdef uint64_t lease_ms
    cdef uint64_t revoked
    cdef Text node_id
    if not (read_list(c, &elements) and elements == SESSION_ELEMENTS and read_uint(c, &id) and read_uint(c, &deadline)):
        return False
    if not (
        read_limited(c, &lease_ms, t.longest_ms) and read_limited(c, &revoked, TOKEN_MAX) and read_text(c, &node_id)
    ):
        return False
    if id <= g.last_session or id >= t.next_token or lease_ms < LEASE_MIN_MS or node_id.size > NODE_ID_MAX_BYTES:
        return False
    # Only live sessions are stored, and a deadline cannot be more than one lease duration in the future.
    if deadline <= <uint64_t>t.time_ms or deadline > <uint64_t>t.time_ms + lease_ms:
        return False
    ref = add_session(t, id, <int64_t>deadline, lease_ms, &node_id)
    if ref == 0:
        g.no_memory = True
        return False
    session_at(&t.arena, ref).revoked = revoked
    g.last_session = id
    return True


cdef bint read_stored_lease(Cursor *c, StoredLease *l) noexcept nogil:
    cdef uint32_t elements
    cdef Operation *o = &l.terms
    o.code = ACQUIRE
    return (
        read_list(c, &elements) and elements == LEASE_ELEMENTS
        and read_text(c, &o.acq_id) and read_text(c, &o.name) and read_uint(c, &l.slot) and read_uint(c, &l.token)
        and read_uint(c, &l.granted) and read_uint(c, &l.deadline)
        and read_uint(c, &o.lease_ms) and read_uint(c, &o.min_ms) and read_uint(c, &o.max_leaders)
        and read_uint(c, &l.session) and read_uint(c, &l.flags) and read_text(c, &o.node_id)
        and read_text(c, &o.metadata)
    )


cdef bint has_valid_times(const Table *t, const StoredLease *l) noexcept nogil:
    """Return whether a stored lease's times and flags are valid at the table's time."""
    cdef uint64_t time_ms = <uint64_t>t.time_ms
    if l.granted > time_ms or l.flags > FLAG_DEAD or l.terms.lease_ms > t.longest_ms:
        return False
    if l.session and l.flags:
        return False
    if l.flags == FLAG_DEAD:
        return l.terms.min_ms > 0 and l.deadline == l.granted + l.terms.min_ms
    return l.granted + l.terms.lease_ms <= l.deadline <= time_ms + t.longest_ms


cdef void join_chain(Table *t, uint32_t ref, const Text *name) noexcept nogil:
    """Add a loaded lease to its name's chain. ``order_chains`` sorts the chains afterward."""
    cdef Slot *head = find_name(t, name)
    lease_at(&t.arena, ref).sibling = 0
    if head == NULL:
        index_put(&t.names, name.hash, ref)
        return
    lease_at(&t.arena, ref).sibling = head.ref
    head.ref = ref


cdef bint load_lease(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef StoredLease stored
    cdef Operation *o = &stored.terms
    cdef uint32_t session = 0
    cdef uint32_t ref
    cdef Lease *l
    if not read_stored_lease(&g.cursor, &stored) or bad_argument(o):
        return False
    if stored.token <= g.last_token or stored.token >= t.next_token or find_session(t, stored.token):
        return False
    if stored.slot >= o.max_leaders or not has_valid_times(t, &stored):
        return False
    if stored.session:
        session = find_session(t, stored.session)
        if session == 0 or stored.session > stored.token:
            return False
    hash_name(t, &o.name)
    ref = new_lease(t, o, &o.name)
    if ref == 0:
        g.no_memory = True
        return False
    g.last_token = stored.token
    l = lease_at(&t.arena, ref)
    l.token = stored.token
    l.granted = <int64_t>stored.granted
    l.deadline = <int64_t>stored.deadline
    l.slot = <uint16_t>stored.slot
    l.flags = <uint8_t>stored.flags
    l.session = 0
    t.lease_count += 1
    t.text_bytes += text_bytes_of(&t.arena, l)
    if session:
        join_session(t, ref, session)
    else:
        add_deadline(t, ref)
    join_chain(t, ref, &o.name)
    return True


cdef bint is_valid_write(SnapshotLoader *g, uint64_t version, uint64_t token) noexcept nogil:
    """Check that versions increase within a list, and that a write's token is lower than its version."""
    if version <= g.last_version or version >= g.table.next_token or token >= version:
        return False
    g.last_version = version
    return True


cdef bint load_position(SnapshotLoader *g, uint32_t record) noexcept nogil:
    cdef Cursor *c = &g.cursor
    cdef Text queue
    cdef uint64_t time
    cdef uint64_t level
    if not (read_text(c, &queue) and is_queue(&queue)):
        return False
    if not (read_limited(c, &time, NUMBER_MAX) and read_limited(c, &level, NUMBER_MAX)):
        return False
    g.no_memory = not enqueue(g.table, record, &queue, time, level)
    return not g.no_memory


cdef bint load_record(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef uint32_t elements
    cdef Text key
    cdef Text name
    cdef Text value
    cdef uint64_t version
    cdef uint64_t token
    cdef Content *content
    cdef uint32_t ref
    if not read_list(c, &elements) or (elements != RECORD_ELEMENTS and elements != INDEXED_RECORD_ELEMENTS):
        return False
    if not (read_text(c, &key) and read_text(c, &name)):
        return False
    if not (read_uint(c, &version) and read_uint(c, &token) and read_text(c, &value)):
        return False
    if not is_name(&key) or (name.size and not is_name(&name)) or (token == 0) != (name.size == 0):
        return False
    if value.size > RECORD_VALUE_MAX_BYTES or not is_valid_write(g, version, token):
        return False
    hash_name(t, &key)
    if find_key(t, &key) != NULL:
        return False
    content = new_content(&key, &name, &value)
    ref = add_record(t, &key, content, version, token) if content != NULL else 0
    if ref == 0:
        if content != NULL:
            free(content)
        g.no_memory = True
        return False
    return elements == RECORD_ELEMENTS or load_position(g, ref)


cdef bint load_write(SnapshotLoader *g) noexcept nogil:
    cdef Cursor *c = &g.cursor
    cdef uint32_t elements
    cdef Text id
    cdef uint64_t version
    cdef uint64_t token
    if not (read_list(c, &elements) and elements == WRITE_ELEMENTS and read_text(c, &id) and id.size == ID_BYTES):
        return False
    if not (read_uint(c, &version) and read_uint(c, &token) and is_valid_write(g, version, token)):
        return False
    if find_write(g.table, id.at):
        return False
    g.no_memory = not remember(g.table, id.at, version, token)
    return not g.no_memory


cdef bint sort_and_check_chain(const Table *t, Slot *head) noexcept nogil:
    """Sort a name's leases by slot, and validate them.

    Returns False if a slot or a live acquisition id occurs twice, or if there are too many holders.
    """
    cdef LeaseSummary found
    head.ref = sorted_chain(&t.arena, head.ref, compare_ids)
    if has_duplicate_ids(t, head.ref):
        return False
    head.ref = sorted_chain(&t.arena, head.ref, compare_slots)
    if has_duplicate_slots(t, head.ref):
        return False
    # The number of unexpired leases must not exceed the smallest max_leaders among them.
    summarize(t, head.ref, NULL, MAX_LEADERS_MAX, t.time_ms, &found)
    return found.occupants <= found.places


cdef bint order_chains(const Table *t) noexcept nogil:
    """Sort and validate the leases of every name, in O(n log n) time."""
    cdef size_t i
    cdef Slot *head
    for i in range(index_slots(&t.names)):
        head = index_slot(&t.names, i)
        if head.ref and lease_at(&t.arena, head.ref).sibling and not sort_and_check_chain(t, head):
            return False
    return True


cdef inline bint begin_section(SnapshotLoader *g, Section section, uint32_t count_max) noexcept nogil:
    g.section = section
    g.last_version = g.table.forgotten if section == IN_WRITES else 0
    return read_list(&g.cursor, &g.remaining) and g.remaining <= count_max


cdef bint presize(SnapshotLoader *g, Index *index, size_t elements) noexcept nogil:
    """Allocate the index for a section. Rejects a count that the remaining bytes cannot hold."""
    if g.remaining > (left(&g.cursor) + g.to_come) // elements:
        return False
    g.no_memory = not index_presize(index, g.remaining)
    return not g.no_memory


cdef bint next_section(SnapshotLoader *g) noexcept nogil:
    """Validate the section that has ended, and read everything up to the first element of the next one."""
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    if g.section == AT_START:
        return read_head(g) and begin_section(g, IN_SESSIONS, t.limits.sessions_max)
    if g.section == IN_SESSIONS:
        return begin_section(g, IN_LEASES, t.limits.leases_max) and presize(g, &t.names, LEASE_ELEMENTS)
    if g.section == IN_LEASES:
        return (
            t.text_bytes <= t.limits.text_max and order_chains(t) and read_limited(c, &t.forgotten, t.next_token - 1)
            and begin_section(g, IN_RECORDS, t.limits.records_max) and presize(g, &t.keys, RECORD_ELEMENTS)
        )
    if g.section == IN_RECORDS:
        # Old writes are only dropped from the deduplication history when it is full.
        return (
            t.record_bytes <= t.limits.records_bytes_max and begin_section(g, IN_WRITES, t.limits.writes_max)
            and (t.forgotten == 0 or g.remaining == t.limits.writes_max)
        )
    g.section = AT_END
    return read_limited(c, &t.next_event, EVENT_MAX) and t.next_event >= 1 and left(c) + g.to_come == 0


cdef bint load_element(SnapshotLoader *g) noexcept nogil:
    g.remaining -= 1
    if g.section == IN_SESSIONS:
        return load_session(g)
    if g.section == IN_LEASES:
        return load_lease(g)
    if g.section == IN_RECORDS:
        return load_record(g)
    return load_write(g)


cdef bint load_available(SnapshotLoader *g) noexcept nogil:
    """Load elements for as long as the next one is certain to end within the cursor's data.

    Returns False if the data is invalid, or if out of memory (see ``no_memory``).
    """
    while g.section != AT_END:
        if g.to_come and left(&g.cursor) < ELEMENT_BYTES_MAX:
            break
        if not (load_element(g) if g.remaining else next_section(g)):
            return False
    return True


cdef enum:
    RUNS_MAX = 32  # enough for 1 << 32 leases, which exceeds the number of references


ctypedef int (*Compare)(const Lease *a, const Lease *b) noexcept nogil


cdef int compare_ids(const Lease *a, const Lease *b) noexcept nogil:
    return memcmp(a.id, b.id, ID_BYTES)


cdef int compare_slots(const Lease *a, const Lease *b) noexcept nogil:
    return <int>a.slot - <int>b.slot


cdef uint32_t merged(const Arena *arena, uint32_t a, uint32_t b, Compare compare) noexcept nogil:
    """Merge two sorted chains."""
    cdef uint32_t first = 0
    cdef uint32_t *link = &first
    while a and b:
        if compare(lease_at(arena, a), lease_at(arena, b)) <= 0:
            link[0] = a
            link = &lease_at(arena, a).sibling
            a = link[0]
        else:
            link[0] = b
            link = &lease_at(arena, b).sibling
            b = link[0]
    link[0] = a if a else b
    return first


cdef uint32_t sorted_chain(const Arena *arena, uint32_t first, Compare compare) noexcept nogil:
    cdef uint32_t runs[RUNS_MAX]  # runs[i] is a sorted run of 1 << i leases, or 0
    cdef uint32_t run
    cdef uint32_t i
    memset(runs, 0, sizeof(runs))
    while first:
        run = first
        first = lease_at(arena, run).sibling
        lease_at(arena, run).sibling = 0
        i = 0
        while runs[i]:
            run = merged(arena, runs[i], run, compare)
            runs[i] = 0
            i += 1
        runs[i] = run
    run = 0
    for i in range(<uint32_t>RUNS_MAX):
        run = merged(arena, runs[i], run, compare)
    return run


cdef bint has_duplicate_slots(const Table *t, uint32_t first) noexcept nogil:
    """Return whether a slot occurs twice in a chain sorted by slot."""
    cdef const Lease *l = lease_at(&t.arena, first)
    while l.sibling:
        if lease_at(&t.arena, l.sibling).slot == l.slot:
            return True
        l = lease_at(&t.arena, l.sibling)
    return False


cdef bint has_duplicate_ids(const Table *t, uint32_t first) noexcept nogil:
    """Return whether two live leases have the same id in a chain sorted by id."""
    cdef const Lease *living = NULL
    cdef const Lease *l
    cdef uint32_t ref = first
    while ref:
        l = lease_at(&t.arena, ref)
        if not l.flags & FLAG_DEAD and ends_at(t, l) > t.time_ms:
            if living != NULL and compare_ids(living, l) == 0:
                return True
            living = l
        ref = l.sibling
    return False


@cython.final
cdef class TableLoader:
    """Builds a table from the pieces of a snapshot. Created by ``LeaseTable.loader``, and not thread-safe."""

    cdef Table table  # after ``LeaseTable.install``, the state that was replaced
    cdef SnapshotLoader loader
    cdef Buffer pending  # data that has arrived but has not been loaded
    cdef size_t size
    cdef size_t loaded
    cdef bint accepting
    cdef bint complete

    def __dealloc__(self):
        drop_table(&self.table)
        drop_buffer(&self.pending)

    def __reduce__(self):
        raise TypeError("a TableLoader cannot be pickled or copied")

    def feed(self, bytes data not None):
        """Load the next piece, in time linear in its size. Errors are reported by ``LeaseTable.install``."""
        cdef SnapshotLoader *g = &self.loader
        cdef Buffer *pending = &self.pending
        cdef const uint8_t *start = <const uint8_t *><const char *>data
        cdef size_t size = len(data)
        if size > g.to_come:
            self.accepting = self.complete = False
        if not self.accepting:
            return
        g.to_come -= size
        # A snapshot that arrives in one piece is not copied.
        if pending.size or g.to_come:
            if not make_room(pending, size + 1):
                g.no_memory, self.accepting = True, False
                return
            memcpy(pending.data + pending.size, start, size)
            start, size = pending.data, pending.size + size
        g.cursor.at, g.cursor.end = start, start + size
        cdef bint valid = load_available(g)
        self.loaded += size - left(&g.cursor)
        self.complete = valid and g.section == AT_END
        self.accepting = valid and not self.complete
        if self.accepting:
            pending.size = left(&g.cursor)
            memmove(pending.data, g.cursor.at, pending.size)

    def discard(self):
        """Free the partly loaded or replaced state. This can take long, so it releases the GIL."""
        cdef Table table = self.table
        memset(&self.table, 0, sizeof(Table))
        self.accepting = self.complete = False
        with nogil:
            drop_table(&table)
