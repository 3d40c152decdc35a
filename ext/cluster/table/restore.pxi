# Loads the state from a snapshot. Included by _table.pyx.
#
# The data is untrusted, so anything that snapshot.pxi could not have written is rejected. This guarantees that a
# restored table satisfies every invariant and that time arithmetic cannot overflow. The new state is built separately
# from the old one.
#
# The leases on each name are sorted with a linked-list merge sort, which allocates no memory and has no slow worst
# case.


cdef struct SnapshotLoader:
    Table *table
    Cursor cursor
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
    if not (read_list(c, &elements) and elements == RECORD_ELEMENTS and read_text(c, &key) and read_text(c, &name)):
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
    if content == NULL or not add_record(t, &key, content, version, token):
        if content != NULL:
            free(content)
        g.no_memory = True
        return False
    return True


cdef bint load_records(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef uint32_t count
    cdef uint32_t i
    if not read_uint(&g.cursor, &t.forgotten) or t.forgotten >= t.next_token:
        return False
    if not read_list(&g.cursor, &count) or count > t.limits.records_max:
        return False
    g.last_version = 0
    for i in range(count):
        if not load_record(g):
            return False
    return t.record_bytes <= t.limits.records_bytes_max


cdef bint load_writes(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef uint32_t count
    cdef uint32_t elements
    cdef uint32_t i
    cdef Text id
    cdef uint64_t version
    cdef uint64_t token
    # Old writes are only dropped from the deduplication history when it is full.
    if not read_list(c, &count) or count > t.limits.writes_max or (t.forgotten and count < t.limits.writes_max):
        return False
    g.last_version = t.forgotten
    for i in range(count):
        if not (read_list(c, &elements) and elements == WRITE_ELEMENTS and read_text(c, &id) and id.size == ID_BYTES):
            return False
        if not (read_uint(c, &version) and read_uint(c, &token) and is_valid_write(g, version, token)):
            return False
        if find_write(t, id.at):
            return False
        if not remember(t, id.at, version, token):
            g.no_memory = True
            return False
    return True


cdef bint sort_and_check_chain(const Table *t, Slot *head) noexcept nogil:
    """Sort a name's leases by slot, and validate them.

    Returns False if a slot or a live acquisition id occurs twice, or if there are too many holders.
    """
    cdef Survey found
    head.ref = sorted_chain(&t.arena, head.ref, compare_ids)
    if has_duplicate_ids(t, head.ref):
        return False
    head.ref = sorted_chain(&t.arena, head.ref, compare_slots)
    if has_duplicate_slots(t, head.ref):
        return False
    # The number of unexpired leases must not exceed the smallest max_leaders among them.
    survey(t, head.ref, NULL, MAX_LEADERS_MAX, t.time_ms, &found)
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


cdef bint load_snapshot(SnapshotLoader *g) noexcept nogil:
    """Load a snapshot into an empty table. Returns False if it is invalid, or if out of memory (see ``no_memory``)."""
    cdef Table *t = g.table
    cdef uint32_t count
    cdef uint32_t i
    if not read_head(g) or not read_list(&g.cursor, &count) or count > t.limits.sessions_max:
        return False
    for i in range(count):
        if not load_session(g):
            return False
    # Reject a count that the remaining bytes cannot hold, before allocating memory for it.
    if not read_list(&g.cursor, &count) or count > t.limits.leases_max or count > left(&g.cursor) // LEASE_ELEMENTS:
        return False
    g.no_memory = not index_presize(&t.names, count)
    for i in range(count if not g.no_memory else 0):
        if not load_lease(g):
            return False
    if g.no_memory or t.text_bytes > t.limits.text_max or not order_chains(t):
        return False
    if not load_records(g) or not load_writes(g) or not load_rosters(g):
        return False
    return read_limited(&g.cursor, &t.next_event, EVENT_MAX) and t.next_event >= 1 and g.cursor.at == g.cursor.end


cdef enum:
    RUNS_MAX = 32  # enough for 1 << 32 leases, which exceeds the number of references
    PLACES_MAX = 2048  # twice CANDIDATES_PER_NAME_MAX, a power of two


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


cdef bint read_optional_time(Cursor *c, int64_t *at, int64_t earliest, int64_t latest) noexcept nogil:
    """Read a time between ``earliest`` and ``latest``, or nil, which is stored as NEVER."""
    cdef uint64_t value
    if read_nil(c):
        at[0] = NEVER
        return True
    if not read_uint(c, &value) or value < <uint64_t>earliest or value > <uint64_t>latest:
        return False
    at[0] = <int64_t>value
    return True


cdef bint load_candidate(SnapshotLoader *g, uint32_t roster, uint32_t *last) noexcept nogil:
    """Load a candidate. ``last`` holds the previous candidate or 0, and is updated to the new one."""
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef Candidate read
    cdef Candidate *found
    cdef Text node_id
    cdef Text info
    cdef uint64_t deadline
    cdef uint64_t registered
    cdef uint64_t before = candidate_at(&t.arena, last[0]).number if last[0] else 0
    cdef uint32_t elements
    cdef uint32_t ref
    if not (
        read_list(c, &elements) and elements == CANDIDATE_ELEMENTS and read_text(c, &node_id)
        and read_uint(c, &read.number)
    ):
        return False
    if not (
        read_limited(c, &deadline, <uint64_t>t.time_ms + LEASE_MAX_MS)
        and read_limited(c, &registered, <uint64_t>t.time_ms)
    ):
        return False
    read.registered = <int64_t>registered
    if not read_optional_time(c, &read.last_start, read.registered, t.time_ms):
        return False
    if not read_optional_time(c, &read.last_completion, read.registered, t.time_ms):
        return False
    if not (
        read_limited(c, &read.successes, TOKEN_MAX) and read_limited(c, &read.failures, TOKEN_MAX)
        and read_text(c, &info)
    ):
        return False
    if (
        read.number <= before or read.number > roster_at(&t.arena, roster).revision
        or deadline < registered + LEASE_MIN_MS
    ):
        return False
    if node_id.size < 1 or node_id.size > NODE_ID_MAX_BYTES or info.size > CANDIDATE_INFO_MAX_BYTES:
        return False
    ref = add_candidate(t, roster, last[0], &node_id, &info, <int64_t>deadline)
    if ref == 0:
        g.no_memory = True
        return False
    found = candidate_at(&t.arena, ref)
    found.number = read.number
    found.registered = read.registered
    found.last_start = read.last_start
    found.last_completion = read.last_completion
    found.successes = read.successes
    found.failures = read.failures
    last[0] = ref
    return True


cdef bint has_duplicate_nodes(const Table *t, const Roster *s) noexcept nogil:
    """Return whether a node id occurs twice in a roster, in linear time."""
    cdef uint32_t places[PLACES_MAX]  # hash table of candidates by node id; 0 is an empty slot
    cdef uint32_t mask = 1
    cdef uint32_t ref = s.first
    cdef uint32_t place
    cdef Text node
    cdef Text other
    while mask < 2 * s.count:
        mask *= 2
    memset(places, 0, mask * sizeof(uint32_t))
    mask -= 1
    while ref:
        node = candidate_node(candidate_at(&t.arena, ref))
        place = hash_text(t.seed, node.at, node.size) & mask
        while places[place]:
            other = candidate_node(candidate_at(&t.arena, places[place]))
            if same_text(&node, &other):
                return True
            place = (place + 1) & mask
        places[place] = ref
        ref = candidate_at(&t.arena, ref).next
    return False


cdef bint load_roster(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef Cursor *c = &g.cursor
    cdef uint32_t elements
    cdef uint32_t count
    cdef uint32_t roster
    cdef uint32_t i
    cdef Text name
    cdef uint64_t revision
    cdef uint64_t last_token
    cdef uint32_t last = 0
    cdef int64_t open_since
    if not (read_list(c, &elements) and elements == ROSTER_ELEMENTS and read_text(c, &name) and is_name(&name)):
        return False
    if not (
        read_uint(c, &revision) and read_limited(c, &last_token, revision)
        and read_optional_time(c, &open_since, 0, t.time_ms)
    ):
        return False
    if revision <= g.last_version or revision >= t.next_token:
        return False
    if not read_list(c, &count) or count < 1 or count > CANDIDATES_PER_NAME_MAX:
        return False
    hash_name(t, &name)
    if find_roster(t, &name) != NULL:
        return False
    roster = add_roster(t, &name)
    if roster == 0:
        g.no_memory = True
        return False
    roster_at(&t.arena, roster).revision = g.last_version = revision
    roster_at(&t.arena, roster).last_token = last_token
    roster_at(&t.arena, roster).open_since = open_since
    for i in range(count):
        if not load_candidate(g, roster, &last):
            return False
    return not has_duplicate_nodes(t, roster_at(&t.arena, roster))


cdef bint load_rosters(SnapshotLoader *g) noexcept nogil:
    cdef Table *t = g.table
    cdef uint32_t count
    cdef uint32_t i
    if not read_list(&g.cursor, &count) or count > t.limits.candidates_max:
        return False
    g.last_version = 0
    for i in range(count):
        if not load_roster(g):
            return False
    return t.candidate_count <= t.limits.candidates_max and t.candidate_bytes <= t.limits.candidates_bytes_max
