# The terms of a lease: its node id, lease times, max_leaders and metadata. Included by _table.pyx.
#
# A process usually acquires many leases with the same terms, so they share one immutable, reference-counted block. A
# small cache finds that block. A cache miss creates a duplicate, which only wastes memory.


cdef struct Terms:
    uint32_t leases  # reference count
    uint32_t lease_ms
    uint32_t min_ms
    uint32_t metadata  # reference to the metadata, or 0
    uint16_t max_leaders
    uint16_t metadata_size
    uint16_t cached_at
    uint8_t node_size   # the node id follows the structure


cdef inline Terms *terms_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Terms *>block(a, ref)


cdef inline bint are_terms_of(const Arena *a, const Terms *terms, const Operation *o) noexcept nogil:
    return (
        terms.lease_ms == o.lease_ms and terms.min_ms == o.min_ms and terms.max_leaders == o.max_leaders
        and terms.node_size == o.node_id.size and terms.metadata_size == o.metadata.size
        and memcmp(terms + 1, o.node_id.at, o.node_id.size) == 0
        and (terms.metadata == 0 or memcmp(block(a, terms.metadata), o.metadata.at, o.metadata.size) == 0)
    )


cdef uint32_t retain_terms(Table *t, const Operation *o) noexcept nogil:
    """Return a block with the request's terms and increment its reference count. Returns 0 if out of memory."""
    cdef uint64_t rest = hash_text(t.seed, o.metadata.at, o.metadata.size) + o.lease_ms + o.min_ms + o.max_leaders
    cdef uint32_t cached_at = hash_text(t.seed + rest, o.node_id.at, o.node_id.size) % TERMS_CACHED
    cdef uint32_t ref = t.cached_terms[cached_at]
    cdef Terms *terms
    if ref and are_terms_of(&t.arena, terms_at(&t.arena, ref), o):
        terms_at(&t.arena, ref).leases += 1
        return ref
    ref = alloc_block(&t.arena, sizeof(Terms) + o.node_id.size)
    if ref == 0:
        return 0
    terms = terms_at(&t.arena, ref)
    terms.leases = 1
    terms.lease_ms = <uint32_t>o.lease_ms
    terms.min_ms = <uint32_t>o.min_ms
    terms.max_leaders = <uint16_t>o.max_leaders
    terms.metadata_size = <uint16_t>o.metadata.size
    terms.cached_at = <uint16_t>cached_at
    terms.node_size = <uint8_t>o.node_id.size
    copy_short(<uint8_t *>(terms + 1), o.node_id.at, o.node_id.size)
    terms.metadata = alloc_block(&t.arena, o.metadata.size) if o.metadata.size else 0
    if terms.metadata:
        memcpy(block(&t.arena, terms.metadata), o.metadata.at, o.metadata.size)
    elif o.metadata.size:
        release_terms(t, ref)
        return 0
    t.cached_terms[cached_at] = ref
    return ref


cdef inline void release_terms(Table *t, uint32_t ref) noexcept nogil:
    """Decrement the reference count of a terms block, and free the block when it reaches 0."""
    cdef Terms *terms = terms_at(&t.arena, ref)
    terms.leases -= 1
    if terms.leases:
        return
    if t.cached_terms[terms.cached_at] == ref:
        t.cached_terms[terms.cached_at] = 0
    if terms.metadata:
        free_block(&t.arena, terms.metadata, terms.metadata_size)
    free_block(&t.arena, ref, sizeof(Terms) + terms.node_size)
