# An allocator for small blocks, which are addressed by 32-bit references. Included by _table.pyx.
#
# Memory is allocated in chunks that never move, so pointers stay valid and growing needs no copying. Block sizes are
# multiples of 8-byte units. Above UNITS_EXACT there are only four size classes per power of two, which makes freed
# blocks easier to reuse. Memory is only returned to the system when the table is destroyed, because a table that held
# many leases will probably do so again.


cdef enum:
    UNIT_BYTES = 8
    CHUNK_BITS = 18
    CHUNK_UNITS = 1 << CHUNK_BITS  # 2 MiB, one huge page
    CHUNKS_MAX = 1 << 13  # 16 GiB, because references have 31 bits and the heap uses the top bit
    BLOCK_UNITS_MAX = METADATA_MAX_BYTES // UNIT_BYTES
    UNITS_EXACT = 16  # enough for a lease with a 64-byte name, which covers most leases


cdef extern from *:
    """
    #include <sys/mman.h>
    static void use_huge_pages(void *at, size_t size) {
    #ifdef MADV_HUGEPAGE
        uintptr_t start = ((uintptr_t)at + 4095) & ~(uintptr_t)4095;
        uintptr_t end = ((uintptr_t)at + size) & ~(uintptr_t)4095;
        if (start < end)
            madvise((void *)start, end - start, MADV_HUGEPAGE);
    #endif
    }
    /* Use mmap, because malloc would retain the freed chunks of every snapshot. */
    static uint8_t *map_chunk(size_t size, int huge) {
        void *at = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
        if (at == MAP_FAILED)
            return NULL;
        if (huge)
            use_huge_pages(at, size);
        return at;
    }
    """
    void use_huge_pages(void *at, size_t size) noexcept nogil
    uint8_t *map_chunk(size_t size, bint huge) noexcept nogil
    int munmap(void *at, size_t size) noexcept nogil


cdef struct Arena:
    uint8_t **chunks
    uint32_t chunk_count
    uint32_t chunk_room
    uint32_t used                        # units of the last chunk that are in use
    uint32_t spare[BLOCK_UNITS_MAX + 1]  # head of the free list for each size; a free block holds the next reference


cdef inline void *block(const Arena *a, uint32_t ref) noexcept nogil:
    return a.chunks[ref >> CHUNK_BITS] + <size_t>(ref & (CHUNK_UNITS - 1)) * UNIT_BYTES


cdef inline uint32_t units_of(size_t size) noexcept nogil:
    """Return the size class for ``size`` bytes, in units. It is at most 25% larger than needed."""
    cdef uint32_t units = <uint32_t>((size + UNIT_BYTES - 1) // UNIT_BYTES)
    cdef uint32_t step = UNITS_EXACT // 4
    if units <= UNITS_EXACT:
        return units
    while units > 8 * step:
        step *= 2
    return (units + step - 1) & ~(step - 1)


cdef bint add_chunk(Arena *a) noexcept nogil:
    cdef uint32_t room
    cdef void *grown
    if a.chunk_count == CHUNKS_MAX:
        return False
    if a.chunk_count == a.chunk_room:
        room = a.chunk_room * 2 if a.chunk_room else 16
        grown = realloc(a.chunks, room * sizeof(uint8_t *))
        if grown == NULL:
            return False
        a.chunks = <uint8_t **>grown
        a.chunk_room = room
    a.chunks[a.chunk_count] = map_chunk(CHUNK_UNITS * UNIT_BYTES, a.chunk_count > 0)
    if a.chunks[a.chunk_count] == NULL:
        return False
    a.chunk_count += 1
    # Skip the first unit, because reference 0 means null.
    a.used = 1 if a.chunk_count == 1 else 0
    return True


cdef inline uint32_t alloc_block(Arena *a, size_t size) noexcept nogil:
    """Allocate an uninitialized block of ``size`` bytes, at most METADATA_MAX_BYTES. Returns 0 if out of memory."""
    cdef uint32_t units = units_of(size)
    cdef uint32_t ref = a.spare[units]
    if ref:
        a.spare[units] = (<uint32_t *>block(a, ref))[0]
        return ref
    if a.chunk_count == 0 or a.used + units > CHUNK_UNITS:
        if not add_chunk(a):
            return 0
    ref = ((a.chunk_count - 1) << CHUNK_BITS) | a.used
    a.used += units
    return ref


cdef inline void free_block(Arena *a, uint32_t ref, size_t size) noexcept nogil:
    cdef uint32_t units = units_of(size)
    (<uint32_t *>block(a, ref))[0] = a.spare[units]
    a.spare[units] = ref


cdef void drop_arena(Arena *a) noexcept nogil:
    cdef uint32_t i
    for i in range(a.chunk_count):
        munmap(a.chunks[i], CHUNK_UNITS * UNIT_BYTES)
    free(a.chunks)
    memset(a, 0, sizeof(Arena))
