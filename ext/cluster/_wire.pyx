# cython: auto_pickle=False, autotestdict=False
"""The hot path of client frames: from a socket's bytes into the next batch, and from a batch's replies to each socket's bytes.

Knows: frames, batches, and which connection waits for which reply. Must not know: what an operation means, which node leads, sockets, time.
Operations on this path need no Python object.

The bytes are untrusted. Only operations that the lease table accepts enter a batch. All other frames leave as whole payloads, for Python to
answer. Every length is checked before memory is allocated, and memory is allocated only for bytes that have arrived.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from cluster._cursor cimport (
    NESTING_MAX, Cursor, left, load_u16, load_u32, read_array, read_uint, skip_nested, skip_value, write_big, write_uint,
)

include "_parser.pxi"

cdef enum:
    HEADER_SIZE = 24
    AVERAGE_OP_BYTES = 256         # queue_max times this limits the queue's memory
    PART_KEPT_BYTES = 16 * 1024    # a larger buffer for a partial frame is freed when the frame is complete
    QUEUE_KEPT_BYTES = 4 << 20     # a larger queue is freed when it is empty
    QUEUE_KEPT_ENTRIES = 1 << 16

# Kinds of entries.
cdef enum:
    HOT = 0
    SLOW = 1
    DEAD = 2

# Kinds of operations.
cdef enum:
    OTHER = 0   # not for the hot path
    NEW = 1     # wants something new: refused first under load
    NAMED = 2   # as NEW, and must not overtake waiters of its name
    KEEP = 3    # renews, ends or checks something: refusing these would lose leases

cdef struct Entry:
    # One operation in the queue. Its bytes follow those of the entry before it, so that a batch is one copy.
    int64_t conn    # the connection to answer; unused for a slow-path operation
    uint64_t rid    # the request id on that connection; the ticket of a slow-path operation
    int64_t prev    # sequence number of the same connection's operation before this one; -1 for none
    uint32_t size   # bytes of the operation
    uint32_t kind   # HOT, SLOW or DEAD


cdef struct ReplyTo:
    # Where one answer of a batch goes.
    int64_t conn
    uint64_t rid
    uint32_t kind   # HOT or SLOW
    uint32_t group  # scratch of route(): the index of the connection's output


cdef struct Slice:
    # One answer, in the bytes it came in.
    const uint8_t *at
    Py_ssize_t size


cdef struct Output:
    # What goes to one connection.
    int64_t conn
    Py_ssize_t size
    uint8_t *at     # where its next frame is written


cdef class Batch
cdef class FrameReader


class WireError(ValueError):
    """A connection's bytes cannot be split into frames. Close it."""


def check_value(bytes data not None):
    """Raise ValueError unless the bytes are exactly one whole msgpack value, nested at most ``NESTING_MAX`` deep.

    Call it before a general decoder: some allocate memory for every announced element before it has arrived.
    """
    cdef Cursor c
    c.at = <const uint8_t *>PyBytes_AS_STRING(data)
    c.end = c.at + PyBytes_GET_SIZE(data)
    cdef int found = skip_nested(&c)
    if found < 0:
        raise ValueError(f"nested deeper than {NESTING_MAX}")
    if not found or c.at != c.end:
        raise ValueError("not exactly one whole msgpack value")


def is_valid_name(bytes name not None):
    """Whether these bytes may name a lease or a record."""
    cdef Text text
    text.at = <const uint8_t *>PyBytes_AS_STRING(name)
    text.size = <uint32_t>min(PyBytes_GET_SIZE(name), NAME_MAX_BYTES + 1)
    return bool(is_name(&text))


cdef int _classify(Cursor *c, Operation *o) noexcept nogil:
    """The kind of the operation that fills the cursor. OTHER unless the lease table would accept its arguments."""
    if not read_operation(c, o) or c.at != c.end or bad_argument(o):
        return OTHER
    if o.code == ACQUIRE:
        return NAMED
    if o.code in (EXTEND, SESSION_RENEW, RELEASE, ABANDON, CHECK):
        return KEEP
    return OTHER


cdef inline uint8_t *_store_le(uint8_t *p, uint64_t value, int width) noexcept nogil:
    cdef int i
    for i in range(width):
        p[i] = <uint8_t>(value >> (8 * i))
    return p + width


cdef inline Py_ssize_t _uint_size(uint64_t value) noexcept nogil:
    if value < 0x80:
        return 1
    if value <= 0xff:
        return 2
    if value <= 0xffff:
        return 3
    return 5 if value <= <uint64_t>0xffffffff else 9


include "_request_queue.pxi"
include "_batch.pxi"
include "_frame_reader.pxi"
include "_server_fields.pxi"
include "_fast_batch.pxi"
