# Lease and session operations other than grants, and operations on the whole group. Included by _table.pyx.
#
# RESTORE turns a saved state into the initial state of a new Raft group. After the state was saved, leases may have
# been granted to holders that are still running. RESTORE therefore ends all leases and starts a grace period, as long
# as the longest lease time ever used, in which nothing is granted.


cdef Slot *find_holder(const Table *t, const Operation *o, uint32_t *holder) noexcept nogil:
    """Set ``holder`` to the unexpired lease with this id and token, or to 0.

    This includes released leases that still occupy a slot. Returns the index slot of the name.
    """
    cdef Slot *slot = find_name(t, &o.name)
    cdef uint32_t ref = slot.ref if slot != NULL else 0
    cdef const Lease *l
    holder[0] = 0
    while ref:
        l = lease_at(&t.arena, ref)
        if l.token == o.token and memcmp(l.id, o.acq_id.at, ID_BYTES) == 0 and ends_at(t, l) > t.time_ms:
            holder[0] = ref
            break
        ref = l.sibling
    return slot


cdef void extend_or_check(Table *t, const Operation *o) noexcept nogil:
    cdef uint32_t ref
    cdef Lease *l
    cdef int64_t deadline
    find_holder(t, o, &ref)
    if ref == 0 or lease_at(&t.arena, ref).flags & FLAG_DEAD:
        reply(t, NOT_HELD)
        return
    l = lease_at(&t.arena, ref)
    if l.flags & FLAG_REVOKED:
        reply_number(t, REVOKED, <uint64_t>(ends_at(t, l) - t.time_ms))
        return
    if o.code == EXTEND:
        deadline = t.time_ms + <int64_t>o.lease_ms
        if deadline > l.deadline:
            copy_on_write(t, ref)
            l.deadline = deadline
            emit(t, EVENT_EXTENDED, l, 0)
        note_lease_time(t, o.lease_ms)
    reply_number(t, OK, <uint64_t>(ends_at(t, l) - t.time_ms))


cdef void release(Table *t, const Operation *o) noexcept nogil:
    cdef uint32_t ref
    cdef Slot *slot = find_holder(t, o, &ref)
    cdef Lease *l
    cdef int64_t occupied_until
    if ref == 0:
        reply(t, NOT_HELD)
        return
    reply(t, OK)
    l = lease_at(&t.arena, ref)
    if l.flags & FLAG_DEAD:
        return
    emit(t, EVENT_RELEASED, l, <int>o.outcome)
    occupied_until = l.granted + terms_at(&t.arena, l.terms).min_ms
    if o.outcome == OUTCOME_NOT_STARTED or l.flags & FLAG_REVOKED or occupied_until <= t.time_ms:
        remove_lease(t, slot, ref)
        return
    # Reinsert the lease, because it may now end earlier than its key in the heap.
    detach(t, ref)
    l.flags |= FLAG_DEAD
    l.deadline = occupied_until
    add_deadline(t, ref)


cdef void abandon(Table *t, const Operation *o) noexcept nogil:
    cdef Slot *slot = find_name(t, &o.name)
    cdef LeaseSummary found
    summarize(t, slot.ref if slot != NULL else 0, o.acq_id.at, MAX_LEADERS_MAX, t.time_ms, &found)
    if found.mine:
        emit(t, EVENT_ABANDONED, lease_at(&t.arena, found.mine), 0)
        remove_lease(t, slot, found.mine)
    reply(t, OK)


cdef void mark_revoked(Table *t, uint32_t ref) noexcept nogil:
    """Revoke a lease. It keeps its current end time and is no longer renewed with its session."""
    cdef Lease *l = lease_at(&t.arena, ref)
    copy_on_write(t, ref)
    l.flags |= FLAG_REVOKED
    if l.session:
        session_at(&t.arena, l.session).revoked += 1
        l.deadline = ends_at(t, l)
        detach(t, ref)
        add_deadline(t, ref)
    emit(t, EVENT_REVOKED, l, 0)


cdef void free_by_force(Table *t, const Text *name, uint32_t ref) noexcept nogil:
    """Remove a lease immediately.

    A holder that misses the notification finds out when it renews its session, whose revocation count has increased.
    """
    cdef const Lease *l = lease_at(&t.arena, ref)
    if l.session:
        session_at(&t.arena, l.session).revoked += 1
    emit(t, EVENT_FREED, l, 0)
    remove_lease(t, find_name(t, name), ref)


cdef void revoke(Table *t, const Operation *o) noexcept nogil:
    cdef Slot *slot = find_name(t, &o.name)
    cdef uint32_t ref = slot.ref if slot != NULL else 0
    cdef uint32_t following
    cdef uint64_t count = 0
    cdef const Lease *l
    while ref:
        l = lease_at(&t.arena, ref)
        following = l.sibling
        if (not o.has_slot or l.slot == o.slot) and ends_at(t, l) > t.time_ms:
            if o.force:
                free_by_force(t, &o.name, ref)
                count += 1
            elif l.flags == 0:
                mark_revoked(t, ref)
                count += 1
        ref = following
    reply_number(t, OK, count)


cdef void session_renew(Table *t, const Operation *o) noexcept nogil:
    cdef uint32_t ref = find_session(t, o.session)
    cdef Session *s
    if ref == 0:
        reply(t, SESSION_ENDED)
        return
    s = session_at(&t.arena, ref)
    renew(t, s)
    reply_numbers(t, OK, <uint64_t>(s.deadline - t.time_ms), s.revoked)


