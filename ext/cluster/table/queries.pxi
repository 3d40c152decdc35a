# Read-only queries. Included by _table.pyx.
#
# The ``now`` argument determines which leases are live. It is the later of the table's time and the timestamp that a
# new batch would get.


cdef enum:
    END_SCAN_STEPS = 1000
    PAGE_SCAN_STEPS = 10000


cdef inline int64_t later(int64_t a, int64_t b) noexcept nogil:
    return a if a > b else b


cdef size_t memory_of(const Table *t) noexcept nogil:
    """Return the bytes allocated for leases, records, indexes, heaps and buffers."""
    return (
        sizeof(Table) + <size_t>t.arena.chunk_count * CHUNK_UNITS * UNIT_BYTES
        + (index_slots(&t.names) + index_slots(&t.sessions) + index_slots(&t.keys) + index_slots(&t.writes))
        * sizeof(Slot)
        + t.record_bytes + t.record_count * content_head()
        + (<size_t>t.deadlines.page_count + t.session_ends.page_count) * sizeof(HeapPage)
        + t.replies.room + t.events.room + (<size_t>t.listing.leaf_count + t.record_listing.leaf_count) * sizeof(Leaf)
    )


cdef int64_t earliest_end(Table *t) noexcept nogil:
    """Return a lower bound on the time at which the next lease or session ends, or -1 if there is none.

    This corrects the stale keys of extended leases at the top of the heaps, which has no visible effect on the state.
    It examines at most ``END_SCAN_STEPS`` entries per heap.
    """
    cdef int64_t end = -1
    cdef uint32_t ref = next_to_end(t, INT64_MAX, END_SCAN_STEPS)
    if ref:
        end = ends_at(t, lease_at(&t.arena, ref))
    elif t.deadlines.size:
        end = entry_at(&t.deadlines, 0).key
    tighten_session_ends(t, INT64_MAX if end < 0 else end, END_SCAN_STEPS)
    if t.session_ends.size and (end < 0 or entry_at(&t.session_ends, 0).key < end):
        end = entry_at(&t.session_ends, 0).key
    return end


cdef int64_t next_grant_time(const Table *t, const Text *name, int64_t max_leaders, int64_t now) noexcept nogil:
    """Return 0 if the lock could be acquired at ``now``, otherwise the earliest time at which that may change."""
    cdef LeaseSummary found
    cdef Slot *slot = find_name(t, name)
    if now < t.grants_from:
        return t.grants_from
    summarize(t, slot.ref if slot != NULL else 0, NULL, <uint64_t>later(max_leaders, 1), now, &found)
    return found.first_end if found.occupants >= found.places else 0


cdef inline bytes bytes_of(const Text *text):
    return PyBytes_FromStringAndSize(<const char *>text.at, text.size)


cdef tuple row_of(const Table *t, uint32_t ref, int64_t now):
    cdef const Lease *l = lease_at(&t.arena, ref)
    cdef const Terms *terms = terms_at(&t.arena, l.terms)
    cdef Text name = name_of(l)
    cdef Text node = node_of(&t.arena, l)
    cdef Text metadata = metadata_of(&t.arena, l)
    return (
        bytes_of(&name), l.slot, l.token, bytes_of(&node), ends_at(t, l) - now, now - l.granted,
        terms.lease_ms, terms.max_leaders, session_id_of(t, l, now), l.flags, bytes_of(&metadata),
    )


cdef tuple fields_of(const Record *record):
    cdef Text name = bound_name_of(record.content)
    cdef Text value = value_of(record.content)
    return bytes_of(&name), record.version, record.token, bytes_of(&value)


cdef tuple record_of(const Table *t, const Text *key):
    """Return a record as ``(name, version, token, value)``, or None. The key's hash must be set."""
    cdef Slot *slot = find_key(t, key)
    return None if slot == NULL else fields_of(record_at(&t.arena, slot.ref))


cdef list rows_of(const Table *t, const Text *name, int64_t now):
    cdef Slot *slot = find_name(t, name)
    cdef uint32_t ref = slot.ref if slot != NULL else 0
    cdef list rows = []
    while ref:
        if ends_at(t, lease_at(&t.arena, ref)) > now:
            rows.append(row_of(t, ref, now))
        ref = lease_at(&t.arena, ref).sibling
    return rows


cdef inline int compare_text(const Text *a, const Text *b) noexcept nogil:
    cdef int order = memcmp(a.at, b.at, a.size if a.size < b.size else b.size)
    if order:
        return order
    return -1 if a.size < b.size else (1 if a.size > b.size else 0)


# Returns the name or key stored in a block. Used to iterate over an index.
ctypedef Text (*TextAt)(const Arena *a, uint32_t ref) noexcept nogil


cdef Text name_at(const Arena *a, uint32_t ref) noexcept nogil:
    return name_of(lease_at(a, ref))


cdef Text key_at(const Arena *a, uint32_t ref) noexcept nogil:
    return key_of(record_at(a, ref).content)


cdef inline int compare_names(const Arena *a, TextAt text_at, const Slot *slot, const Text *name) noexcept nogil:
    """Compare a slot's name with ``name``, whose hash must be set, in iteration order: by hash, then by name."""
    cdef Text found
    if slot.hash != name.hash:
        return 1 if slot.hash > name.hash else -1
    found = text_at(a, slot.ref)
    return compare_text(&found, name)


cdef const Slot *next_in(
    const Index *x, const Slots *slots, const Arena *a, TextAt text_at, const Text *after
) noexcept nogil:
    """Return the slot of the next name after ``after`` in iteration order, or NULL if there is none.

    An empty name with a hash of 0 starts the iteration. A call usually scans one cluster of occupied slots.
    """
    cdef const Slot *found = NULL
    cdef const Slot *slot
    cdef Text name
    cdef uint32_t i = home_of(slots, after.hash)
    if slots.at == NULL:
        return NULL
    while True:
        slot = &slots.at[i & slots.mask]
        if slot.ref == 0:
            # The last run of occupied slots may wrap around to the first slot.
            if found != NULL or i >= slots.mask:
                return found
            if slots == &x.old:
                i = first_unmoved(x, i + 1)
                if i > slots.mask:
                    return NULL
                continue
        # Skip names that wrapped around from the end of the array, because they come later in the order.
        elif home_of(slots, slot.hash) <= i and (after.size == 0 or compare_names(a, text_at, slot, after) > 0):
            if found != NULL:
                name = text_at(a, found.ref)
                name.hash = found.hash
            if found == NULL or compare_names(a, text_at, slot, &name) < 0:
                found = slot
        i += 1


cdef uint32_t next_name(const Index *x, const Arena *a, TextAt text_at, Text *name) noexcept nogil:
    """Advance ``name`` to the next name or key in an index, and return its reference, or 0 at the end."""
    cdef const Slot *found = next_in(x, &x.now, a, text_at, name)
    cdef const Slot *other = next_in(x, &x.old, a, text_at, name)
    cdef Text of_other
    if other != NULL:
        of_other = text_at(a, other.ref)
        of_other.hash = other.hash
        if found == NULL or compare_names(a, text_at, found, &of_other) > 0:
            found = other
    if found == NULL:
        return 0
    name[0] = text_at(a, found.ref)
    name.hash = found.hash
    return found.ref
