# Parses operations. Included by _wire.pyx and _table.pyx.
#
# Parsing only checks the number and types of the arguments, and accepts every width that msgpack allows.
# ``bad_argument`` checks the ranges afterward. If an operation cannot be parsed, neither can the rest of its batch,
# because the start of the next operation is unknown.

include "constants.pxi"


cdef struct Text:
    const uint8_t *at
    uint32_t size
    uint32_t hash  # for names only; set by ``hash_name`` before a lookup


cdef struct NameList:
    uint32_t count  # as declared by the operation; only the first ACQUIRE_ALL_MAX_NAMES are stored
    Text at[ACQUIRE_ALL_MAX_NAMES]


cdef inline bint same_text(const Text *a, const Text *b) noexcept nogil:
    return a.size == b.size and memcmp(a.at, b.at, a.size) == 0


cdef inline bint read_text(Cursor *c, Text *text) noexcept nogil:
    """Read a byte string without copying it. ``text`` points into the cursor's data."""
    cdef size_t head = 2
    if left(c) < 2:
        return False
    if c.at[0] == 0xc4:
        text.size = c.at[1]
    elif c.at[0] == 0xc5 and left(c) >= 3:
        head = 3
        text.size = load_u16(c.at + 1)
    elif c.at[0] == 0xc6 and left(c) >= 5:
        head = 5
        text.size = load_u32(c.at + 1)
    else:
        return False
    if left(c) - head < text.size:
        return False
    text.at = c.at + head
    c.at = text.at + text.size
    return True


cdef inline bint read_list(Cursor *c, uint32_t *count) noexcept nogil:
    """Read an array header of any width."""
    if read_array(c, count):
        return True
    if c.at >= c.end or (c.at[0] != 0xdc and c.at[0] != 0xdd):
        return False
    cdef size_t width = 2 if c.at[0] == 0xdc else 4
    if left(c) < 1 + width:
        return False
    count[0] = load_u16(c.at + 1) if width == 2 else load_u32(c.at + 1)
    c.at += 1 + width
    return True


cdef inline bint read_bool(Cursor *c, bint *value) noexcept nogil:
    if c.at >= c.end or (c.at[0] != 0xc2 and c.at[0] != 0xc3):
        return False
    value[0] = c.at[0] == 0xc3
    c.at += 1
    return True


cdef inline bint read_nil(Cursor *c) noexcept nogil:
    """Skip the next value if it is nil, and return whether it was."""
    if c.at >= c.end or c.at[0] != 0xc0:
        return False
    c.at += 1
    return True


cdef inline bint read_optional(Cursor *c, bint *given, uint64_t *value) noexcept nogil:
    """Read an unsigned integer or nil. For nil, ``given`` is false and ``value`` is 0."""
    value[0] = 0
    given[0] = not read_nil(c)
    return not given[0] or read_uint(c, value)


cdef bint read_names(Cursor *c, NameList *names) noexcept nogil:
    cdef uint32_t i
    cdef Text name
    if not read_list(c, &names.count):
        return False
    for i in range(names.count):
        if not read_text(c, &name):
            return False
        if i < ACQUIRE_ALL_MAX_NAMES:
            names.at[i] = name
    return True


cdef uint8_t name_bytes[256]  # 1: allowed in a name; 3: also allowed as the first character


cdef void init_name_bytes() noexcept:
    cdef int byte
    for byte in b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789":
        name_bytes[byte] = 3
    for byte in b"_-:./":
        name_bytes[byte] = 1


init_name_bytes()


cdef inline bint has_only_name_bytes(const Text *name) noexcept nogil:
    cdef const uint8_t *at = name.at
    cdef const uint8_t *end = at + name.size
    cdef uint8_t all = 1
    while end - at >= 4:
        all &= name_bytes[at[0]] & name_bytes[at[1]] & name_bytes[at[2]] & name_bytes[at[3]]
        at += 4
    while at < end:
        all &= name_bytes[at[0]]
        at += 1
    return all


cdef inline bint is_name(const Text *name) noexcept nogil:
    """Return whether this is a valid name. The Python code also uses this check, through ``is_valid_name``."""
    return 1 <= name.size <= NAME_MAX_BYTES and name_bytes[name.at[0]] == 3 and has_only_name_bytes(name)


cdef inline bint is_queue(const Text *name) noexcept nogil:
    """Return whether this is a valid name for a queue or a waiting list."""
    return 1 <= name.size <= QUEUE_MAX_BYTES and has_only_name_bytes(name)


cdef bint are_names(const NameList *names) noexcept nogil:
    """Return whether the list has an allowed length and contains only valid, distinct names."""
    cdef uint32_t i
    cdef uint32_t j
    if names.count < 1 or names.count > ACQUIRE_ALL_MAX_NAMES:
        return False
    for i in range(names.count):
        if not is_name(&names.at[i]):
            return False
        for j in range(i):
            if same_text(&names.at[i], &names.at[j]):
                return False
    return True


include "operations.pxi"


cdef inline bint read_operation(Cursor *c, Operation *o) noexcept nogil:
    """Parse the next operation and advance the cursor past it. Returns False if it is malformed."""
    cdef uint32_t elements
    cdef uint64_t code
    if not read_list(c, &elements) or elements == 0 or not read_uint(c, &code) or code >= PING:
        return False
    o.code = <int>code
    return read_arguments(c, elements - 1, o)
