# An indexed 4-ary min-heap of references, ordered by key and then by ``order_of``. Included by _table.pyx.
#
# Keys are lower bounds. Extending a lease does not move it, and its key is only corrected when it reaches the top. Each
# item stores its position, so it can be removed from anywhere in the heap. Entries live in pages that never move. Four
# children per node halve the depth of a binary heap, and all four keys fit in one cache line.


cdef enum:
    PAGE_BITS = 12
    PAGE_ENTRIES = 1 << PAGE_BITS


cdef packed struct Entry:
    int64_t key
    uint32_t ref


cdef struct HeapPage:
    Entry entries[PAGE_ENTRIES]


cdef struct Heap:
    HeapPage **pages
    uint32_t page_count
    uint32_t page_room
    uint32_t size


cdef inline Entry *entry_at(const Heap *h, uint32_t position) noexcept nogil:
    return &h.pages[position >> PAGE_BITS].entries[position & (PAGE_ENTRIES - 1)]


cdef inline void set_entry(Heap *h, const Arena *arena, uint32_t position, const Entry *entry) noexcept nogil:
    entry_at(h, position)[0] = entry[0]
    set_position(arena, entry.ref, position)


cdef inline bint comes_before(const Arena *arena, const Entry *a, const Entry *b) noexcept nogil:
    return a.key < b.key or (a.key == b.key and order_of(arena, a.ref) < order_of(arena, b.ref))


cdef bint heap_reserve(Heap *h, uint32_t count) noexcept nogil:
    """Reserve space for ``count`` entries, so that pushing them cannot fail. Returns False if out of memory."""
    cdef uint32_t room
    cdef void *grown
    while h.page_count < (count + PAGE_ENTRIES - 1) >> PAGE_BITS:
        if h.page_count == h.page_room:
            room = h.page_room * 2 if h.page_room else 16
            grown = realloc(h.pages, room * sizeof(HeapPage *))
            if grown == NULL:
                return False
            h.pages = <HeapPage **>grown
            h.page_room = room
        h.pages[h.page_count] = <HeapPage *>malloc(sizeof(HeapPage))
        if h.pages[h.page_count] == NULL:
            return False
        h.page_count += 1
    return True


cdef void sift_up(Heap *h, const Arena *arena, uint32_t hole, const Entry *entry) noexcept nogil:
    """Move ``entry`` up from the vacant position ``hole`` until the heap is ordered again."""
    cdef uint32_t parent
    cdef const Entry *above
    while hole:
        parent = (hole - 1) >> 2
        above = entry_at(h, parent)
        if comes_before(arena, above, entry):
            break
        set_entry(h, arena, hole, above)
        hole = parent
    set_entry(h, arena, hole, entry)


cdef void sift_down(Heap *h, const Arena *arena, uint32_t hole, const Entry *entry) noexcept nogil:
    """Move ``entry`` down from the vacant position ``hole`` until the heap is ordered again."""
    cdef uint32_t child
    cdef uint32_t last
    cdef uint32_t i
    cdef const Entry *least
    while True:
        child = 4 * hole + 1
        if child >= h.size:
            break
        least = entry_at(h, child)
        last = child + 4 if child + 4 < h.size else h.size
        for i in range(child + 1, last):
            if comes_before(arena, entry_at(h, i), least):
                least = entry_at(h, i)
                child = i
        if comes_before(arena, entry, least):
            break
        set_entry(h, arena, hole, least)
        hole = child
    set_entry(h, arena, hole, entry)


cdef inline void heap_push(Heap *h, const Arena *arena, int64_t key, uint32_t ref) noexcept nogil:
    """Add an entry. Space must have been reserved with ``heap_reserve``."""
    cdef Entry entry
    entry.key = key
    entry.ref = ref
    h.size += 1
    sift_up(h, arena, h.size - 1, &entry)


cdef void heap_remove(Heap *h, const Arena *arena, uint32_t position) noexcept nogil:
    cdef Entry gone = entry_at(h, position)[0]
    h.size -= 1
    if position == h.size:
        return
    cdef Entry last = entry_at(h, h.size)[0]
    if comes_before(arena, &last, &gone):
        sift_up(h, arena, position, &last)
    else:
        sift_down(h, arena, position, &last)


cdef inline void raise_top(Heap *h, const Arena *arena, int64_t key) noexcept nogil:
    """Move the top entry down after its key or its order has increased."""
    cdef Entry top = entry_at(h, 0)[0]
    top.key = key
    sift_down(h, arena, 0, &top)


cdef void drop_heap(Heap *h) noexcept nogil:
    cdef uint32_t i
    for i in range(h.page_count):
        free(h.pages[i])
    free(h.pages)
    h.pages = NULL
    h.page_count = 0
    h.page_room = 0
    h.size = 0
