# The ACQUIRE and ACQUIRE_ALL operations. Included by _table.pyx.


cdef struct LeaseSummary:
    # A summary of the leases on one name at a given time, computed for one acquisition.
    uint32_t mine  # the live lease with this acquisition's id, or 0
    uint32_t occupants
    uint32_t expired  # the number of expired leases that have not been swept
    uint64_t places  # the smallest max_leaders among the current leases and the request
    uint32_t first_to_end  # the current lease that ends first; the lowest slot on a tie
    int64_t first_end


cdef void summarize(
    const Table *t, uint32_t first, const uint8_t *id, uint64_t max_leaders, int64_t now, LeaseSummary *s
) noexcept nogil:
    """Summarize the chain of leases that starts at ``first``, which is 0 for an empty chain."""
    cdef uint32_t ref = first
    cdef const Lease *l
    cdef int64_t end
    s.mine = 0
    s.occupants = 0
    s.expired = 0
    s.places = max_leaders
    s.first_to_end = 0
    s.first_end = INT64_MAX
    while ref:
        l = lease_at(&t.arena, ref)
        end = ends_at(t, l)
        if end > now:
            s.occupants += 1
            s.places = min(s.places, <uint64_t>terms_at(&t.arena, l.terms).max_leaders)
            if end < s.first_end:
                s.first_end = end
                s.first_to_end = ref
            if id != NULL and not l.flags & FLAG_DEAD and memcmp(l.id, id, ID_BYTES) == 0:
                s.mine = ref
        else:
            s.expired += 1
        ref = l.sibling


cdef inline void summarize_name(const Table *t, const Text *name, const Operation *o, LeaseSummary *s) noexcept nogil:
    cdef Slot *slot = find_name(t, name)
    summarize(t, slot.ref if slot != NULL else 0, o.acq_id.at, o.max_leaders, t.time_ms, s)


cdef void remove_expired(Table *t, const Text *name) noexcept nogil:
    """Remove a lock's expired leases in slot order, so that their expiry events precede the next grant."""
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
            unlink_lease(t, link)
        else:
            link = &l.sibling
    if slot.ref == 0:
        index_erase(&t.names, slot)


cdef int check_lease_limits(Table *t, uint32_t more, uint64_t text_bytes) noexcept nogil:
    """Make room for ``more`` leases, removing expired ones if needed. Returns the exceeded limit's code, or 0."""
    cdef uint32_t ref
    if TOKEN_MAX - t.next_token + 1 < more:
        return LIMIT_TOKEN_MAX
    while t.lease_count + more > t.limits.leases_max or t.text_bytes + text_bytes > t.limits.text_max:
        ref = next_to_end(t, t.time_ms, UNLIMITED_STEPS)
        if ref == 0:
            return LIMIT_LEASES_MAX if t.lease_count + more > t.limits.leases_max else LIMIT_LEASES_TEXT_MAX_BYTES
        expire(t, ref)
    return 0


cdef uint32_t new_lease(Table *t, const Operation *o, const Text *name) noexcept nogil:
    """Allocate a lease for a request and reserve its index entries. Returns 0 if out of memory."""
    cdef uint32_t terms
    cdef uint32_t ref
    cdef Lease *l
    if not index_reserve(&t.names) or not reserve_places(t, 1):
        return 0
    terms = retain_terms(t, o)
    if terms == 0:
        return 0
    ref = alloc_block(&t.arena, sizeof(Lease) + name.size)
    if ref == 0:
        release_terms(t, terms)
        return 0
    l = lease_at(&t.arena, ref)
    memcpy(l.id, o.acq_id.at, ID_BYTES)
    l.terms = terms
    l.name_size = <uint8_t>name.size
    copy_short(lease_text(l), name.at, name.size)
    return ref


cdef void take_slot(Table *t, uint32_t ref, const Text *name) noexcept nogil:
    """Assign the lowest free slot to a new lease, and insert it into the name's chain, which is sorted by slot."""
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
    """Create a lease in a free slot, with the next fencing token. Returns the lease, or 0 if out of memory."""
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
    add_to_listing(t, &t.listing, ref)
    if session:
        join_session(t, ref, session)
    else:
        add_deadline(t, ref)
    note_lease_time(t, o.lease_ms)
    emit(t, EVENT_GRANTED, l, 0)
    return ref


cdef inline void renew(Table *t, Session *s) noexcept nogil:
    """Renew a session. This takes constant time, regardless of how many leases the session has."""
    cdef int64_t deadline = t.time_ms + s.lease_ms
    if deadline > s.deadline:
        s.deadline = deadline


cdef bint may_be_granted_now(Table *t, const Operation *o, uint32_t *session) noexcept nogil:
    """Return whether the request's session is live and no grace period is in effect. If not, write the error reply.

    Sets ``session`` to the session's reference, or to 0 if the request has none.
    """
    session[0] = 0
    if o.session:
        session[0] = find_session(t, o.session)
        if session[0] == 0:
            reply(t, SESSION_ENDED)
            return False
    if t.time_ms < t.grants_from:
        reply_number(t, NOT_YET, <uint64_t>(t.grants_from - t.time_ms))
        return False
    return True


cdef void acquire(Table *t, const Operation *o) noexcept nogil:
    cdef LeaseSummary found
    cdef uint32_t session
    cdef uint32_t ref
    cdef int limit
    summarize_name(t, &o.name, o, &found)
    if found.mine:
        reply_grant(t, lease_at(&t.arena, found.mine))  # A retry gets the same lease.
        return
    if not may_be_granted_now(t, o, &session):
        return
    if found.occupants >= found.places:
        reply_held(t, found.first_to_end, found.first_end, -1)
        return
    if found.expired:
        remove_expired(t, &o.name)
    limit = check_lease_limits(t, 1, <uint64_t>o.name.size + o.node_id.size + o.metadata.size)
    if limit:
        reply_number(t, LIMIT, limit)
        return
    ref = grant(t, o, &o.name, session)
    if ref == 0:
        t.no_memory = True
        return
    if session:
        renew(t, session_at(&t.arena, session))
    reply_grant(t, lease_at(&t.arena, ref))


cdef bint grant_missing(
    Table *t, const Operation *o, uint32_t *refs, uint32_t missing, uint32_t session
) noexcept nogil:
    """Grant a lease on each requested lock that is not held yet (0 in ``refs``). Each must have a free slot.

    Returns False if a limit is exceeded or memory runs out.
    """
    cdef uint64_t text_bytes = missing * (<uint64_t>o.node_id.size + o.metadata.size)
    cdef uint32_t i
    cdef int limit
    for i in range(o.names.count):
        if refs[i] == 0:
            remove_expired(t, &o.names.at[i])
            text_bytes += o.names.at[i].size
    limit = check_lease_limits(t, missing, text_bytes)
    if limit:
        reply_number(t, LIMIT, limit)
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
    cdef LeaseSummary found[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t refs[ACQUIRE_ALL_MAX_NAMES]
    cdef uint32_t missing = 0
    cdef uint32_t session
    cdef uint32_t i
    for i in range(o.names.count):
        summarize_name(t, &o.names.at[i], o, &found[i])
        refs[i] = found[i].mine
        if refs[i] == 0:
            missing += 1
    if missing:
        if not may_be_granted_now(t, o, &session):
            return
        for i in range(o.names.count):
            if refs[i] == 0 and found[i].occupants >= found[i].places:
                reply_held(t, found[i].first_to_end, found[i].first_end, i)
                return
        if not grant_missing(t, o, refs, missing, session):
            return
    reply_grants(t, refs, o.names.count)
