# Records, write deduplication, and the operations that write and delete records. Included by _table.pyx.
#
# A write under a lease binds the record to that lease's name, and from then on it can only be written with a live token
# for that name. Recent write ids are remembered, so that a retried write is not applied twice. ``forgotten`` is the
# version of the newest write that is no longer remembered. Versions come from the token counter, so they are never
# reused.


cdef extern from *:
    """
    #define add_atomically(at, amount) __atomic_add_fetch(at, amount, __ATOMIC_ACQ_REL)
    """
    uint32_t add_atomically(uint32_t *at, int amount) noexcept nogil


cdef struct Content:
    # Immutable, so that snapshots can share it with the table and read it without the GIL.
    uint32_t owners
    uint32_t value_size
    uint8_t key_size
    uint8_t name_size  # 0 if the record is not bound to a lease name
    uint8_t text[1]  # the key, the name and the value, concatenated


cdef struct Record:
    uint64_t version
    uint64_t token  # the token of the writer's lease, or 0
    Content *content
    # The position. See queues.pxi.
    Content *queue  # its key is the queue's name, and the queue owns it; NULL if the record has no position
    uint64_t time
    uint64_t level


cdef struct Write:
    uint64_t version
    uint64_t token
    uint32_t newer       # the next newer write in the deduplication history
    uint8_t id[ID_BYTES]


cdef inline Record *record_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Record *>block(a, ref)


cdef inline Write *write_at(const Arena *a, uint32_t ref) noexcept nogil:
    return <Write *>block(a, ref)


cdef inline uint8_t *content_text(const Content *c) noexcept nogil:
    return <uint8_t *>c + (<uint8_t *>c.text - <uint8_t *>c)


cdef inline size_t content_head() noexcept nogil:
    cdef Content shape
    return <size_t>(<uint8_t *>shape.text - <uint8_t *>&shape)


cdef inline uint64_t content_bytes(const Content *c) noexcept nogil:
    return <uint64_t>c.key_size + c.name_size + c.value_size


cdef inline Text key_of(const Content *c) noexcept nogil:
    cdef Text text
    text.at = content_text(c)
    text.size = c.key_size
    return text


cdef inline Text bound_name_of(const Content *c) noexcept nogil:
    cdef Text text
    text.at = content_text(c) + c.key_size
    text.size = c.name_size
    return text


cdef inline Text value_of(const Content *c) noexcept nogil:
    cdef Text text
    text.at = content_text(c) + c.key_size + c.name_size
    text.size = c.value_size
    return text


cdef Content *new_content(const Text *key, const Text *name, const Text *value) noexcept nogil:
    """Allocate a record's content. Returns NULL if out of memory."""
    cdef Content *c = <Content *>malloc(content_head() + key.size + name.size + value.size)
    cdef uint8_t *text
    if c == NULL:
        return NULL
    c.owners = 1
    c.value_size = value.size
    c.key_size = <uint8_t>key.size
    c.name_size = <uint8_t>name.size
    text = content_text(c)
    memcpy(text, key.at, key.size)
    memcpy(text + key.size, name.at, name.size)
    memcpy(text + key.size + name.size, value.at, value.size)
    return c


cdef inline void release_content(Content *c) noexcept nogil:
    if add_atomically(&c.owners, -1) == 0:
        free(c)


