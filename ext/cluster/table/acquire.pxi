# ACQUIRE, ACQUIRE_ALL and ELECT. Included by _table.pyx.


cdef struct Survey:
    # The occupants of one name at one time, seen by one acquisition.
    uint32_t mine        # its own live lease
    uint32_t occupants
    uint32_t leftovers   # expired and not swept
    uint64_t places      # the smallest max_leaders among the occupants and the caller
    uint32_t leaver      # the occupant that leaves first; of equals, the one with the smaller slot
    int64_t leaves_at


cdef void survey(const Table *t, uint32_t first, const uint8_t *id, uint64_t max_leaders, int64_t now, Survey *s) noexcept nogil:
    """Survey the chain of occupants that starts with ``first`` (0: none)."""
    cdef uint32_t ref = first
    cdef const Lease *l
    cdef int64_t end
    s.mine = 0
    s.occupants = 0
    s.leftovers = 0
    s.places = max_leaders
    s.leaver = 0
    s.leaves_at = INT64_MAX
    while ref:
        l = lease_at(&t.arena, ref)
        end = ends_at(t, l)
        if end > now:
            s.occupants += 1
            s.places = min(s.places, <uint64_t>terms_at(&t.arena, l.terms).max_leaders)
            if end < s.leaves_at:
                s.leaves_at = end
                s.leaver = ref
            if id != NULL and not l.flags & FLAG_DEAD and memcmp(l.id, id, ID_BYTES) == 0:
                s.mine = ref
        else:
            s.leftovers += 1
        ref = l.sibling


cdef inline void survey_name(const Table *t, const Text *name, const Operation *o, Survey *s) noexcept nogil:
    cdef Slot *slot = find_name(t, name)
    survey(t, slot.ref if slot != NULL else 0, o.acq_id.at, o.max_leaders, t.time_ms, s)


cdef void expire_leftovers(Table *t, const Text *name) noexcept nogil:
    """Expire the ended leases of this name in the order of slots, before the name is granted (I7).

    Cost: one walk along its occupants, however many of them are over.
    """
    cdef Slot *slot = find_name(t, name)
    cdef uint32_t *link
    cdef Lease *l
    if slot == NULL:
        return
    link = &slot.ref
    while link[0]:
        l = lease_at(&t.arena, link[0])
        if ends_at(t, l) <= t.time_ms:
            emit_end(t, l)
            take_out(t, link)
        else:
            link = &l.sibling
    if slot.ref == 0:
        index_erase(&t.names, slot)


cdef int lacks_room(Table *t, uint32_t more, uint64_t text_bytes) noexcept nogil:
    """Make room for ``more`` leases, if necessary by expiring ended ones. Returns the limit that is reached; 0: none."""
    cdef uint32_t ref
    if TOKEN_MAX - t.next_token + 1 < more:
        return LIMIT_TOKEN_MAX
    while t.lease_count + more > t.limits.leases_max or t.text_bytes + text_bytes > t.limits.text_max:
        ref = next_to_end(t, t.time_ms, ALL_LOOKS)
        if ref == 0:
            return LIMIT_LEASES_MAX if t.lease_count + more > t.limits.leases_max else LIMIT_LEASES_TEXT_MAX_BYTES
        expire(t, ref)
    return 0


cdef uint32_t new_lease(Table *t, const Operation *o, const Text *name) noexcept nogil:
    """A lease with the request's terms, and room for it in all indexes; 0: no memory, nothing changed."""
    cdef uint32_t terms
    cdef uint32_t ref
    cdef Lease *l
    if not index_reserve(&t.names) or not reserve_places(t, 1):
        return 0
    terms = take_terms(t, o)
    if terms == 0:
        return 0
    ref = take_block(&t.arena, sizeof(Lease) + name.size)
    if ref == 0:
        give_terms(t, terms)
        return 0
    l = lease_at(&t.arena, ref)
    memcpy(l.id, o.acq_id.at, ID_BYTES)
    l.terms = terms
    l.name_size = <uint8_t>name.size
    copy_short(lease_text(l), name.at, name.size)
    return ref


cdef void take_slot(Table *t, uint32_t ref, const Text *name) noexcept nogil:
    """Give a new lease the lowest free slot, and put it into the chain of occupants, which is in the order of slots."""
    cdef Lease *l = lease_at(&t.arena, ref)
    cdef Slot *head = find_name(t, name)
    cdef uint32_t *link
    l.slot = 0
    l.sibling = 0
    if head == NULL:
        index_put(&t.names, name.hash, ref)
        return
    link = &head.ref
    while link[0] and lease_at(&t.arena, link[0]).slot == l.slot:
        link = &lease_at(&t.arena, link[0]).sibling
        l.slot += 1
    l.sibling = link[0]
    link[0] = ref


