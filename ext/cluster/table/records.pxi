# Records, the writes that are remembered, RECORD_PUT and RECORD_DELETE. Included by _table.pyx.
#
# I10: a write under a lease binds the record to that lease's name. From then on only a live token of that name writes it. A write is remembered
# by its id, so that a repeated one is not applied again. ``forgotten`` is the version of the newest write that is no longer remembered. Versions
# come from the token counter, so none ever comes back.


cdef struct Content:
    uint32_t value_size
    uint8_t key_size
    uint8_t name_size    # 0: bound to no name
    uint8_t text[1]      # the key, the name, the value


cdef struct Record:
    uint64_t version     # first, as in ``sorted_blocks``
    uint64_t token       # of the writer's lease; 0: none
    Content *content


cdef struct Write:
    uint64_t version
    uint64_t token
    uint32_t newer       # the next write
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
    """NULL: no memory."""
    cdef Content *c = <Content *>malloc(content_head() + key.size + name.size + value.size)
    cdef uint8_t *text
    if c == NULL:
        return NULL
    c.value_size = value.size
    c.key_size = <uint8_t>key.size
    c.name_size = <uint8_t>name.size
    text = content_text(c)
    memcpy(text, key.at, key.size)
    memcpy(text + key.size, name.at, name.size)
    memcpy(text + key.size + name.size, value.at, value.size)
    return c


