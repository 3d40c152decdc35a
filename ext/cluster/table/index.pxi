# A hash index from keys to references, with linear probing and incremental resizing. Included by _table.pyx.
#
# Each slot stores 32 bits of the key's hash, so it can be moved without reading the key. During a resize, each
# insertion migrates a few old slots, so that no single operation pays for all of them. Slots migrate in order, which
# touches the new memory one page at a time. Inserting new keys directly into the new array could touch ten thousand
# fresh pages in one batch, which takes 30 ms.
#
# A key's position comes from the upper bits of its hash, so keys can be iterated incrementally in hash order while the
# index changes and grows. A key that exists throughout is visited exactly once. The order depends on the seed.


cdef enum:
    SLOTS_MIN = 64
    FULL_NUMERATOR = 13  # maximum load, in sixteenths; probe sequences get long above this
    MOVES_PER_CHANGE = 16  # the old array gains at most 1/16 more keys before the migration ends

cdef extern from *:
    """
    #include <stdint.h>
    static inline uint64_t fold_product(uint64_t a, uint64_t b) {
        unsigned __int128 product = (unsigned __int128)a * b;
        return (uint64_t)product ^ (uint64_t)(product >> 64);
    }
    /* Without the empty asm, GCC treats a function that only prefetches as having no effect, and drops its calls. */
    static inline void prefetch(const void *at) {
        __builtin_prefetch(at);
        __asm__ volatile("");
    }
    """
    uint64_t fold_product(uint64_t a, uint64_t b) noexcept nogil
    void prefetch(const void *at) noexcept nogil


cdef inline uint64_t word_at(const uint8_t *at) noexcept nogil:
    cdef uint64_t word
    memcpy(&word, at, 8)
    return word


cdef inline uint64_t short_word(const uint8_t *at, uint32_t size) noexcept nogil:
    """Pack the last 0 to 7 bytes of a key into an integer. The caller mixes in the size to avoid collisions."""
    cdef uint32_t first
    cdef uint32_t last
    if size >= 4:
        memcpy(&first, at, 4)
        memcpy(&last, at + size - 4, 4)
        return (<uint64_t>first << 32) | last
    if size == 0:
        return 0
    return (<uint64_t>at[0] << 16) | (<uint64_t>at[size >> 1] << 8) | at[size - 1]


cdef inline uint32_t hash_text(uint64_t seed, const uint8_t *at, uint32_t size) noexcept nogil:
    """Hash a key with folded multiplication, as in wyhash. The secret seed prevents hash-flooding attacks."""
    cdef uint64_t state = seed ^ (<uint64_t>size * <uint64_t>0x9e3779b97f4a7c15)
    while size >= 16:
        state = fold_product(word_at(at) ^ <uint64_t>0xa0761d6478bd642f ^ seed, word_at(at + 8) ^ state)
        at += 16
        size -= 16
    cdef uint64_t first = 0
    if size >= 8:
        first = word_at(at)
        at += 8
        size -= 8
    state = fold_product(first ^ <uint64_t>0xe7037ed1a0b428db ^ seed, short_word(at, size) ^ state)
    state = fold_product(state ^ <uint64_t>0x8ebc6af09c88c6e3, seed ^ <uint64_t>0x589965cc75374cc3)
    return <uint32_t>(state >> 32)


cdef struct Slot:
    uint32_t hash
    uint32_t ref  # 0 if the slot is empty


cdef struct Slots:
    Slot *at
    uint32_t mask  # number of slots (a power of two) minus 1
    uint32_t used
    uint8_t shift  # hash >> shift is the first slot to probe


cdef struct Index:
    Slots now
    Slots old  # old.at is NULL unless a resize is in progress
    uint32_t cursor  # the next old slot to migrate
    uint32_t ahead  # the number of old slots still to migrate


ctypedef bint (*Match)(const Arena *arena, uint32_t ref, const void *key) noexcept nogil


cdef inline uint32_t home_of(const Slots *slots, uint32_t hash) noexcept nogil:
    return hash >> slots.shift


cdef inline Slot *probe(
    const Slots *slots, uint32_t hash, const Arena *arena, Match match, const void *key
) noexcept nogil:
    cdef uint32_t i = home_of(slots, hash)
    while slots.at[i].ref:
        if slots.at[i].hash == hash and match(arena, slots.at[i].ref, key):
            return &slots.at[i]
        i = (i + 1) & slots.mask
    return NULL


cdef inline Slots *slots_for(Index *x, uint32_t hash) noexcept nogil:
    """Return the slot array for this hash. During a resize, that is the old array until the key is migrated."""
    if x.old.at != NULL and ((home_of(&x.old, hash) - x.cursor) & x.old.mask) < x.ahead:
        return &x.old
    return &x.now


cdef inline uint32_t first_unmoved(const Index *x, uint32_t i) noexcept nogil:
    """Return the first old slot at or after ``i`` that has not been migrated, or the slot count if there is none."""
    if ((i - x.cursor) & x.old.mask) < x.ahead:
        return i
    return x.cursor if x.cursor > i else x.old.mask + 1


cdef inline Slot *index_find(
    const Index *x, uint32_t hash, const Arena *arena, Match match, const void *key
) noexcept nogil:
    """Return the key's slot, or NULL if it is not found. The pointer is valid until the index changes."""
    return probe(slots_for(<Index *>x, hash), hash, arena, match, key) if x.now.at != NULL else NULL


cdef inline void index_prefetch(const Index *x, uint32_t hash) noexcept nogil:
    """Prefetch a key's slot into the CPU cache."""
    cdef const Slots *slots = slots_for(<Index *>x, hash)
    if slots.at != NULL:
        prefetch(&slots.at[home_of(slots, hash)])


