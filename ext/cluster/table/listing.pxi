# Sorted listings of leases (by name and slot) and records (by key). Included by _table.pyx.
#
# Keeping leases sorted would more than double the cost of a grant, so a node only does it when clients request
# listings. The first page requests build the listing incrementally. It is then kept up to date, and dropped a minute
# after the last request. The record listing is kept permanently, because it only needs updating when a key is added or
# removed. Listings are not part of the replicated state, so dropping one is always safe.
#
# A listing is a sorted list of short, nonempty, sorted lists of references, as in Python's sortedcontainers.


cdef enum:
    LEAF_REFS = 254
    SORT_STEPS = 250  # with millions of entries, each takes 3 to 20 µs to insert
    LISTING_KEPT_MS = 60000
    LEAF_MEAN_MIN = 8  # leaves are never merged, so the listing is rebuilt if their mean size falls below this


cdef struct Leaf:
    uint32_t size
    uint32_t refs[LEAF_REFS]


cdef struct Place:
    uint32_t leaf
    uint32_t at


cdef inline Text text_in(const Table *t, const Listing *x, uint32_t ref) noexcept nogil:
    return key_at(&t.arena, ref) if x == &t.record_listing else name_at(&t.arena, ref)


cdef inline int64_t slot_in(const Table *t, const Listing *x, uint32_t ref) noexcept nogil:
    return 0 if x == &t.record_listing else lease_at(&t.arena, ref).slot


cdef inline bint is_after(
    const Table *t, const Listing *x, uint32_t ref, const Text *name, int64_t slot
) noexcept nogil:
    cdef Text own = text_in(t, x, ref)
    cdef int order = compare_text(&own, name)
    return order > 0 or (order == 0 and slot_in(t, x, ref) > slot)


cdef Place place_after(const Table *t, const Listing *x, const Text *name, int64_t slot) noexcept nogil:
    """Return the position just after the last entry at or before this name and slot, or (0, 0) if there is none.

    The position is in the same leaf as that entry.
    """
    cdef Place p = Place(0, 0)
    cdef uint32_t end = x.leaf_count
    cdef uint32_t middle
    if end == 0:
        return p
    while end - p.leaf > 1:
        middle = (p.leaf + end) // 2
        if is_after(t, x, x.leaves[middle].refs[0], name, slot):
            end = middle
        else:
            p.leaf = middle
    end = x.leaves[p.leaf].size
    while p.at < end:
        middle = (p.at + end) // 2
        if is_after(t, x, x.leaves[p.leaf].refs[middle], name, slot):
            end = middle
        else:
            p.at = middle + 1
    return p


cdef bint is_listed(const Table *t, const Listing *x, uint32_t ref, Place *behind) noexcept nogil:
    cdef Text name = text_in(t, x, ref)
    behind[0] = place_after(t, x, &name, slot_in(t, x, ref))
    return behind.at != 0 and x.leaves[behind.leaf].refs[behind.at - 1] == ref


cdef bint add_leaf(Listing *x, uint32_t at) noexcept nogil:
    """Insert a leaf, moving the second half of the preceding full leaf into it. Returns False if out of memory."""
    cdef void *grown = realloc(x.leaves, (x.leaf_count + 1) * sizeof(Leaf *))
    if grown == NULL:
        return False
    x.leaves = <Leaf **>grown
    cdef Leaf *leaf = <Leaf *>calloc(1, sizeof(Leaf))
    if leaf == NULL:
        return False
    memmove(x.leaves + at + 1, x.leaves + at, (x.leaf_count - at) * sizeof(Leaf *))
    x.leaves[at] = leaf
    x.leaf_count += 1
    if at:
        leaf.size = x.leaves[at - 1].size = LEAF_REFS // 2
        memcpy(leaf.refs, x.leaves[at - 1].refs + leaf.size, leaf.size * sizeof(uint32_t))
    return True


cdef void add_to_listing(Table *t, Listing *x, uint32_t ref) noexcept nogil:
    """Add a lease or record to an active listing, unless it is already there. Drops the listing if out of memory."""
    cdef Place p
    if x.until == 0 or is_listed(t, x, ref, &p):
        return
    if x.leaf_count == 0 or x.leaves[p.leaf].size == LEAF_REFS:
        if not add_leaf(x, p.leaf + 1 if x.leaf_count else 0):
            drop_listing(x)
            return
        is_listed(t, x, ref, &p)
    cdef Leaf *leaf = x.leaves[p.leaf]
    memmove(leaf.refs + p.at + 1, leaf.refs + p.at, (leaf.size - p.at) * sizeof(uint32_t))
    leaf.refs[p.at] = ref
    leaf.size += 1


