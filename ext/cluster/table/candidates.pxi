# Candidates, who may claim a name, and their counters. Included by _table.pyx.
#
# A roster has the candidates of one name, in the order of registration. A candidate whose deadline has passed does not count, and a roster
# without candidates does not exist. The revision comes from the token counter and changes with every change but a refresh. Candidates that
# expire do not change it: their number can only fall, so revision and number together identify one state of the roster.
#
# A strategy elects the winner elsewhere, from a view of the roster. The table checks in the same step as the grant that the view is still true
# and that it is the claimant's turn. So two views never make two holders, and a winner that never claims delays the next one by a known time.


cdef enum:
    NEVER = -1


cdef struct Candidate:
    uint64_t number          # of its registration, from the token counter
    int64_t deadline
    int64_t registered       # when
    int64_t last_start       # its last grant, or NEVER
    int64_t last_completion  # its last release after the action ran, or NEVER
    uint64_t successes
    uint64_t failures
    uint32_t next            # the next to register
    uint32_t info            # reference of its info; 0: none
    uint16_t info_size
    uint8_t node_size
    uint8_t text[1]          # the node id


cdef struct Roster:
    uint64_t revision        # first, as in ``sorted_blocks``
    uint64_t last_token      # of the last grant since the roster exists; 0: none
    int64_t open_since       # the first claim after the last grant, or NEVER
    uint32_t first
    uint32_t count           # expired ones included
    uint8_t name_size
    uint8_t text[1]          # the name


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
    """The slot of a name's roster; its hash is set. NULL: there is none."""
    return index_find(&t.rosters, name.hash, &t.arena, is_rostered, name) if t.roster_count else NULL


cdef uint32_t find_candidate(const Table *t, const Roster *s, const Text *node_id) noexcept nogil:
    """The live candidate with this node id; 0: there is none."""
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
    """The number of live candidates at ``now``."""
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
        give_block(&t.arena, c.info, c.info_size)
    give_block(&t.arena, ref, candidate_size(c.node_size))


cdef bint prune(Table *t, Slot *slot, uint32_t leaver) noexcept nogil:
    """Remove a candidate (0: none) and all expired ones from a roster. False: the roster was empty and is gone."""
    cdef uint32_t roster = slot.ref
    cdef Roster *s = roster_at(&t.arena, roster)
    cdef uint32_t *link = &s.first
    cdef uint32_t ref
    while link[0]:
        ref = link[0]
        if ref == leaver or candidate_at(&t.arena, ref).deadline <= t.time_ms:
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
    give_block(&t.arena, roster, roster_size(s.name_size))
    return False


cdef void prune_all(Table *t) noexcept nogil:
    """Prune every roster. Costs nothing while no candidate can have expired."""
    cdef size_t slots = index_slots(&t.rosters)
    cdef size_t i
    cdef uint32_t ref
    if t.candidates_end > t.time_ms:
        return
    for i in range(slots):
        # Another roster may have moved into the slot of one that is gone.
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
    """A new roster for a name whose hash is set; 0: no memory, nothing changed."""
    cdef uint32_t ref
    cdef Roster *s
    if not index_reserve(&t.rosters):
        return 0
    ref = take_block(&t.arena, roster_size(name.size))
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
    """Replace a candidate's info. False: no memory, nothing changed."""
    cdef uint32_t ref = 0
    if info.size:
        ref = take_block(&t.arena, info.size)
        if ref == 0:
            return False
        memcpy(block(&t.arena, ref), info.at, info.size)
    if c.info:
        give_block(&t.arena, c.info, c.info_size)
    t.candidate_bytes += info.size
    t.candidate_bytes -= c.info_size
    c.info = ref
    c.info_size = <uint16_t>info.size
    return True


cdef uint32_t add_candidate(
    Table *t, uint32_t roster, uint32_t after, const Text *node_id, const Text *info, int64_t deadline
) noexcept nogil:
    """Append a candidate without a number to a roster; 0: no memory, nothing changed.

    The search for the end starts at ``after``; 0: at the first candidate.
    """
    cdef uint32_t ref = take_block(&t.arena, candidate_size(node_id.size))
    cdef Candidate *c
    cdef uint32_t *link = &candidate_at(&t.arena, after).next if after else &roster_at(&t.arena, roster).first
    if ref == 0:
        return 0
    c = candidate_at(&t.arena, ref)
    c.info = 0
    c.info_size = 0
    if not set_info(t, c, info):
        give_block(&t.arena, ref, candidate_size(node_id.size))
        return 0
    c.number = 0
    c.deadline = deadline
    c.registered = t.time_ms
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


cdef int lacks_candidate_room(Table *t, const Roster *s, uint32_t more, uint64_t bytes, uint64_t freed) noexcept nogil:
    """The limit that ``more`` candidates on this roster (NULL: a new one) would exceed; 0: none. Expired ones do not count."""
    if t.next_token > TOKEN_MAX:
        return LIMIT_TOKEN_MAX
    if s != NULL and s.count + more > CANDIDATES_PER_NAME_MAX:
        return LIMIT_CANDIDATES_PER_NAME_MAX
    if t.candidate_count + more > t.limits.candidates_max or t.candidate_bytes + bytes - freed > t.limits.candidates_bytes_max:
        prune_all(t)
    if t.candidate_count + more > t.limits.candidates_max:
        return LIMIT_CANDIDATES_MAX
    return LIMIT_CANDIDATES_MAX_BYTES if t.candidate_bytes + bytes - freed > t.limits.candidates_bytes_max else 0