cdef bint is_keyed(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    cdef const Text *wanted = <const Text *>key
    cdef Text found = key_of(record_at(a, ref).content)
    return same_text(&found, wanted)


cdef bint is_write(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    return memcmp(write_at(a, ref).id, key, ID_BYTES) == 0


cdef inline Slot *find_key(const Table *t, const Text *key) noexcept nogil:
    """Return the index slot of a record, or NULL. The key's hash must be set."""
    return index_find(&t.keys, key.hash, &t.arena, is_keyed, key)


cdef inline uint32_t hash_id(const Table *t, const uint8_t *id) noexcept nogil:
    return hash_text(t.seed, id, ID_BYTES)


cdef inline uint32_t find_write(const Table *t, const uint8_t *id) noexcept nogil:
    """Return the write with this id from the deduplication history, or 0."""
    cdef Slot *slot
    if t.write_count == 0:
        return 0
    slot = index_find(&t.writes, hash_id(t, id), &t.arena, is_write, id)
    return slot.ref if slot != NULL else 0


cdef void forget_oldest(Table *t) noexcept nogil:
    cdef uint32_t ref = t.oldest_write
    cdef Write *w = write_at(&t.arena, ref)
    index_erase(&t.writes, index_find(&t.writes, hash_id(t, w.id), &t.arena, is_write, w.id))
    t.forgotten = w.version
    t.oldest_write = w.newer
    if t.oldest_write == 0:
        t.newest_write = 0
    t.write_count -= 1
    free_block(&t.arena, ref, sizeof(Write))


cdef bint remember(Table *t, const uint8_t *id, uint64_t version, uint64_t token) noexcept nogil:
    """Add a write to the deduplication history, evicting the oldest if it is full. Returns False if out of memory."""
    cdef uint32_t ref
    cdef Write *w
    if not index_reserve(&t.writes):
        return False
    ref = alloc_block(&t.arena, sizeof(Write))
    if ref == 0:
        return False
    w = write_at(&t.arena, ref)
    w.version = version
    w.token = token
    w.newer = 0
    memcpy(w.id, id, ID_BYTES)
    index_put(&t.writes, hash_id(t, id), ref)
    if t.newest_write:
        write_at(&t.arena, t.newest_write).newer = ref
    else:
        t.oldest_write = ref
    t.newest_write = ref
    t.write_count += 1
    if t.write_count > t.limits.writes_max:
        forget_oldest(t)
    return True


cdef uint32_t add_record(Table *t, const Text *key, Content *content, uint64_t version, uint64_t token) noexcept nogil:
    """Add a record for a new key whose hash is set, taking ownership of ``content``. Returns 0 if out of memory."""
    cdef uint32_t ref
    cdef Record *record
    if not index_reserve(&t.keys):
        return 0
    ref = alloc_block(&t.arena, sizeof(Node))
    if ref == 0:
        return 0
    record = record_at(&t.arena, ref)
    record.queue = NULL
    record.version = version
    record.token = token
    record.content = content
    index_put(&t.keys, key.hash, ref)
    add_to_listing(t, &t.record_listing, ref)
    t.record_count += 1
    t.record_bytes += content_bytes(content)
    return ref


cdef void remove_record(Table *t, Slot *slot) noexcept nogil:
    cdef uint32_t ref = slot.ref
    cdef Content *content = record_at(&t.arena, ref).content
    keep_for_snapshots(t, slot)
    dequeue(t, ref)
    # Erase the index entry first, so that no lookup can find a record without its content.
    index_erase(&t.keys, slot)
    remove_from_listing(t, &t.record_listing, ref)
    free_block(&t.arena, ref, sizeof(Node))
    t.record_count -= 1
    t.record_bytes -= content_bytes(content)
    release_content(content)


cdef void drop_contents(const Table *t) noexcept nogil:
    cdef size_t i
    cdef uint32_t ref
    for i in range(index_slots(&t.keys)):
        ref = index_slot(&t.keys, i).ref
        if ref:
            release_content(record_at(&t.arena, ref).content)


cdef bint is_live_token(const Table *t, const Text *given, uint64_t token) noexcept nogil:
    """Return whether a live lease on this name has this token. A revoked lease counts as live until it ends."""
    cdef Text name = given[0]
    cdef Slot *slot
    cdef uint32_t ref
    cdef const Lease *l
    hash_name(t, &name)
    slot = find_name(t, &name)
    ref = slot.ref if slot != NULL else 0
    while ref:
        l = lease_at(&t.arena, ref)
        if l.token == token:
            return not l.flags & FLAG_DEAD and ends_at(t, l) > t.time_ms
        ref = l.sibling
    return False


cdef inline bint is_fenced(const Table *t, const Operation *o, const Text *bound) noexcept nogil:
    """Return whether fencing rejects this write. ``bound`` names the lease that protects the record, if any."""
    if bound.size and not same_text(bound, &o.lease_name):
        return True
    return o.lease_name.size and not is_live_token(t, &o.lease_name, o.lease_token)


cdef void reply_fenced(Table *t, const Text *bound) noexcept nogil:
    if begin_reply(t, SHORT_REPLY_BYTES_MAX + NAME_MAX_BYTES, 2, FENCED):
        put_text(&t.replies, bound.at, bound.size)


cdef bint may_write(Table *t, const Operation *o, const Slot *slot) noexcept nogil:
    """Return whether to apply a write, and write the reply if not. ``slot`` is NULL if the record does not exist."""
    cdef uint32_t known = find_write(t, o.write_id.at)
    cdef Record *record = record_at(&t.arena, slot.ref) if slot != NULL else NULL
    cdef Text bound
    cdef uint64_t version = 0
    bound.at = o.key.at
    bound.size = 0
    if record != NULL:
        bound = bound_name_of(record.content)
        version = record.version
    if known:
        reply_numbers(t, OK, write_at(&t.arena, known).version, write_at(&t.arena, known).token)
        return False
    # This is a retry. An earlier attempt would have a version above ``o.known``, and some of those versions are no
    # longer in the deduplication history. It is therefore unknown whether the write was applied.
    if o.has_known and o.known < t.forgotten:
        reply(t, FORGOTTEN)
        return False
    if is_fenced(t, o, &bound):
        reply_fenced(t, &bound)
        return False
    if o.has_expected and o.expected != version:
        reply_number(t, VERSION_DIFFERS, version)
        return False
    return True


cdef int check_record_limits(const Table *t, const Operation *o, const Record *record) noexcept nogil:
    """Return the code of the limit that the write would exceed, or 0."""
    cdef uint64_t size = <uint64_t>o.key.size + o.lease_name.size + o.value.size
    cdef uint64_t freed = content_bytes(record.content) if record != NULL else 0
    if o.code == RECORD_PUT_INDEXED:
        size += POSITION_BYTES + (0 if find_queue(t, &o.queue) else o.queue.size)
    if record != NULL and record.queue != NULL:
        freed += POSITION_BYTES
    if t.next_token > TOKEN_MAX:
        return LIMIT_TOKEN_MAX
    if record == NULL and t.record_count >= t.limits.records_max:
        return LIMIT_RECORDS_MAX
    return LIMIT_RECORDS_MAX_BYTES if t.record_bytes - freed + size > t.limits.records_bytes_max else 0


cdef inline uint64_t take_version(Table *t, const Operation *o) noexcept nogil:
    """Assign the next version to a write and remember it. Returns 0 and changes nothing if out of memory."""
    cdef uint64_t version = t.next_token
    if not remember(t, o.write_id.at, version, o.lease_token):
        return 0
    t.next_token += 1
    return version


cdef uint32_t set_record(
    Table *t, const Text *key, Slot *slot, Content *content, uint64_t version, uint64_t token
) noexcept nogil:
    """Update a record, or create it if ``slot`` is NULL. Takes ownership of ``content``.

    Returns the record, which has no position. Returns 0 and changes nothing if out of memory.
    """
    cdef Record *record
    if slot == NULL:
        return add_record(t, key, content, version, token)
    keep_for_snapshots(t, slot)
    dequeue(t, slot.ref)
    record = record_at(&t.arena, slot.ref)
    t.record_bytes += content_bytes(content)
    t.record_bytes -= content_bytes(record.content)
    release_content(record.content)
    record.content = content
    record.version = version
    record.token = token
    return slot.ref


cdef void record_put(Table *t, const Operation *o) noexcept nogil:
    cdef Text key = o.key
    cdef Slot *slot
    cdef Content *content
    cdef uint64_t version
    cdef uint32_t ref
    cdef int limit
    hash_name(t, &key)
    slot = find_key(t, &key)
    if not may_write(t, o, slot):
        return
    limit = check_record_limits(t, o, record_at(&t.arena, slot.ref) if slot != NULL else NULL)
    if limit:
        reply_number(t, LIMIT, limit)
        return
    content = new_content(&key, &o.lease_name, &o.value)
    version = take_version(t, o) if content != NULL else 0
    ref = set_record(t, &key, slot, content, version, o.lease_token) if version else 0
    if ref == 0:
        if content != NULL:
            free(content)
        t.no_memory = True
        return
    if o.code == RECORD_PUT_INDEXED and not enqueue(t, ref, &o.queue, o.queue_time, o.queue_level):
        t.no_memory = True
        return
    reply_numbers(t, OK, version, o.lease_token)


cdef void record_delete(Table *t, const Operation *o) noexcept nogil:
    cdef Text key = o.key
    cdef Slot *slot
    cdef uint64_t version
    hash_name(t, &key)
    slot = find_key(t, &key)
    if not may_write(t, o, slot):
        return
    if slot == NULL:
        reply_numbers(t, OK, 0, 0)
        return
    if t.next_token > TOKEN_MAX:
        reply_number(t, LIMIT, LIMIT_TOKEN_MAX)
        return
    version = take_version(t, o)
    if version == 0:
        t.no_memory = True
        return
    remove_record(t, slot)
    reply_numbers(t, OK, version, o.lease_token)
