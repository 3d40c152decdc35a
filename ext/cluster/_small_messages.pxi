# Encodes and decodes small msgpack messages with common types. Included by _codec.pyx.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from cluster._cursor cimport Cursor, read_array, read_uint, write_big, write_uint

cdef extern from "Python.h":
    long long PyLong_AsLongLongAndOverflow(object value, int *overflow) except? -1
    const char *PyUnicode_AsUTF8AndSize(object value, Py_ssize_t *size) except NULL

cdef enum:
    BUFFER_BYTES = 1024
    HEAD_MAX = 9
    DEPTH_MAX = 4


cdef uint8_t *encode_value(object value, uint8_t *at, uint8_t *end, int depth) except? NULL:
    """Encode a value and return the position after it, or NULL if it is unsupported or does not fit."""
    cdef int overflow = 0
    cdef long long number
    cdef Py_ssize_t size
    cdef const char *text
    if end - at < HEAD_MAX:
        return NULL
    if value is None:
        return write_big(at, 0xc0, 1)
    if value is True or value is False:
        return write_big(at, 0xc3 if value else 0xc2, 1)
    if isinstance(value, int):
        number = PyLong_AsLongLongAndOverflow(value, &overflow)
        return NULL if overflow or number < 0 else write_uint(at, <uint64_t>number)
    if type(value) is bytes:
        text = PyBytes_AS_STRING(value)
        size = PyBytes_GET_SIZE(value)
        at = write_big(at, 0xc400 + size, 2) if size < 256 else write_big(at, 0xc50000 + size, 3)
    elif type(value) is str and value.isascii():
        text = PyUnicode_AsUTF8AndSize(value, &size)
        at = write_big(at, 0xa0 + size, 1) if size < 32 else write_big(at, 0xd900 + size, 2)
        if size > 255:
            return NULL
    elif (type(value) is tuple or type(value) is list) and len(value) < 16 and depth < DEPTH_MAX:
        at = write_big(at, 0x90 + len(value), 1)
        for element in value:
            at = encode_value(element, at, end, depth + 1)
            if at == NULL:
                return NULL
        return at
    else:
        return NULL
    if size > end - at:
        return NULL
    memcpy(at, text, size)
    return at + size


cdef object decode_exact(const uint8_t *at, Py_ssize_t size):
    cdef Cursor c
    c.at = at
    c.end = at + size
    value = decode_value(&c, 0)
    return value if c.at == c.end else None


cdef object decode_value(Cursor *c, int depth):
    cdef uint64_t number
    cdef uint32_t count
    if c.at >= c.end:
        return None
    if c.at[0] == 0xc2 or c.at[0] == 0xc3:
        c.at += 1
        return c.at[-1] == 0xc3
    if depth == DEPTH_MAX or (c.at[0] & 0xf0) != 0x90:
        return number if read_uint(c, &number) else None
    read_array(c, &count)
    cdef list elements = []
    for _ in range(count):
        element = decode_value(c, depth + 1)
        if element is None:
            return None
        elements.append(element)
    return elements