cdef inline void prolong_candidate(Table *t, Candidate *c, uint64_t ttl_ms) noexcept nogil:
    cdef int64_t deadline = t.time_ms + <int64_t>ttl_ms
    if deadline > c.deadline:
        c.deadline = deadline


cdef void register_new(Table *t, const Operation *o, uint32_t roster) noexcept nogil:
    """Register a new candidate. ``roster`` 0: the name has none yet."""
    cdef uint64_t bytes = <uint64_t>o.candidate.size + o.info.size + (0 if roster else o.name.size)
    cdef int limit = lacks_candidate_room(t, roster_at(&t.arena, roster) if roster else NULL, 1, bytes, 0)
    cdef uint32_t ref
    if limit:
        answer_number(t, LIMIT, limit)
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
        answer_numbers(t, OK, roster_at(&t.arena, roster).revision, 1)
        return
    answer_number(t, OK, roster_at(&t.arena, roster).revision)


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
    # It exists: its counters, its place and the time of its registration stay.
    c = candidate_at(&t.arena, ref)
    info = candidate_info(&t.arena, c)
    if o.code == CANDIDATE_ADD:
        # The same info: asked again after a lost reply.
        answer_numbers(t, OK, roster_at(&t.arena, roster).revision, same_text(&info, &o.info))
        return
    if not same_text(&info, &o.info):
        limit = lacks_candidate_room(t, roster_at(&t.arena, roster), 0, o.info.size, info.size)
        if limit:
            answer_number(t, LIMIT, limit)
            return
        if not set_info(t, c, &o.info):
            t.no_memory = True
            return
        roster_at(&t.arena, roster).revision = take_number(t)
    prolong_candidate(t, c, o.ttl_ms)
    answer_number(t, OK, roster_at(&t.arena, roster).revision)


cdef Roster *refresh(Table *t, const Text *name, const Operation *o) noexcept nogil:
    """Prolong the registration of the operation's candidate for one name. Return its roster, or NULL if it is not registered."""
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
        answer(t, NOT_HELD)
    else:
        answer_number(t, OK, s.revision)


cdef void candidate_refresh_all(Table *t, const Operation *o) noexcept nogil:
    """The answer lists the positions of the names for which the candidate is not registered."""
    cdef uint32_t lapsed[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t count = 0
    cdef uint32_t i
    for i in range(o.names.count):
        if refresh(t, &o.names.at[i], o) == NULL:
            lapsed[count] = i
            count += 1
    if begin_answer(t, SHORT_ANSWER_BYTES_MAX + count, 2, OK):
        put_list(&t.replies, count)
        for i in range(count):
            put_uint(&t.replies, lapsed[i])


cdef void candidate_unregister(Table *t, const Operation *o) noexcept nogil:
    cdef Slot *slot
    cdef uint32_t roster
    cdef uint32_t ref
    answer(t, OK)
    slot = find_roster(t, &o.name)
    if slot == NULL:
        return
    roster = slot.ref
    ref = find_candidate(t, roster_at(&t.arena, roster), &o.candidate)
    if ref and prune(t, slot, ref) and t.next_token <= TOKEN_MAX:
        roster_at(&t.arena, roster).revision = take_number(t)


cdef bint may_claim(Table *t, const Operation *o) noexcept nogil:
    """Whether the claimant may have a free name. If not, replies. The first claim opens the election."""
    cdef Slot *slot = find_roster(t, &o.name)
    cdef Roster *s
    cdef int64_t turn
    if slot == NULL or find_candidate(t, roster_at(&t.arena, slot.ref), &o.node_id) == 0:
        answer(t, NOT_HELD)
        return False
    s = roster_at(&t.arena, slot.ref)
    if s.open_since == NEVER:
        s.open_since = t.time_ms
    if o.revision != s.revision or o.count != count_candidates(t, s, t.time_ms):
        answer_number(t, VERSION_DIFFERS, s.revision)
        return False
    turn = s.open_since + <int64_t>(o.place * o.claim_ms)
    if turn > t.time_ms:
        answer_number(t, NOT_YOUR_TURN, <uint64_t>(turn - t.time_ms))
        return False
    return True


cdef void note_start(Table *t, const Lease *l, const Text *name) noexcept nogil:
    """A name was granted: close its election, and note the start of the candidate with this node id."""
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
        candidate_at(&t.arena, ref).last_start = t.time_ms


cdef void count_outcome(Table *t, const Lease *l, const Text *name, uint64_t outcome) noexcept nogil:
    """Count the first release of a lease, unless its candidate registered after the grant."""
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
    roster_at(&t.arena, slot.ref).revision = take_number(t)
