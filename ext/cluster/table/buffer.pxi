# A growable buffer, and functions that append msgpack values in their shortest encoding. Included by _table.pyx.
#
# The ``put`` functions do not check the capacity, so call ``make_room`` first for the whole reply, event or record.


cdef enum:
    BUFFER_KEPT_BYTES = 1 << 20  # a larger buffer is freed after its batch


cdef struct Buffer:
    uint8_t *data
    size_t size
    size_t room


cdef inline bint make_room(Buffer *b, size_t more) noexcept nogil:
    """Reserve space for ``more`` bytes. Returns False if out of memory."""
    if b.room - b.size >= more:
        return True
    return grow_buffer(b, more)


cdef bint grow_buffer(Buffer *b, size_t more) noexcept nogil:
    cdef size_t room = b.room * 2 if b.room else 4096
    while room - b.size < more:
        room *= 2
    cdef void *data = realloc(b.data, room)
    if data == NULL:
        return False
    b.data = <uint8_t *>data
    b.room = room
    return True


cdef inline void empty_buffer(Buffer *b) noexcept nogil:
    """Clear the buffer, and free its memory if it is unusually large."""
    b.size = 0
    if b.room > BUFFER_KEPT_BYTES:
        drop_buffer(b)


cdef inline void drop_buffer(Buffer *b) noexcept nogil:
    free(b.data)
    b.data = NULL
    b.size = 0
    b.room = 0


cdef inline void copy_short(uint8_t *to, const uint8_t *at, uint32_t size) noexcept nogil:
    """Copy a short string using overlapping word-sized moves, which is several times faster than calling memcpy."""
    if size >= 8:
        memcpy(to + size - 8, at + size - 8, 8)
        while size > 8:
            memcpy(to, at, 8)
            to += 8
            at += 8
            size -= 8
    elif size >= 4:
        memcpy(to + size - 4, at + size - 4, 4)
        memcpy(to, at, 4)
    elif size:
        to[0] = at[0]
        to[size >> 1] = at[size >> 1]
        to[size - 1] = at[size - 1]


cdef inline void put_byte(Buffer *b, uint8_t byte) noexcept nogil:
    b.data[b.size] = byte
    b.size += 1


cdef inline void put_big(Buffer *b, uint64_t value, int width) noexcept nogil:
    b.size = write_big(b.data + b.size, value, width) - b.data


cdef inline void put_uint(Buffer *b, uint64_t value) noexcept nogil:
    """Append an unsigned integer, using at most 9 bytes."""
    b.size = write_uint(b.data + b.size, value) - b.data


cdef inline void put_list(Buffer *b, uint32_t count) noexcept nogil:
    """Append an array header, using at most 5 bytes."""
    if count < 16:
        put_byte(b, 0x90 | <uint8_t>count)
    elif count <= 0xffff:
        put_byte(b, 0xdc)
        put_big(b, count, 2)
    else:
        put_byte(b, 0xdd)
        put_big(b, count, 4)


cdef inline void put_text(Buffer *b, const uint8_t *at, uint32_t size) noexcept nogil:
    """Append a byte string of at most 65,535 bytes, with a header of at most 3 bytes."""
    if size <= 0xff:
        put_byte(b, 0xc4)
        put_byte(b, <uint8_t>size)
        copy_short(b.data + b.size, at, size)
    else:
        put_byte(b, 0xc5)
        put_big(b, size, 2)
        memcpy(b.data + b.size, at, size)
    b.size += size


cdef inline void put_value(Buffer *b, const uint8_t *at, uint32_t size) noexcept nogil:
    """Append a byte string of any size, with a header of at most 5 bytes."""
    if size <= 0xffff:
        put_text(b, at, size)
        return
    put_byte(b, 0xc6)
    put_big(b, size, 4)
    memcpy(b.data + b.size, at, size)
    b.size += size


cdef inline void put_bool(Buffer *b, bint value) noexcept nogil:
    put_byte(b, 0xc3 if value else 0xc2)