cdef inline void note_lease_time(Table *t, uint64_t lease_ms) noexcept nogil:
    if lease_ms > t.longest_ms:
        t.longest_ms = <uint32_t>lease_ms


cdef uint32_t grant(Table *t, const Operation *o, const Text *name, uint32_t session) noexcept nogil:
    """Grant a name that has a free slot (I1), with the next token (I2). 0: no memory, nothing changed."""
    cdef uint32_t ref = new_lease(t, o, name)
    cdef Lease *l
    if ref == 0:
        return 0
    l = lease_at(&t.arena, ref)
    l.token = t.next_token
    l.granted = t.time_ms
    l.deadline = t.time_ms + <int64_t>o.lease_ms
    l.session = 0
    l.flags = 0
    t.next_token += 1
    t.lease_count += 1
    t.text_bytes += text_bytes_of(&t.arena, l)
    take_slot(t, ref, name)
    enlist(t, &t.listing, ref)
    if session:
        join_session(t, ref, session)
    else:
        add_deadline(t, ref)
    note_lease_time(t, o.lease_ms)
    emit(t, EVENT_GRANTED, l, 0)
    if t.roster_count:
        note_start(t, l, name)
    return ref


cdef inline void renew(Table *t, Session *s) noexcept nogil:
    """Cost: constant, however many leases the session has."""
    cdef int64_t deadline = t.time_ms + s.lease_ms
    if deadline > s.deadline:
        s.deadline = deadline


cdef bint may_be_granted_now(Table *t, const Operation *o, uint32_t *session) noexcept nogil:
    """Whether the caller's session is live and the table grants at all. If not, replies. Sets ``session``; 0: none requested."""
    session[0] = 0
    if o.session:
        session[0] = find_session(t, o.session)
        if session[0] == 0:
            answer(t, SESSION_ENDED)
            return False
    if t.time_ms < t.grants_from:
        answer_number(t, NOT_YET, <uint64_t>(t.grants_from - t.time_ms))
        return False
    return True


cdef void acquire(Table *t, const Operation *o) noexcept nogil:
    cdef Survey found
    cdef uint32_t session
    cdef uint32_t ref
    cdef int limit
    survey_name(t, &o.name, o, &found)
    if found.mine:
        answer_grant(t, lease_at(&t.arena, found.mine))  # I5
        return
    if not may_be_granted_now(t, o, &session):
        return
    if found.occupants >= found.places:
        answer_held(t, found.leaver, found.leaves_at, -1)
        return
    if o.code == ELECT and not may_claim(t, o):
        return
    if found.leftovers:
        expire_leftovers(t, &o.name)
    limit = lacks_room(t, 1, <uint64_t>o.name.size + o.node_id.size + o.metadata.size)
    if limit:
        answer_number(t, LIMIT, limit)
        return
    ref = grant(t, o, &o.name, session)
    if ref == 0:
        t.no_memory = True
        return
    if session:
        renew(t, session_at(&t.arena, session))
    answer_grant(t, lease_at(&t.arena, ref))


cdef bint obtain_missing(Table *t, const Operation *o, uint32_t *refs, uint32_t missing, uint32_t session) noexcept nogil:
    """Grant the names whose ``refs`` are 0; all have a free slot. False: a limit is reached, or no memory."""
    cdef uint64_t text_bytes = missing * (<uint64_t>o.node_id.size + o.metadata.size)
    cdef uint32_t i
    cdef int limit
    for i in range(o.names.count):
        if refs[i] == 0:
            expire_leftovers(t, &o.names.at[i])
            text_bytes += o.names.at[i].size
    limit = lacks_room(t, missing, text_bytes)
    if limit:
        answer_number(t, LIMIT, limit)
        return False
    for i in range(o.names.count):
        if refs[i] == 0:
            refs[i] = grant(t, o, &o.names.at[i], session)
            if refs[i] == 0:
                t.no_memory = True
                return False
    if session:
        renew(t, session_at(&t.arena, session))
    return True


cdef void acquire_all(Table *t, const Operation *o) noexcept nogil:
    cdef Survey found[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t refs[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t missing = 0
    cdef uint32_t session
    cdef uint32_t i
    for i in range(o.names.count):
        survey_name(t, &o.names.at[i], o, &found[i])
        refs[i] = found[i].mine
        if refs[i] == 0:
            missing += 1
    if missing:
        if not may_be_granted_now(t, o, &session):
            return
        for i in range(o.names.count):
            if refs[i] == 0 and found[i].occupants >= found[i].places:
                answer_held(t, found[i].leaver, found[i].leaves_at, i)
                return
        if not obtain_missing(t, o, refs, missing, session):
            return
    answer_grants(t, refs, o.names.count)