cdef void remove_from_listing(Table *t, Listing *x, uint32_t ref) noexcept nogil:
    """Remove a lease or record from a listing. Must be called before it is freed."""
    cdef Place p
    if x.until == 0 or not is_listed(t, x, ref, &p):
        return
    cdef Leaf *leaf = x.leaves[p.leaf]
    memmove(leaf.refs + p.at - 1, leaf.refs + p.at, (leaf.size - p.at) * sizeof(uint32_t))
    leaf.size -= 1
    if leaf.size == 0:
        free(leaf)
        x.leaf_count -= 1
        memmove(x.leaves + p.leaf, x.leaves + p.leaf + 1, (x.leaf_count - p.leaf) * sizeof(Leaf *))


cdef void drop_listing(Listing *x) noexcept nogil:
    cdef uint32_t i
    for i in range(x.leaf_count):
        free(x.leaves[i])
    free(x.leaves)
    memset(x, 0, sizeof(Listing))


cdef inline void drop_if_stale(const Table *t, Listing *x, uint32_t count) noexcept nogil:
    if x.until and (x.until <= t.time_ms or x.leaf_count > 1 + count // LEAF_MEAN_MIN):
        drop_listing(x)


cdef inline void drop_stale_listings(Table *t) noexcept nogil:
    drop_if_stale(t, &t.listing, t.lease_count)
    drop_if_stale(t, &t.record_listing, t.record_count)


cdef int sort_some(Table *t, Listing *x) except -1:
    """Add the next ``SORT_STEPS`` entries of the index to the listing, always including all leases of a name."""
    cdef bint records = x == &t.record_listing
    cdef Text name = Text(&x.last_name[0], x.last_size, x.last_hash)
    cdef uint32_t steps = 0
    cdef uint32_t ref
    while steps <= SORT_STEPS and not x.whole:
        ref = next_name(&t.keys, &t.arena, key_at, &name) if records else next_name(&t.names, &t.arena, name_at, &name)
        x.whole = ref == 0
        while ref:
            add_to_listing(t, x, ref)
            if x.until == 0:
                raise MemoryError("out of memory while sorting a listing; the table is unchanged")
            ref = 0 if records else lease_at(&t.arena, ref).sibling
            steps += 1
    memmove(x.last_name, name.at, name.size)
    x.last_size = name.size
    x.last_hash = name.hash
    return 0


cdef tuple lease_page(Table *t, const Text *prefix, Text name, int64_t slot, int64_t limit, int64_t now):
    """See ``LeaseTable.scan``."""
    cdef Listing *x = &t.listing
    cdef uint32_t steps = PAGE_SCAN_STEPS
    cdef uint32_t ref
    cdef const Lease *l
    cdef list rows = []
    x.until = min(now, <int64_t>STAMP_MAX_MS) + LISTING_KEPT_MS
    sort_some(t, x)
    if not x.whole:
        return rows, (bytes_of(&name), slot)
    cdef Place p = place_after(t, x, prefix, -1) if compare_text(&name, prefix) < 0 else place_after(t, x, &name, slot)
    while p.leaf < x.leaf_count:
        if p.at == x.leaves[p.leaf].size:
            p = Place(p.leaf + 1, 0)
            continue
        ref = x.leaves[p.leaf].refs[p.at]
        l = lease_at(&t.arena, ref)
        if l.name_size < prefix.size or memcmp(lease_text(l), prefix.at, prefix.size) != 0:
            break
        if steps == 0 or (len(rows) == limit and ends_at(t, l) > now):
            return rows, (bytes_of(&name), slot)
        if ends_at(t, l) > now:
            rows.append(row_of(t, ref, now))
        name, slot = name_of(l), l.slot
        steps -= 1
        p.at += 1
    return rows, None


cdef tuple record_page(Table *t, const Text *prefix, Text key, size_t limit, size_t bytes_max):
    """See ``LeaseTable.scan_records``."""
    cdef Listing *x = &t.record_listing
    cdef size_t size = 0
    cdef const Record *record
    cdef Text found
    cdef list rows = []
    x.until = INT64_MAX
    sort_some(t, x)
    if not x.whole:
        return rows, bytes_of(&key)
    cdef Place p = place_after(t, x, prefix, -1) if compare_text(&key, prefix) < 0 else place_after(t, x, &key, 0)
    while p.leaf < x.leaf_count:
        if p.at == x.leaves[p.leaf].size:
            p = Place(p.leaf + 1, 0)
            continue
        record = record_at(&t.arena, x.leaves[p.leaf].refs[p.at])
        found = key_of(record.content)
        if found.size < prefix.size or memcmp(found.at, prefix.at, prefix.size) != 0:
            break
        if <size_t>len(rows) >= limit or size >= bytes_max:
            return rows, bytes_of(&key)
        key = found
        rows.append((bytes_of(&key), *fields_of(record)))
        size += record.content.value_size
        p.at += 1
    return rows, None
