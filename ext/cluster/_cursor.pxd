"""Low-level helpers that read msgpack from untrusted data and write integers.

The read functions return whether they succeeded, and never read at or beyond ``end``. After a failure, the cursor's
position is undefined. None of these functions uses Python objects.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t


cdef enum:
    NESTING_MAX = 16


cdef struct Cursor:
    const uint8_t *at   # the next byte to read
    const uint8_t *end  # one past the last byte


cdef inline size_t left(const Cursor *c) noexcept nogil:
    return <size_t>(c.end - c.at)


cdef inline uint32_t load_u16(const uint8_t *p) noexcept nogil:
    return (<uint32_t>p[0] << 8) | p[1]


cdef inline uint32_t load_u32(const uint8_t *p) noexcept nogil:
    return (<uint32_t>p[0] << 24) | (<uint32_t>p[1] << 16) | (<uint32_t>p[2] << 8) | p[3]


cdef inline uint64_t load_u64(const uint8_t *p) noexcept nogil:
    return (<uint64_t>load_u32(p) << 32) | load_u32(p + 4)


cdef inline uint8_t *write_big(uint8_t *at, uint64_t value, int width) noexcept nogil:
    """Write a big-endian integer, and return the position after it."""
    cdef int i
    for i in range(width):
        at[i] = <uint8_t>(value >> (8 * (width - 1 - i)))
    return at + width


cdef inline uint8_t *write_uint(uint8_t *at, uint64_t value) noexcept nogil:
    """Write an unsigned integer in its shortest encoding (at most 9 bytes), and return the position after it."""
    # Pass each width as a constant, so that the compiler can emit a single store.
    if value < 0x80:
        return write_big(at, value, 1)
    if value < 0x100:
        return write_big(at, 0xcc00 | value, 2)
    if value < 0x10000:
        return write_big(write_big(at, 0xcd, 1), value, 2)
    if value < <uint64_t>1 << 32:
        return write_big(write_big(at, 0xce, 1), value, 4)
    return write_big(write_big(at, 0xcf, 1), value, 8)


cdef inline bint read_uint(Cursor *c, uint64_t *value) noexcept nogil:
    """Read an unsigned integer of any width. Signed encodings are rejected."""
    if c.at >= c.end:
        return False
    cdef uint8_t head = c.at[0]
    if head < 0x80:
        value[0] = head
        c.at += 1
        return True
    if head < 0xcc or head > 0xcf:
        return False
    cdef size_t width = <size_t>1 << (head - 0xcc)
    if left(c) < 1 + width:
        return False
    if head == 0xcc:
        value[0] = c.at[1]
    elif head == 0xcd:
        value[0] = load_u16(c.at + 1)
    elif head == 0xce:
        value[0] = load_u32(c.at + 1)
    else:
        value[0] = load_u64(c.at + 1)
    c.at += 1 + width
    return True


cdef inline bint read_array(Cursor *c, uint32_t *count) noexcept nogil:
    """Read the header of a fixarray, which has at most 15 elements."""
    if c.at >= c.end or (c.at[0] & 0xf0) != 0x90:
        return False
    count[0] = c.at[0] & 0x0f
    c.at += 1
    return True


cdef inline bint _skip_head(Cursor *c, uint8_t head, uint64_t *body, uint64_t *children) noexcept nogil:
    """Read the rest of a header after its first byte, and set how many data bytes and child values follow."""
    cdef size_t width
    if head == 0xc1:  # Never used by msgpack.
        return False
    if head == 0xc0 or head == 0xc2 or head == 0xc3:
        return True
    if 0xca <= head <= 0xd3:  # float 32/64, uint and int 8 to 64: the first byte gives the width.
        body[0] = (<uint64_t>4 << (head - 0xca)) if head <= 0xcb else (<uint64_t>1 << ((head - 0xcc) & 3))
        return True
    if 0xd4 <= head <= 0xd8:  # fixext: a type byte and 1 to 16 bytes.
        body[0] = 1 + (<uint64_t>1 << (head - 0xd4))
        return True
    # The remaining types have a length field: 8, 16 or 32 bits for bin, ext and str, and 16 or 32 for array and map.
    if head <= 0xc9:
        width = <size_t>1 << ((head - 0xc4) % 3)
    elif head <= 0xdb:
        width = <size_t>1 << (head - 0xd9)
    else:
        width = 2 if head == 0xdc or head == 0xde else 4
    if left(c) < width:
        return False
    cdef uint64_t length = c.at[0] if width == 1 else (load_u16(c.at) if width == 2 else load_u32(c.at))
    c.at += width
    if head >= 0xdc:
        children[0] = length if head <= 0xdd else 2 * length
    else:
        body[0] = length + (1 if 0xc7 <= head <= 0xc9 else 0)
    return True


cdef inline bint step_into(Cursor *c, uint64_t *children, bint *holds) noexcept nogil:
    """Skip a scalar or the header of an array or map. For the latter, set ``holds`` and the number of ``children``."""
    if c.at >= c.end:
        return False
    cdef uint8_t head = c.at[0]
    cdef uint64_t body = 0
    children[0] = 0
    c.at += 1
    holds[0] = 0x80 <= head < 0xa0 or 0xdc <= head <= 0xdf
    if head < 0x80 or head >= 0xe0:
        return True
    if head < 0xa0:
        children[0] = (head & 0x0f) << (head < 0x90)
    elif head < 0xc0:
        body = head & 0x1f
    elif not _skip_head(c, head, &body, children):
        return False
    if left(c) < body:
        return False
    c.at += body
    return True


cdef inline bint skip_value(Cursor *c) noexcept nogil:
    """Skip one complete value, in linear time and without recursion, so that deep nesting cannot overflow the stack."""
    cdef uint64_t due = 1
    cdef uint64_t children
    cdef bint holds
    while due:
        if not step_into(c, &children, &holds):
            return False
        due += children
        due -= 1
    return True


cdef inline int skip_nested(Cursor *c) noexcept nogil:
    """Skip one complete value that is nested at most ``NESTING_MAX`` levels deep.

    Returns 1 on success, 0 if the value is truncated or invalid, and -1 if it is nested too deeply. The time is linear
    in the actual size of the data, regardless of the lengths that it declares.
    """
    cdef uint64_t due[NESTING_MAX + 1]
    cdef uint64_t children
    cdef bint holds
    cdef int depth = 0
    due[0] = 1
    while True:
        while not due[depth]:
            if not depth:
                return 1
            depth -= 1
        if not step_into(c, &children, &holds):
            return 0
        due[depth] -= 1
        if holds:
            if depth == NESTING_MAX:
                return -1
            depth += 1
            due[depth] = children
