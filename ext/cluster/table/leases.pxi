# The data structures for leases and sessions, and their expiry. Included by _table.pyx.
#
# A lease is either in its session's list, which is ordered by token, or in the deadline heap if it has no session. A
# live session is in the session heap. An ended session stays in the deadline heap until all of its leases have expired.
#
# A lease frees its slot at ``ends_at``, the later of its own deadline and its session's. It counts as expired from then
# on, even if it has not been swept yet. A *dead* lease was released before its minimum lease time, and occupies its
# slot until then.
#
# ``copy_on_write`` must be called before a lease is changed or removed, so that snapshots in progress get its old
# state.


cdef extern from *:
    """
    /* Marks a reference as a session in heaps that can hold both leases and sessions. */
    static const uint32_t SESSION_BIT = (uint32_t)1 << 31;
    """
    const uint32_t SESSION_BIT


cdef struct Lease:
    uint64_t token
    int64_t deadline  # if released before its minimum lease time, when it frees its slot
    int64_t granted  # time of the grant
    uint8_t id[ID_BYTES]  # the acquisition id
    uint32_t terms  # reference to its shared parameters (a Terms struct)
    uint32_t session  # reference to its Session, or 0
    uint32_t before  # previous lease in the session, or the position in the deadline heap if it has none
    uint32_t after  # next lease in the session
    uint32_t sibling  # next lease on the same name, in slot order
    uint16_t slot
    uint8_t flags
    uint8_t name_size       # the name follows the structure


cdef struct Session:
    uint64_t id  # must be the first field, for ``sorted_blocks``
    int64_t deadline
    uint64_t order  # tiebreaker in the heap: its id, or the smallest token of its leases once it has ended
    uint64_t revoked  # the number of its leases that an operator revoked
    uint32_t lease_ms
    uint32_t first
    uint32_t last
    uint32_t position  # position in the session heap, or in the deadline heap once it has ended
    uint8_t owner_size
    uint8_t text[1]     # the id of the client that opened it


cdef inline Lease *lease_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Lease *>block(a, ref)


cdef inline Session *session_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Session *>block(a, ref)


cdef inline void set_position(const Arena *a, uint32_t ref, uint32_t position) noexcept nogil:
    """Store a lease's or session's position in its heap."""
    if ref & SESSION_BIT:
        session_at(a, ref ^ SESSION_BIT).position = position
    else:
        lease_at(a, ref).before = position


cdef inline uint64_t order_of(const Arena *a, uint32_t ref) noexcept nogil:
    """Return the tiebreaker for heap entries with equal keys. The smaller value comes first."""
    return session_at(a, ref ^ SESSION_BIT).order if ref & SESSION_BIT else lease_at(a, ref).token


cdef inline uint8_t *lease_text(const Lease *l) noexcept nogil:
    return <uint8_t *>(l + 1)


cdef inline uint64_t text_bytes_of(const Arena *a, const Lease *l) noexcept nogil:
    cdef const Terms *terms = terms_at(a, l.terms)
    return <uint64_t>l.name_size + terms.node_size + terms.metadata_size


cdef inline uint8_t *session_text(const Session *s) noexcept nogil:
    return <uint8_t *>s + (<uint8_t *>s.text - <uint8_t *>s)


cdef inline size_t session_bytes(uint32_t owner_size) noexcept nogil:
    cdef Session shape
    return <size_t>(<uint8_t *>shape.text - <uint8_t *>&shape) + owner_size


cdef inline Text name_of(const Lease *l) noexcept nogil:
    cdef Text text
    text.at = lease_text(l)
    text.size = l.name_size
    return text


cdef inline Text node_of(const Arena *a, const Lease *l) noexcept nogil:
    cdef const Terms *terms = terms_at(a, l.terms)
    cdef Text text
    text.at = <const uint8_t *>(terms + 1)
    text.size = terms.node_size
    return text


cdef inline Text metadata_of(const Arena *a, const Lease *l) noexcept nogil:
    cdef const Terms *terms = terms_at(a, l.terms)
    cdef Text text
    text.at = <const uint8_t *>block(a, terms.metadata)
    text.size = terms.metadata_size
    return text