cdef bint is_keyed(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    cdef const Text *wanted = <const Text *>key
    cdef Text found = key_of(record_at(a, ref).content)
    return same_text(&found, wanted)


cdef bint is_write(const Arena *a, uint32_t ref, const void *key) noexcept nogil:
    return memcmp(write_at(a, ref).id, key, ID_BYTES) == 0


cdef inline Slot *find_key(const Table *t, const Text *key) noexcept nogil:
    """The slot of a key whose hash is set; NULL: there is no such record."""
    return index_find(&t.keys, key.hash, &t.arena, is_keyed, key)


cdef inline uint32_t hash_id(const Table *t, const uint8_t *id) noexcept nogil:
    return hash_text(t.seed, id, ID_BYTES)


cdef inline uint32_t find_write(const Table *t, const uint8_t *id) noexcept nogil:
    """The remembered write with this id; 0: there is none."""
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
    give_block(&t.arena, ref, sizeof(Write))


cdef bint remember(Table *t, const uint8_t *id, uint64_t version, uint64_t token) noexcept nogil:
    """Remember the newest write, and forget the oldest if there are too many. False: no memory."""
    cdef uint32_t ref
    cdef Write *w
    if not index_reserve(&t.writes):
        return False
    ref = take_block(&t.arena, sizeof(Write))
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


cdef bint add_record(Table *t, const Text *key, Content *content, uint64_t version, uint64_t token) noexcept nogil:
    """Add a record under a new key whose hash is set. It takes over the content. False: no memory, nothing changed."""
    cdef uint32_t ref
    cdef Record *record
    if not index_reserve(&t.keys):
        return False
    ref = take_block(&t.arena, sizeof(Record))
    if ref == 0:
        return False
    record = record_at(&t.arena, ref)
    record.version = version
    record.token = token
    record.content = content
    index_put(&t.keys, key.hash, ref)
    enlist(t, &t.record_listing, ref)
    t.record_count += 1
    t.record_bytes += content_bytes(content)
    return True


cdef void remove_record(Table *t, Slot *slot) noexcept nogil:
    cdef uint32_t ref = slot.ref
    cdef Content *content = record_at(&t.arena, ref).content
    # First, so that no lookup finds a record without its content.
    index_erase(&t.keys, slot)
    unlist(t, &t.record_listing, ref)
    give_block(&t.arena, ref, sizeof(Record))
    t.record_count -= 1
    t.record_bytes -= content_bytes(content)
    free(content)


cdef void drop_contents(const Table *t) noexcept nogil:
    cdef size_t i
    cdef uint32_t ref
    for i in range(index_slots(&t.keys)):
        ref = index_slot(&t.keys, i).ref
        if ref:
            free(record_at(&t.arena, ref).content)


cdef bint is_live_token(const Table *t, const Text *given, uint64_t token) noexcept nogil:
    """Whether a live lease of this name has this token. A revoked lease is live until it ends."""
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
    """Whether the writer must not write a record bound to this name; empty: not bound."""
    if bound.size and not same_text(bound, &o.lease_name):
        return True
    return o.lease_name.size and not is_live_token(t, &o.lease_name, o.lease_token)


cdef void answer_fenced(Table *t, const Text *bound) noexcept nogil:
    if begin_answer(t, SHORT_ANSWER_BYTES_MAX + NAME_MAX_BYTES, 2, FENCED):
        put_text(&t.replies, bound.at, bound.size)


cdef bint may_write(Table *t, const Operation *o, const Slot *slot) noexcept nogil:
    """Whether to apply a write to the record in ``slot`` (NULL: a new record). If not, replies."""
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
        answer_numbers(t, OK, write_at(&t.arena, known).version, write_at(&t.arena, known).token)
        return False
    # Repeated: if it was applied before, its version is above ``known``, and may be forgotten.
    if o.has_known and o.known < t.forgotten:
        answer(t, FORGOTTEN)
        return False
    if is_fenced(t, o, &bound):
        answer_fenced(t, &bound)
        return False
    if o.has_expected and o.expected != version:
        answer_number(t, VERSION_DIFFERS, version)
        return False
    return True


cdef int lacks_record_room(const Table *t, const Operation *o, const Record *record) noexcept nogil:
    """The limit that the write would exceed; 0: none."""
    cdef uint64_t size = <uint64_t>o.key.size + o.lease_name.size + o.value.size
    cdef uint64_t freed = content_bytes(record.content) if record != NULL else 0
    if t.next_token > TOKEN_MAX:
        return LIMIT_TOKEN_MAX
    if record == NULL and t.record_count >= t.limits.records_max:
        return LIMIT_RECORDS_MAX
    return LIMIT_RECORDS_MAX_BYTES if t.record_bytes - freed + size > t.limits.records_bytes_max else 0


cdef inline uint64_t take_version(Table *t, const Operation *o) noexcept nogil:
    """Remember this write, and return its version; 0: no memory, nothing changed."""
    cdef uint64_t version = t.next_token
    if not remember(t, o.write_id.at, version, o.lease_token):
        return 0
    t.next_token += 1
    return version


cdef bint set_record(Table *t, const Text *key, Slot *slot, Content *content, uint64_t version, uint64_t token) noexcept nogil:
    """Write a record, a new one if ``slot`` is NULL. It takes over the content. False: no memory, nothing changed."""
    cdef Record *record
    if slot == NULL:
        return add_record(t, key, content, version, token)
    record = record_at(&t.arena, slot.ref)
    t.record_bytes += content_bytes(content)
    t.record_bytes -= content_bytes(record.content)
    free(record.content)
    record.content = content
    record.version = version
    record.token = token
    return True


cdef void record_put(Table *t, const Operation *o) noexcept nogil:
    cdef Text key = o.key
    cdef Slot *slot
    cdef Content *content
    cdef uint64_t version
    cdef int limit
    hash_name(t, &key)
    slot = find_key(t, &key)
    if not may_write(t, o, slot):
        return
    limit = lacks_record_room(t, o, record_at(&t.arena, slot.ref) if slot != NULL else NULL)
    if limit:
        answer_number(t, LIMIT, limit)
        return
    content = new_content(&key, &o.lease_name, &o.value)
    version = take_version(t, o) if content != NULL else 0
    if version == 0 or not set_record(t, &key, slot, content, version, o.lease_token):
        if content != NULL:
            free(content)
        t.no_memory = True
        return
    answer_numbers(t, OK, version, o.lease_token)


cdef void record_delete(Table *t, const Operation *o) noexcept nogil:
    cdef Text key = o.key
    cdef Slot *slot
    cdef uint64_t version
    hash_name(t, &key)
    slot = find_key(t, &key)
    if not may_write(t, o, slot):
        return
    if slot == NULL:
        answer_numbers(t, OK, 0, 0)
        return
    if t.next_token > TOKEN_MAX:
        answer_number(t, LIMIT, LIMIT_TOKEN_MAX)
        return
    version = take_version(t, o)
    if version == 0:
        t.no_memory = True
        return
    remove_record(t, slot)
    answer_numbers(t, OK, version, o.lease_token)
