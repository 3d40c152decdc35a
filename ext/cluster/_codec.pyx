# cython: auto_pickle=False, autotestdict=False
"""Encodes and decodes small messages of the usual types, as msgpack does but more quickly. ``protocol/codec.py`` uses it."""

include "_small_messages.pxi"


def encode(value):
    """The msgpack bytes of a value.

    None for what it leaves to msgpack: negative and huge numbers, floats, maps, text beyond ASCII, long data.
    """
    cdef uint8_t buffer[ROOM]
    cdef uint8_t *end = put(value, buffer, buffer + ROOM, 0)
    return None if end == NULL else PyBytes_FromStringAndSize(<char *>buffer, end - buffer)


def decode(data):
    """The value of these bytes, if it has only short lists, unsigned numbers and flags, as replies to acquire, extend and release do.

    None for everything else, which it leaves to msgpack.
    """
    return whole(<const uint8_t *>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)) if type(data) is bytes else None
