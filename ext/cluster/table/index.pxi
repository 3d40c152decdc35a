# A hash index from keys to references: open addressing, linear probing, growth in small steps. Included by _table.pyx.
#
# A slot has 32 bits of the key's hash, so it can move without a look at the record. While the index grows, each change moves some old slots to
# the new ones: no single operation pays for all. They move in order, so the new memory is first touched page by page. If new keys went there
# at once, ten thousand of them would touch as many pages, which takes the system 30 ms.
#
# A key's place comes from the upper bits of its hash. So keys can be visited in the order of their hashes, in steps, while the index changes
# and grows between them: a key that is there all the time is visited exactly once. The order depends on the seed.


cdef enum:
    SLOTS_MIN = 64
    FULL_NUMERATOR = 13   # of 16: beyond it runs get long
    MOVES_PER_CHANGE = 16 # old slots get at most a sixteenth more keys before all have moved

cdef extern from *:
    """
    #include <stdint.h>
    static inline uint64_t fold_product(uint64_t a, uint64_t b) {
        unsigned __int128 product = (unsigned __int128)a * b;
        return (uint64_t)product ^ (uint64_t)(product >> 64);
    }
    /* Without the empty instruction, GCC takes a function that only prefetches for one without effect, and drops its calls. */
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
    """The last 0 to 7 bytes of a key as one number. The caller mixes in the size, so different ends differ."""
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
    """Folded products, as in wyhash. Without the seed nobody can choose names that collide."""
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
    uint32_t ref  # 0: empty


cdef struct Slots:
    Slot *at
    uint32_t mask  # number of slots - 1; a power of two of them
    uint32_t used
    uint8_t shift  # the upper bits of a hash that are left say where its run begins


cdef struct Index:
    Slots now
    Slots old        # at is NULL unless the index is growing
    uint32_t cursor  # the next old slot to move
    uint32_t ahead   # old slots not yet passed


ctypedef bint (*Match)(const Arena *arena, uint32_t ref, const void *key) noexcept nogil


cdef inline uint32_t home_of(const Slots *slots, uint32_t hash) noexcept nogil:
    return hash >> slots.shift


cdef inline Slot *probe(const Slots *slots, uint32_t hash, const Arena *arena, Match match, const void *key) noexcept nogil:
    cdef uint32_t i = home_of(slots, hash)
    while slots.at[i].ref:
        if slots.at[i].hash == hash and match(arena, slots.at[i].ref, key):
            return &slots.at[i]
        i = (i + 1) & slots.mask
    return NULL


cdef inline Slots *slots_for(Index *x, uint32_t hash) noexcept nogil:
    """The slots in which a key with this hash belongs: the old ones until its run has moved."""
    if x.old.at != NULL and ((home_of(&x.old, hash) - x.cursor) & x.old.mask) < x.ahead:
        return &x.old
    return &x.now


cdef inline uint32_t first_unmoved(const Index *x, uint32_t i) noexcept nogil:
    """The first old slot from this one on that may have keys; beyond the last one: there is none."""
    if ((i - x.cursor) & x.old.mask) < x.ahead:
        return i
    return x.cursor if x.cursor > i else x.old.mask + 1


cdef inline Slot *index_find(const Index *x, uint32_t hash, const Arena *arena, Match match, const void *key) noexcept nogil:
    """The key's slot, valid until the index changes; NULL: not found."""
    return probe(slots_for(<Index *>x, hash), hash, arena, match, key) if x.now.at != NULL else NULL


cdef inline void index_prefetch(const Index *x, uint32_t hash) noexcept nogil:
    """Load a key's slot into the cache."""
    cdef const Slots *slots = slots_for(<Index *>x, hash)
    if slots.at != NULL:
        prefetch(&slots.at[home_of(slots, hash)])


cdef inline uint32_t index_guess(const Index *x, uint32_t hash) noexcept nogil:
    """The key's probable record, judged by its hash alone; 0: no guess."""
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
    """Move some old slots. Runs move whole: a lookup stops at an empty slot, so a run must never be cut."""
    cdef uint32_t budget = MOVES_PER_CHANGE
    cdef Slot *slot
    # The last run may have grown beyond the slot at which the move began.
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
    """A power of two of empty slots. They are not touched: the system provides zeroed memory page by page. False: no memory."""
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
    """Start to move to twice the slots."""
    cdef Slots fresh
    if not make_slots(&fresh, (x.now.mask + 1) * 2 if x.now.at != NULL else SLOTS_MIN):
        return False
    x.old = x.now
    x.now = fresh
    if x.old.at != NULL:
        # Start at an empty slot, between two runs. The run before it moves last and may grow beyond it meanwhile. So the first slots move
        # at once: each later change moves more slots than a run can gain.
        x.cursor = 0
        while x.old.at[x.cursor].ref:
            x.cursor += 1
        x.ahead = x.old.mask + 1
        move_slots(x)
    return True


cdef bint index_presize(Index *x, size_t keys) noexcept nogil:
    """Whether an index that was never used could be given room for so many keys at once."""
    cdef size_t count = SLOTS_MIN
    while (count >> 4) * FULL_NUMERATOR < keys:
        count *= 2
    return make_slots(&x.now, <uint32_t>count)


cdef inline bint index_reserve(Index *x) noexcept nogil:
    """Make room for one more key. False: no memory."""
    if x.old.at != NULL:
        move_slots(x)
    if x.now.at != NULL and x.now.used + 1 <= ((x.now.mask + 1) >> 4) * FULL_NUMERATOR:
        return True
    # Earlier changes have always finished the last growth before this one; the loop makes sure.
    while x.old.at != NULL:
        move_slots(x)
    return grow_index(x)


cdef inline void index_put(Index *x, uint32_t hash, uint32_t ref) noexcept nogil:
    """Add a new key, after ``index_reserve``."""
    put_slot(slots_for(x, hash), hash, ref)


cdef inline void index_erase(Index *x, Slot *slot) noexcept nogil:
    """Empty a slot and close the gap, so that lookups still find later keys of the run."""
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
    """The i-th of ``index_slots`` slots, old ones last; may be empty."""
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
