# Stores election candidates and their statistics, and checks whose turn it is to acquire the lease. Included by
# _table.pyx.
#
# A roster lists the candidates for one name in order of registration. Expired candidates are ignored, and an empty
# roster is removed. The roster's revision comes from the token counter, and is updated on every change except a refresh
# or an expiry. Expiry can only reduce the number of candidates, so the revision and that number together identify a
# state of the roster.
#
# Each client runs the election strategy on its own view of the roster. When a client claims the lease, the table checks
# atomically that the view is still current and that it is the client's turn. Different views therefore cannot produce
# two holders, and a winner that never claims the lease only delays the runner-up by a fixed time. It is then
# marked as silent until its next refresh, so that clients can pass it over in later elections.


cdef enum:
    NEVER = -1


cdef struct Candidate:
    uint64_t number  # registration number, from the token counter
    int64_t deadline
    int64_t registered  # time of registration
    int64_t seen  # time of its last refresh or grant, or NEVER if it has let its turn pass or died since then
    int64_t last_start  # time of its last grant, or NEVER
    int64_t last_completion  # time of its last release after running the action, or NEVER
    uint64_t successes
    uint64_t failures
    uint32_t next  # the next candidate in order of registration
    uint32_t info  # reference to its encoded weight, rank and metadata, or 0
    uint16_t info_size
    uint8_t node_size
    uint8_t text[1]          # the node id


cdef struct Roster:
    uint64_t revision  # must be the first field, for ``sorted_blocks``
    uint64_t last_token  # token of the last grant since the roster was created, or 0
    int64_t open_since  # time of the first claim after the last grant, or NEVER
    uint32_t first
    uint32_t count  # includes expired candidates
    uint8_t name_size
    uint8_t text[1]          # the lease name


cdef inline Candidate *candidate_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Candidate *>block(a, ref)


cdef inline Roster *roster_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Roster *>block(a, ref)


cdef inline size_t candidate_size(uint32_t node_size) noexcept nogil:
    cdef Candidate shape
    return <size_t>(<uint8_t *>shape.text - <uint8_t *>&shape) + node_size


cdef inline size_t roster_size(uint32_t name_size) noexcept nogil:
    cdef Roster shape
    return <size_t>(<uint8_t *>shape.text - <uint8_t *>&shape) + name_size


cdef inline Text candidate_node(const Candidate *c) noexcept nogil:
    cdef Text text
    text.at = <uint8_t *>c + (<uint8_t *>c.text - <uint8_t *>c)
    text.size = c.node_size
    return text


cdef inline Text candidate_info(const Arena *a, const Candidate *c) noexcept nogil:
    cdef Text text
    text.size = c.info_size
    text.at = <const uint8_t *>(block(a, c.info) if c.info else <void *>c)
    return text


cdef inline Text roster_name(const Roster *s) noexcept nogil:
    cdef Text text
    text.at = <uint8_t *>s + (<uint8_t *>s.text - <uint8_t *>s)
    text.size = s.name_size
    return text