cdef uint32_t add_session(Table *t, uint64_t id, int64_t deadline, uint64_t lease_ms, const Text *owner) noexcept nogil:
    """Create a live session. Returns 0 and changes nothing if out of memory."""
    cdef uint32_t ref
    cdef Session *s
    if (
        not index_reserve(&t.sessions) or not reserve_places(t, 1)
        or not heap_reserve(&t.session_ends, t.session_ends.size + 1)
    ):
        return 0
    ref = alloc_block(&t.arena, session_bytes(owner.size))
    if ref == 0:
        return 0
    s = session_at(&t.arena, ref)
    s.id = id
    s.deadline = deadline
    s.order = id
    s.revoked = 0
    s.lease_ms = <uint32_t>lease_ms
    s.first = 0
    s.last = 0
    s.owner_size = <uint8_t>owner.size
    copy_short(session_text(s), owner.at, owner.size)
    index_put(&t.sessions, hash_session(t, id), ref)
    heap_push(&t.session_ends, &t.arena, deadline, ref | SESSION_BIT)
    t.session_count += 1
    t.session_records += 1
    return ref


cdef void session_open(Table *t, const Operation *o) noexcept nogil:
    if t.session_count >= t.limits.sessions_max:
        reply_number(t, LIMIT, LIMIT_SESSIONS_MAX)
        return
    if t.next_token > TOKEN_MAX:
        reply_number(t, LIMIT, LIMIT_TOKEN_MAX)
        return
    if add_session(t, t.next_token, t.time_ms + <int64_t>o.lease_ms, o.lease_ms, &o.owner) == 0:
        t.no_memory = True
        return
    note_lease_time(t, o.lease_ms)
    reply_numbers(t, OK, t.next_token, o.lease_ms)
    t.next_token += 1


cdef void init_cluster(Table *t, const Operation *o) noexcept nogil:
    cdef uint64_t floor = (o.wall_ms // 1000) << TOKENS_PER_SECOND_BITS
    if not t.formed:
        t.formed = True
        memcpy(t.cluster_id, o.cluster_id.at, ID_BYTES)
        if floor > t.next_token:
            t.next_token = floor
        if floor > t.next_event:
            t.next_event = floor
        restart_grace_period(t)
    reply_cluster(t)


cdef void raise_level(Table *t, const Operation *o) noexcept nogil:
    if o.level > t.level:
        t.level = <uint8_t>o.level
    reply_number(t, OK, t.level)


cdef inline void apply_operation(Table *t, const Operation *o) noexcept nogil:
    """Apply one operation and reply."""
    cdef int bad = bad_argument(o)
    cdef int operation = o.code
    if bad:
        reply_number(t, INVALID, bad)
    elif operation == ACQUIRE:
        acquire(t, o)
    elif operation == EXTEND or operation == CHECK:
        extend_or_check(t, o)
    elif operation == SESSION_RENEW:
        session_renew(t, o)
    elif operation == RELEASE:
        release(t, o)
    elif operation == ABANDON:
        abandon(t, o)
    elif operation == ACQUIRE_ALL:
        acquire_all(t, o)
    elif operation == SESSION_OPEN:
        session_open(t, o)
    elif operation == REVOKE:
        revoke(t, o)
    elif operation == INIT:
        init_cluster(t, o)
    elif operation == RAISE_LEVEL:
        raise_level(t, o)
    elif operation == RESTORE:
        end_for_restore(t, o)
    elif operation == RECORD_PUT or operation == RECORD_PUT_INDEXED:
        record_put(t, o)
    elif operation == RECORD_DELETE:
        record_delete(t, o)
    elif operation == TICK:
        reply(t, OK)
    else:  # EPOCH is only valid as the sole operation of a batch.
        reply_number(t, INVALID, 0)


cdef inline void start_grace_period(Table *t) noexcept nogil:
    """Start a grace period in which nothing is granted, because holders from before the restore may be running."""
    cdef int64_t until = t.time_ms + <int64_t>t.longest_ms
    if until > t.grants_from:
        t.grants_from = until


cdef inline void restart_grace_period(Table *t) noexcept nogil:
    """Restart the grace period when a restored group forms, because its nodes may have been idle until now."""
    if t.grants_from:
        start_grace_period(t)


cdef void end_early(Table *t, uint32_t ref) noexcept nogil:
    cdef Lease *l = lease_at(&t.arena, ref)
    cdef Text name = name_of(l)
    if ends_at(t, l) <= t.time_ms:
        expire(t, ref)
        return
    hash_name(t, &name)
    emit(t, EVENT_FREED, l, 0)
    remove_lease(t, find_name(t, &name), ref)


cdef void end_for_restore(Table *t, const Operation *o) noexcept nogil:
    """End every session and lease, and clear the cluster id. This is only applied offline, never from the log."""
    cdef uint32_t ref
    end_sessions(t, INT64_MAX)
    ref = next_to_end(t, INT64_MAX, UNLIMITED_STEPS)
    while ref:
        end_early(t, ref)
        ref = next_to_end(t, INT64_MAX, UNLIMITED_STEPS)
    t.formed = False
    note_lease_time(t, o.longest_ms)
    start_grace_period(t)
    reply_number(t, OK, <uint64_t>(t.grants_from - t.time_ms))