cdef inline uint32_t index_guess(const Index *x, uint32_t hash) noexcept nogil:
    """Return the key's probable reference, comparing only hashes, or 0 if no hash matches."""
    cdef const Slots *slots = slots_for(<Index *>x, hash)
    if slots.at == NULL:
        return 0
    cdef uint32_t i = home_of(slots, hash)
    while slots.at[i].ref and slots.at[i].hash != hash:
        i = (i + 1) & slots.mask
    return slots.at[i].ref


cdef inline void put_slot(Slots *slots, uint32_t hash, uint32_t ref) noexcept nogil:
    cdef uint32_t i = home_of(slots, hash)
    while slots.at[i].ref:
        i = (i + 1) & slots.mask
    slots.at[i].hash = hash
    slots.at[i].ref = ref
    slots.used += 1


cdef void move_slots(Index *x) noexcept nogil:
    """Migrate a few old slots. A cluster of occupied slots is never split, because lookups stop at an empty slot."""
    cdef uint32_t budget = MOVES_PER_CHANGE
    cdef Slot *slot
    # The last run of occupied slots may have grown past the slot where the migration started.
    while (x.ahead and budget) or x.old.at[x.cursor].ref:
        slot = &x.old.at[x.cursor]
        if slot.ref:
            put_slot(&x.now, slot.hash, slot.ref)
            slot.ref = 0
        if budget:
            budget -= 1
        x.cursor = (x.cursor + 1) & x.old.mask
        if x.ahead:
            x.ahead -= 1
    if x.ahead == 0:
        free(x.old.at)
        x.old.at = NULL


cdef bint make_slots(Slots *slots, uint32_t count) noexcept nogil:
    """Allocate ``count`` empty slots, a power of two, without touching their pages. Returns False if out of memory."""
    cdef Slot *fresh = <Slot *>calloc(count, sizeof(Slot))
    if fresh == NULL:
        return False
    use_huge_pages(fresh, count * sizeof(Slot))
    slots.at = fresh
    slots.mask = count - 1
    slots.used = 0
    slots.shift = 32
    while count > 1:
        slots.shift -= 1
        count >>= 1
    return True


cdef bint grow_index(Index *x) noexcept nogil:
    """Start migrating to an array with twice as many slots."""
    cdef Slots fresh
    if not make_slots(&fresh, (x.now.mask + 1) * 2 if x.now.at != NULL else SLOTS_MIN):
        return False
    x.old = x.now
    x.now = fresh
    if x.old.at != NULL:
        # Start at an empty slot between two clusters. The preceding cluster migrates last and may grow into this area,
        # so migrate the first slots immediately. Each later insertion migrates more slots than a cluster can gain.
        x.cursor = 0
        while x.old.at[x.cursor].ref:
            x.cursor += 1
        x.ahead = x.old.mask + 1
        move_slots(x)
    return True


cdef bint index_presize(Index *x, size_t keys) noexcept nogil:
    """Allocate an unused index with space for this many keys. Returns False if out of memory."""
    cdef size_t count = SLOTS_MIN
    while (count >> 4) * FULL_NUMERATOR < keys:
        count *= 2
    return make_slots(&x.now, <uint32_t>count)


cdef inline bint index_reserve(Index *x) noexcept nogil:
    """Reserve space for one more key. Returns False if out of memory."""
    if x.old.at != NULL:
        move_slots(x)
    if x.now.at != NULL and x.now.used + 1 <= ((x.now.mask + 1) >> 4) * FULL_NUMERATOR:
        return True
    # The previous migration should always have finished by now, so this loop is only a safeguard.
    while x.old.at != NULL:
        move_slots(x)
    return grow_index(x)


cdef inline void index_put(Index *x, uint32_t hash, uint32_t ref) noexcept nogil:
    """Add a new key. Space must have been reserved with ``index_reserve``."""
    put_slot(slots_for(x, hash), hash, ref)


cdef inline void index_erase(Index *x, Slot *slot) noexcept nogil:
    """Empty a slot and shift later keys back into the gap, so that lookups still find them."""
    cdef Slots *slots = &x.now
    if x.old.at != NULL and x.old.at <= slot <= x.old.at + x.old.mask:
        slots = &x.old
    cdef uint32_t gap = <uint32_t>(slot - slots.at)
    cdef uint32_t i = gap
    cdef uint32_t home
    while True:
        i = (i + 1) & slots.mask
        if slots.at[i].ref == 0:
            break
        home = home_of(slots, slots.at[i].hash)
        if ((i - home) & slots.mask) >= ((i - gap) & slots.mask):
            slots.at[gap] = slots.at[i]
            gap = i
    slots.at[gap].ref = 0
    slots.used -= 1


cdef inline Slot *index_slot(const Index *x, size_t i) noexcept nogil:
    """Return slot ``i``, which may be empty. The current array is numbered first, then the old one."""
    cdef size_t now = <size_t>x.now.mask + 1 if x.now.at != NULL else 0
    return &x.now.at[i] if i < now else &x.old.at[i - now]


cdef inline size_t index_slots(const Index *x) noexcept nogil:
    cdef size_t count = <size_t>x.now.mask + 1 if x.now.at != NULL else 0
    return count + (<size_t>x.old.mask + 1 if x.old.at != NULL else 0)


cdef void drop_index(Index *x) noexcept nogil:
    free(x.now.at)
    free(x.old.at)
    x.now.at = NULL
    x.old.at = NULL
