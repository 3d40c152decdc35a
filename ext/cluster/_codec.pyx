# cython: auto_pickle=False, autotestdict=False
"""A faster msgpack encoder and decoder for small messages with common types, used by ``protocol/codec.py``."""

include "_small_messages.pxi"


def encode(value):
    """Encode a value as msgpack, or return None if the caller must fall back to the msgpack library.

    Negative or huge integers, floats, maps, non-ASCII strings and large values are not supported.
    """
    cdef uint8_t buffer[BUFFER_BYTES]
    cdef uint8_t *end = encode_value(value, buffer, buffer + BUFFER_BYTES, 0)
    return None if end == NULL else PyBytes_FromStringAndSize(<char *>buffer, end - buffer)


def decode(data):
    """Decode msgpack data, or return None if the caller must fall back to the msgpack library.

    Only short arrays, unsigned integers and booleans are supported, which covers the replies to acquire, extend and
    release.
    """
    return (
        decode_exact(<const uint8_t *>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)) if type(data) is bytes else None
    )
