# Applies a batch: checks its header and epoch, advances time, expires leases and runs the operations. Included by
# _table.pyx.


cdef enum:
    READ_AHEAD = 16  # number of operations to parse ahead; a power of two


cdef struct Header:
    uint32_t count
    uint64_t epoch
    int64_t stamp_ms


cdef inline uint64_t little_endian(const uint8_t *at, int width) noexcept nogil:
    cdef uint64_t value = 0
    cdef int i
    for i in range(width):
        value |= <uint64_t>at[i] << (8 * i)
    return value


cdef bint read_header(const uint8_t *batch, size_t size, Header *h) noexcept nogil:
    """Parse a batch header. Returns False if the format level is unknown or the batch is too short."""
    if (
        size < HEADER_BYTES or batch[0] < FIRST_FORMAT_LEVEL or batch[0] > FORMAT_LEVEL or batch[1] or batch[2]
        or batch[3]
    ):
        return False
    h.count = <uint32_t>little_endian(batch + 4, 4)
    h.epoch = little_endian(batch + 8, 8)
    h.stamp_ms = <int64_t>little_endian(batch + 16, 8)
    # Every operation takes at least one byte. Without this check, a tiny batch could produce gigabytes of replies.
    return h.count <= size - HEADER_BYTES


cdef inline bint is_epoch_entry(const Header *h, Cursor c) noexcept nogil:
    """Return whether the batch consists of a single EPOCH operation. The caller's cursor is not advanced."""
    cdef Operation o
    return h.count == 1 and read_operation(&c, &o) and o.code == EPOCH


cdef void refuse(Table *t, const Header *h) noexcept nogil:
    cdef uint32_t i
    for i in range(h.count):
        reply(t, WRONG_EPOCH)


cdef inline void prefetch_slot(const Table *t, Operation *o) noexcept nogil:
    """Hash an operation's names and prefetch its index slot. With a million leases, this halves the time taken."""
    cdef uint32_t i
    if o.code == ACQUIRE_ALL:
        for i in range(min(o.names.count, <uint32_t>ACQUIRE_ALL_MAX_NAMES)):
            hash_name(t, &o.names.at[i])
    elif has_name(o.code):
        hash_name(t, &o.name)
        index_prefetch(&t.names, o.name.hash)


cdef inline void prefetch_lease(const Table *t, const Operation *o) noexcept nogil:
    """Prefetch an operation's lease, after its index slot has been prefetched."""
    cdef uint32_t ref = index_guess(&t.names, o.name.hash) if has_name(o.code) else 0
    if ref:
        prefetch(block(&t.arena, ref))
        prefetch(<const uint8_t *>block(&t.arena, ref) + 64)


cdef void apply_operations(Table *t, uint32_t count, Cursor *c) noexcept nogil:
    """Apply all operations in order, parsing a few ahead in order to prefetch their data."""
    cdef Operation ahead[READ_AHEAD]
    cdef uint32_t read = 0
    cdef uint32_t i
    cdef bint readable = True
    for i in range(count):
        while readable and read < count and read < i + READ_AHEAD:
            readable = read_operation(c, &ahead[read % READ_AHEAD])
            if readable:
                prefetch_slot(t, &ahead[read % READ_AHEAD])
                read += 1
        if i + READ_AHEAD // 2 < read:
            prefetch_lease(t, &ahead[(i + READ_AHEAD // 2) % READ_AHEAD])
        if i < read:
            apply_operation(t, &ahead[i % READ_AHEAD])
        else:
            reply_number(t, INVALID, 0)
        if t.no_memory:
            return


cdef void apply_batch(Table *t, const uint8_t *batch, size_t size) noexcept nogil:
    """Apply a batch, which may be arbitrary bytes. Fills ``replies`` and ``events``, or sets ``no_memory``."""
    cdef Header h
    cdef Cursor c
    empty_buffer(&t.replies)
    empty_buffer(&t.events)
    t.no_memory = False
    if not read_header(batch, size, &h):
        return
    c.at = batch + HEADER_BYTES
    c.end = batch + size
    if is_epoch_entry(&h, c):
        if h.epoch < t.epoch:
            refuse(t, &h)
            return
        # A new leader's first batch does not advance cluster time, because the leader took its timestamp before it had
        # applied all earlier batches.
        t.epoch = h.epoch
        reply_number(t, OK, <uint64_t>t.time_ms)
        return
    if h.epoch != t.epoch:
        refuse(t, &h)
        return
    if t.time_ms < h.stamp_ms <= STAMP_MAX_MS:
        t.time_ms = h.stamp_ms
    drop_stale_listings(t)
    sweep(t)
    apply_operations(t, h.count, &c)