cdef bint is_named(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    cdef const Text *name = <const Text *>key
    cdef const Lease *l = lease_at(a, ref)
    return l.name_size == name.size and memcmp(lease_text(l), name.at, name.size) == 0


cdef bint is_session(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    return session_at(a, ref).id == (<const uint64_t *>key)[0]


cdef inline void hash_name(const Table *t, Text *name) noexcept nogil:
    name.hash = hash_text(t.seed, name.at, name.size)


cdef inline Slot *find_name(const Table *t, const Text *name) noexcept nogil:
    """Return the index slot of a name, or NULL if it has no leases. The name's hash must be set."""
    return index_find(&t.names, name.hash, &t.arena, is_named, name)


cdef inline uint32_t hash_session(const Table *t, uint64_t id) noexcept nogil:
    return hash_text(t.seed, <const uint8_t *>&id, sizeof(id))


cdef inline uint32_t find_session(const Table *t, uint64_t id) noexcept nogil:
    """Return the live session with this id, or 0."""
    if id == 0 or t.session_count == 0:
        return 0
    cdef Slot *slot = index_find(&t.sessions, hash_session(t, id), &t.arena, is_session, &id)
    return slot.ref if slot != NULL else 0


cdef inline int64_t ends_at(const Table *t, const Lease *l) noexcept nogil:
    cdef int64_t end = l.deadline
    cdef int64_t session_end
    if l.session:
        session_end = session_at(&t.arena, l.session).deadline
        if session_end > end:
            end = session_end
    return end


cdef enum:
    EVENT_BYTES_MAX = 1 + 1 + 2 + NAME_MAX_BYTES + 3 + 9 + 2 + NODE_ID_MAX_BYTES + 3
    UNLIMITED_STEPS = 0x7fffffff


cdef inline void emit(Table *t, int kind, const Lease *l, int reason) noexcept nogil:
    cdef Text node = node_of(&t.arena, l)
    cdef Text metadata
    metadata.size = 0
    if kind == EVENT_GRANTED:
        metadata = metadata_of(&t.arena, l)
    if not make_room(&t.events, EVENT_BYTES_MAX + metadata.size):
        t.no_memory = True
        return
    cdef Buffer *b = &t.events
    put_list(b, 6)
    put_byte(b, <uint8_t>kind)
    put_text(b, lease_text(l), l.name_size)
    put_uint(b, l.slot)
    put_uint(b, l.token)
    put_text(b, node.at, node.size)
    if kind == EVENT_GRANTED:
        put_text(b, metadata.at, metadata.size)
    else:
        put_byte(b, <uint8_t>reason)
    t.next_event += 1


cdef inline void join_session(Table *t, uint32_t ref, uint32_t session) noexcept nogil:
    """Append a lease to its session's list. It must have the newest token."""
    cdef Lease *l = lease_at(&t.arena, ref)
    cdef Session *s = session_at(&t.arena, session)
    l.session = session
    l.before = s.last
    l.after = 0
    if s.last:
        lease_at(&t.arena, s.last).after = ref
    else:
        s.first = ref
    s.last = ref


cdef inline void detach(Table *t, uint32_t ref) noexcept nogil:
    """Remove a lease from its session's list or the heap of deadlines."""
    cdef Lease *l = lease_at(&t.arena, ref)
    copy_on_write(t, ref)
    if l.session == 0:
        heap_remove(&t.deadlines, &t.arena, l.before)
        return
    cdef Session *s = session_at(&t.arena, l.session)
    if l.before:
        lease_at(&t.arena, l.before).after = l.after
    else:
        s.first = l.after
    if l.after:
        lease_at(&t.arena, l.after).before = l.before
    else:
        s.last = l.before
    l.session = 0


cdef inline void add_deadline(Table *t, uint32_t ref) noexcept nogil:
    """Add a detached lease to the deadline heap, which always has space reserved for all leases."""
    cdef Lease *l = lease_at(&t.arena, ref)
    heap_push(&t.deadlines, &t.arena, l.deadline, ref)


cdef inline void free_lease(Table *t, uint32_t ref) noexcept nogil:
    cdef Lease *l = lease_at(&t.arena, ref)
    remove_from_listing(t, &t.listing, ref)
    t.lease_count -= 1
    t.text_bytes -= text_bytes_of(&t.arena, l)
    release_terms(t, l.terms)
    free_block(&t.arena, ref, sizeof(Lease) + l.name_size)


cdef inline void unlink_lease(Table *t, uint32_t *link) noexcept nogil:
    """Unlink and free the lease that ``link`` points to. The caller must update the name index."""
    cdef uint32_t ref = link[0]
    detach(t, ref)
    link[0] = lease_at(&t.arena, ref).sibling
    free_lease(t, ref)


cdef inline void remove_lease(Table *t, Slot *slot, uint32_t ref) noexcept nogil:
    """Remove and free a lease. ``slot`` is the index slot of its name, which is erased with the last lease."""
    cdef uint32_t *link = &slot.ref
    while link[0] != ref:
        link = &lease_at(&t.arena, link[0]).sibling
    unlink_lease(t, link)
    if slot.ref == 0:
        index_erase(&t.names, slot)


cdef inline void emit_end(Table *t, const Lease *l) noexcept nogil:
    """Emit the event for a lease that expired, or for a released lease that has now freed its slot."""
    emit(t, EVENT_VACATED if l.flags & FLAG_DEAD else EVENT_EXPIRED, l, 0)


cdef inline void expire(Table *t, uint32_t ref) noexcept nogil:
    """Remove an expired lease and emit its event. The time is linear in the number of leases on the name."""
    cdef Lease *l = lease_at(&t.arena, ref)
    cdef Text name = name_of(l)
    hash_name(t, &name)
    emit_end(t, l)
    remove_lease(t, find_name(t, &name), ref)


cdef inline void free_session(Table *t, uint32_t ref) noexcept nogil:
    free_block(&t.arena, ref, session_bytes(session_at(&t.arena, ref).owner_size))
    t.session_records -= 1


cdef bint tighten_session_ends(Table *t, int64_t until, uint32_t steps) noexcept nogil:
    """Return whether any session ends at or before ``until``, and if so, bring the earliest to the top of the heap.

    At most ``steps`` heap entries are examined, as in ``next_to_end``.
    """
    cdef Entry top
    cdef Session *s
    while t.session_ends.size and steps:
        steps -= 1
        top = entry_at(&t.session_ends, 0)[0]
        if top.key > until:
            return False
        s = session_at(&t.arena, top.ref ^ SESSION_BIT)
        if s.deadline == top.key:
            return True
        raise_top(&t.session_ends, &t.arena, s.deadline)
    return False


cdef void end_sessions(Table *t, int64_t until) noexcept nogil:
    """End all sessions that expire at or before ``until``. Each stays allocated until its leases have expired."""
    cdef uint32_t ref
    cdef uint64_t id
    cdef Session *s
    while tighten_session_ends(t, until, UNLIMITED_STEPS):
        ref = entry_at(&t.session_ends, 0).ref ^ SESSION_BIT
        s = session_at(&t.arena, ref)
        id = s.id
        heap_remove(&t.session_ends, &t.arena, 0)
        index_erase(&t.sessions, index_find(&t.sessions, hash_session(t, id), &t.arena, is_session, &id))
        t.session_count -= 1
        if s.first:
            s.order = lease_at(&t.arena, s.first).token
            heap_push(&t.deadlines, &t.arena, s.deadline, ref | SESSION_BIT)
        else:
            free_session(t, ref)


cdef uint32_t next_of_ended_session(Table *t, uint32_t ref) noexcept nogil:
    """Return the next lease to expire from the ended session at the top of the heap.

    Returns 0 if the top of the heap changed, in which case the caller must check again.
    """
    cdef Session *s = session_at(&t.arena, ref)
    cdef uint32_t first = s.first
    cdef Lease *l
    if first == 0:
        heap_remove(&t.deadlines, &t.arena, 0)
        free_session(t, ref)
        return 0
    l = lease_at(&t.arena, first)
    if l.deadline > s.deadline:
        detach(t, first)
        add_deadline(t, first)
        return 0
    if s.order != l.token:
        s.order = l.token
        raise_top(&t.deadlines, &t.arena, s.deadline)
        return 0
    return first


cdef uint32_t next_to_end(Table *t, int64_t until, uint32_t steps) noexcept nogil:
    """Return the earliest lease that has no live session and ends at or before ``until``. The token breaks ties.

    Returns 0 if there is none, or if it was not found within ``steps`` heap entries. Code that modifies the table must
    pass ``UNLIMITED_STEPS``, so that the result does not depend on earlier reads.
    """
    cdef Entry top
    cdef Lease *l
    cdef uint32_t ref
    while t.deadlines.size and steps:
        steps -= 1
        top = entry_at(&t.deadlines, 0)[0]
        if top.key > until:
            return 0
        if top.ref & SESSION_BIT:
            ref = next_of_ended_session(t, top.ref ^ SESSION_BIT)
            if ref:
                return ref
            continue
        l = lease_at(&t.arena, top.ref)
        if l.deadline == top.key:
            return top.ref
        raise_top(&t.deadlines, &t.arena, l.deadline)
    return 0


cdef void sweep(Table *t) noexcept nogil:
    """Expire leases in order of end time and token, up to the limit for one batch."""
    cdef uint32_t left_over = t.limits.sweep_max
    cdef uint32_t ref
    end_sessions(t, t.time_ms)
    while left_over:
        ref = next_to_end(t, t.time_ms, UNLIMITED_STEPS)
        if ref == 0:
            return
        expire(t, ref)
        left_over -= 1


cdef inline bint reserve_places(Table *t, uint32_t more) noexcept nogil:
    """Reserve deadline heap entries for all leases and sessions, plus ``more``. Returns False if out of memory."""
    return heap_reserve(&t.deadlines, t.lease_count + t.session_records + more)