cdef bint is_rostered(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    cdef Text name = roster_name(roster_at(a, ref))
    return same_text(&name, <const Text *>key)


cdef inline Slot *find_roster(const Table *t, const Text *name) noexcept nogil:
    """Return the index slot of the candidate list for a lease name, or NULL. The name's hash must be set."""
    return index_find(&t.rosters, name.hash, &t.arena, is_rostered, name) if t.roster_count else NULL


cdef uint32_t find_candidate(const Table *t, const Roster *s, const Text *node_id) noexcept nogil:
    """Return the live candidate with this node id, or 0."""
    cdef uint32_t ref = s.first
    cdef const Candidate *c
    cdef Text node
    while ref:
        c = candidate_at(&t.arena, ref)
        node = candidate_node(c)
        if c.deadline > t.time_ms and same_text(&node, node_id):
            return ref
        ref = c.next
    return 0


cdef uint32_t count_candidates(const Table *t, const Roster *s, int64_t now) noexcept nogil:
    """Return the number of live candidates at ``now``."""
    cdef uint32_t ref = s.first
    cdef uint32_t count = 0
    while ref:
        count += candidate_at(&t.arena, ref).deadline > now
        ref = candidate_at(&t.arena, ref).next
    return count


cdef inline uint64_t take_number(Table *t) noexcept nogil:
    t.next_token += 1
    return t.next_token - 1


cdef void free_candidate(Table *t, uint32_t ref) noexcept nogil:
    cdef Candidate *c = candidate_at(&t.arena, ref)
    t.candidate_count -= 1
    t.candidate_bytes -= <uint64_t>c.node_size + c.info_size
    if c.info:
        free_block(&t.arena, c.info, c.info_size)
    free_block(&t.arena, ref, candidate_size(c.node_size))


cdef bint prune(Table *t, Slot *slot, uint32_t removed) noexcept nogil:
    """Remove all expired candidates, and ``removed`` unless it is 0. Returns False if that deleted the roster."""
    cdef uint32_t roster = slot.ref
    cdef Roster *s = roster_at(&t.arena, roster)
    cdef uint32_t *link = &s.first
    cdef uint32_t ref
    while link[0]:
        ref = link[0]
        if ref == removed or candidate_at(&t.arena, ref).deadline <= t.time_ms:
            link[0] = candidate_at(&t.arena, ref).next
            s.count -= 1
            free_candidate(t, ref)
        else:
            link = &candidate_at(&t.arena, ref).next
    if s.count:
        return True
    index_erase(&t.rosters, slot)
    t.roster_count -= 1
    t.candidate_bytes -= s.name_size
    free_block(&t.arena, roster, roster_size(s.name_size))
    return False


cdef void prune_all(Table *t) noexcept nogil:
    """Remove the expired candidates of all elections. Returns immediately if none can have expired yet."""
    cdef size_t slots = index_slots(&t.rosters)
    cdef size_t i
    cdef uint32_t ref
    if t.candidates_end > t.time_ms:
        return
    for i in range(slots):
        # Check the slot again after a deletion, because another roster may have moved into it.
        while index_slot(&t.rosters, i).ref and not prune(t, index_slot(&t.rosters, i), 0):
            pass
    t.candidates_end = INT64_MAX
    for i in range(slots):
        ref = index_slot(&t.rosters, i).ref
        ref = roster_at(&t.arena, ref).first if ref else 0
        while ref:
            note_candidate_end(t, candidate_at(&t.arena, ref).deadline)
            ref = candidate_at(&t.arena, ref).next


cdef inline void note_candidate_end(Table *t, int64_t deadline) noexcept nogil:
    if deadline < t.candidates_end:
        t.candidates_end = deadline


cdef uint32_t add_roster(Table *t, const Text *name) noexcept nogil:
    """Create the candidate list for an already hashed name. Returns 0 and changes nothing if out of memory."""
    cdef uint32_t ref
    cdef Roster *s
    if not index_reserve(&t.rosters):
        return 0
    ref = alloc_block(&t.arena, roster_size(name.size))
    if ref == 0:
        return 0
    s = roster_at(&t.arena, ref)
    s.revision = s.last_token = 0
    s.open_since = NEVER
    s.first = s.count = 0
    s.name_size = <uint8_t>name.size
    memcpy(<uint8_t *>s + (<uint8_t *>s.text - <uint8_t *>s), name.at, name.size)
    index_put(&t.rosters, name.hash, ref)
    t.roster_count += 1
    t.candidate_bytes += name.size
    return ref


cdef bint set_info(Table *t, Candidate *c, const Text *info) noexcept nogil:
    """Replace a candidate's info. Returns False and changes nothing if out of memory."""
    cdef uint32_t ref = 0
    if info.size:
        ref = alloc_block(&t.arena, info.size)
        if ref == 0:
            return False
        memcpy(block(&t.arena, ref), info.at, info.size)
    if c.info:
        free_block(&t.arena, c.info, c.info_size)
    t.candidate_bytes += info.size
    t.candidate_bytes -= c.info_size
    c.info = ref
    c.info_size = <uint16_t>info.size
    return True


cdef uint32_t add_candidate(
    Table *t, uint32_t roster, uint32_t after, const Text *node_id, const Text *info, int64_t deadline
) noexcept nogil:
    """Append a candidate to a roster without assigning its number. Returns 0 and changes nothing if out of memory.

    The search for the end of the roster starts at ``after``, or at the first candidate if that is 0.
    """
    cdef uint32_t ref = alloc_block(&t.arena, candidate_size(node_id.size))
    cdef Candidate *c
    cdef uint32_t *link = &candidate_at(&t.arena, after).next if after else &roster_at(&t.arena, roster).first
    if ref == 0:
        return 0
    c = candidate_at(&t.arena, ref)
    c.info = 0
    c.info_size = 0
    if not set_info(t, c, info):
        free_block(&t.arena, ref, candidate_size(node_id.size))
        return 0
    c.number = 0
    c.deadline = deadline
    c.registered = c.seen = t.time_ms
    c.last_start = c.last_completion = NEVER
    c.successes = c.failures = 0
    c.next = 0
    c.node_size = <uint8_t>node_id.size
    memcpy(<uint8_t *>c + (<uint8_t *>c.text - <uint8_t *>c), node_id.at, node_id.size)
    while link[0]:
        link = &candidate_at(&t.arena, link[0]).next
    link[0] = ref
    roster_at(&t.arena, roster).count += 1
    t.candidate_count += 1
    t.candidate_bytes += node_id.size
    note_candidate_end(t, deadline)
    return ref


cdef int check_candidate_limits(
    Table *t, const Roster *s, uint32_t more, uint64_t bytes, uint64_t freed
) noexcept nogil:
    """Return the code of the limit that ``more`` candidates would exceed, or 0. ``s`` is NULL for a new roster."""
    if t.next_token > TOKEN_MAX:
        return LIMIT_TOKEN_MAX
    if s != NULL and s.count + more > CANDIDATES_PER_NAME_MAX:
        return LIMIT_CANDIDATES_PER_NAME_MAX
    if (
        t.candidate_count + more > t.limits.candidates_max
        or t.candidate_bytes + bytes - freed > t.limits.candidates_bytes_max
    ):
        prune_all(t)
    if t.candidate_count + more > t.limits.candidates_max:
        return LIMIT_CANDIDATES_MAX
    return LIMIT_CANDIDATES_MAX_BYTES if t.candidate_bytes + bytes - freed > t.limits.candidates_bytes_max else 0


cdef inline void prolong_candidate(Table *t, Candidate *c, uint64_t ttl_ms) noexcept nogil:
    cdef int64_t deadline = t.time_ms + <int64_t>ttl_ms
    c.seen = t.time_ms
    if deadline > c.deadline:
        c.deadline = deadline


cdef void register_new(Table *t, const Operation *o, uint32_t roster) noexcept nogil:
    """Register a new candidate. ``roster`` is 0 if the name has no roster yet."""
    cdef uint64_t bytes = <uint64_t>o.candidate.size + o.info.size + (0 if roster else o.name.size)
    cdef int limit = check_candidate_limits(t, roster_at(&t.arena, roster) if roster else NULL, 1, bytes, 0)
    cdef uint32_t ref
    if limit:
        reply_number(t, LIMIT, limit)
        return
    if roster == 0:
        roster = add_roster(t, &o.name)
    ref = add_candidate(t, roster, 0, &o.candidate, &o.info, t.time_ms + <int64_t>o.ttl_ms) if roster else 0
    if ref == 0:
        t.no_memory = True
        return
    candidate_at(&t.arena, ref).number = take_number(t)
    roster_at(&t.arena, roster).revision = candidate_at(&t.arena, ref).number
    if o.code == CANDIDATE_ADD:
        reply_numbers(t, OK, roster_at(&t.arena, roster).revision, 1)
        return
    reply_number(t, OK, roster_at(&t.arena, roster).revision)


cdef void candidate_register(Table *t, const Operation *o) noexcept nogil:
    cdef Slot *slot
    cdef uint32_t roster = 0
    cdef uint32_t ref = 0
    cdef Candidate *c
    cdef Text info
    cdef int limit
    slot = find_roster(t, &o.name)
    if slot != NULL:
        roster = slot.ref
        if not prune(t, slot, 0):
            roster = 0
    if roster:
        ref = find_candidate(t, roster_at(&t.arena, roster), &o.candidate)
    if ref == 0:
        register_new(t, o, roster)
        return
    # The candidate already exists, and keeps its counters, position and registration time.
    c = candidate_at(&t.arena, ref)
    info = candidate_info(&t.arena, c)
    if o.code == CANDIDATE_ADD:
        # Identical info means that this is a retry after a lost reply, so report success.
        reply_numbers(t, OK, roster_at(&t.arena, roster).revision, same_text(&info, &o.info))
        return
    if not same_text(&info, &o.info):
        limit = check_candidate_limits(t, roster_at(&t.arena, roster), 0, o.info.size, info.size)
        if limit:
            reply_number(t, LIMIT, limit)
            return
        if not set_info(t, c, &o.info):
            t.no_memory = True
            return
        roster_at(&t.arena, roster).revision = take_number(t)
    prolong_candidate(t, c, o.ttl_ms)
    reply_number(t, OK, roster_at(&t.arena, roster).revision)


cdef Roster *refresh(Table *t, const Text *name, const Operation *o) noexcept nogil:
    """Extend the candidate's registration for one name. Returns the roster, or NULL if it is not registered."""
    cdef Slot *slot = find_roster(t, name)
    cdef Roster *s = roster_at(&t.arena, slot.ref) if slot != NULL else NULL
    cdef uint32_t ref = find_candidate(t, s, &o.candidate) if s != NULL else 0
    if ref == 0:
        return NULL
    prolong_candidate(t, candidate_at(&t.arena, ref), o.ttl_ms)
    return s


cdef void candidate_refresh(Table *t, const Operation *o) noexcept nogil:
    cdef const Roster *s = refresh(t, &o.name, o)
    if s == NULL:
        reply(t, NOT_HELD)
    else:
        reply_number(t, OK, s.revision)


cdef void candidate_refresh_all(Table *t, const Operation *o) noexcept nogil:
    """Refresh a candidate for several names, and reply with the positions of those where it is not registered."""
    cdef uint32_t lapsed[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t count = 0
    cdef uint32_t i
    for i in range(o.names.count):
        if refresh(t, &o.names.at[i], o) == NULL:
            lapsed[count] = i
            count += 1
    if begin_reply(t, SHORT_REPLY_BYTES_MAX + count, 2, OK):
        put_list(&t.replies, count)
        for i in range(count):
            put_uint(&t.replies, lapsed[i])


cdef void candidate_unregister(Table *t, const Operation *o) noexcept nogil:
    cdef Slot *slot
    cdef uint32_t roster
    cdef uint32_t ref
    reply(t, OK)
    slot = find_roster(t, &o.name)
    if slot == NULL:
        return
    roster = slot.ref
    ref = find_candidate(t, roster_at(&t.arena, roster), &o.candidate)
    if ref and prune(t, slot, ref) and t.next_token <= TOKEN_MAX:
        roster_at(&t.arena, roster).revision = take_number(t)


cdef bint may_claim(Table *t, const Operation *o) noexcept nogil:
    """Return whether a candidate may acquire a free lock, and write the error reply if not.

    The first claim starts the election, and each candidate's turn is measured from that time.
    """
    cdef Slot *slot = find_roster(t, &o.name)
    cdef Roster *s
    cdef int64_t turn
    if slot == NULL or find_candidate(t, roster_at(&t.arena, slot.ref), &o.node_id) == 0:
        reply(t, NOT_HELD)
        return False
    s = roster_at(&t.arena, slot.ref)
    if s.open_since == NEVER:
        s.open_since = t.time_ms
    if o.revision != s.revision or o.count != count_candidates(t, s, t.time_ms):
        reply_number(t, VERSION_DIFFERS, s.revision)
        return False
    turn = s.open_since + <int64_t>(o.place * o.claim_ms)
    if turn > t.time_ms:
        reply_number(t, NOT_YOUR_TURN, <uint64_t>(turn - t.time_ms))
        return False
    return True


cdef void note_passed_turns(Table *t, const Operation *o) noexcept nogil:
    """After a claim is granted, mark the candidates in ``o.passed``, a bitmap over the live candidates, as silent."""
    cdef uint32_t ref = roster_at(&t.arena, find_roster(t, &o.name).ref).first
    cdef uint32_t i = 0
    cdef Candidate *c
    while ref and i < 8 * o.passed.size:
        c = candidate_at(&t.arena, ref)
        if c.deadline > t.time_ms:
            if o.passed.at[i >> 3] >> (i & 7) & 1:
                c.seen = NEVER
            i += 1
        ref = c.next


cdef void note_start(Table *t, const Lease *l, const Text *name) noexcept nogil:
    """After a lease is granted, end its election and record the start time in the winner's statistics."""
    cdef Slot *slot = find_roster(t, name)
    cdef Roster *s
    cdef Text node = node_of(&t.arena, l)
    cdef uint32_t ref
    if slot == NULL:
        return
    s = roster_at(&t.arena, slot.ref)
    s.revision = s.last_token = l.token
    s.open_since = NEVER
    ref = find_candidate(t, s, &node)
    if ref:
        candidate_at(&t.arena, ref).last_start = candidate_at(&t.arena, ref).seen = t.time_ms


cdef void count_outcome(Table *t, const Lease *l, const Text *name, uint64_t outcome) noexcept nogil:
    """Add a released lease's outcome to the holder's candidate statistics, unless it registered after the grant."""
    cdef Slot *slot = find_roster(t, name)
    cdef Text node = node_of(&t.arena, l)
    cdef uint32_t ref
    cdef Candidate *c
    if slot == NULL or outcome == OUTCOME_NOT_STARTED or t.next_token > TOKEN_MAX:
        return
    ref = find_candidate(t, roster_at(&t.arena, slot.ref), &node)
    if ref == 0 or candidate_at(&t.arena, ref).number > l.token:
        return
    c = candidate_at(&t.arena, ref)
    c.last_completion = t.time_ms
    if outcome == OUTCOME_COMPLETED:
        c.successes += 1
    elif outcome == OUTCOME_FAILED or outcome == OUTCOME_LOST:
        c.failures += 1
    elif outcome == OUTCOME_PROCESS_ENDED:
        c.seen = NEVER
    roster_at(&t.arena, slot.ref).revision = take_number(t)
