# Encodes and decodes journal records; see ``cluster/storage/journal_format.py``. Included by _peer.pyx.
#
# The fields are little-endian: the segment's marker (4 bytes), a checksum of the rest (u32), the data size (u32) and
# the record kind (u32). These are followed by the index, the term and the position up to which the journal was durable
# (u64 each), and finally the data.

cdef enum:
    ENTRY_KIND = 1
    HEAD_BYTES = 40
    SHORT_RECORD_BYTES = 512  # up to this size, calling zlib costs more than computing the checksum here

ENTRY = ENTRY_KIND
RECORD_BYTES = HEAD_BYTES

cdef uint32_t crc_of_byte[256]


cdef void init_crc_of_byte() noexcept:
    cdef uint32_t byte
    cdef uint32_t crc
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0xedb88320U if crc & 1 else 0U)
        crc_of_byte[byte] = crc


init_crc_of_byte()


cdef uint32_t checksum(const uint8_t *at, Py_ssize_t size, uint32_t seed) except? 0:
    """Compute the same checksum as ``zlib.crc32``."""
    if size > SHORT_RECORD_BYTES:
        return crc32(PyMemoryView_FromMemory(<char *>at, size, PyBUF_READ), seed)
    cdef uint32_t crc = ~seed
    cdef Py_ssize_t i
    for i in range(size):
        crc = crc_of_byte[(crc ^ at[i]) & 0xff] ^ (crc >> 8)
    return ~crc


cdef inline uint8_t *write_little(uint8_t *at, uint64_t value, int width) noexcept nogil:
    """Write a little-endian integer, and return the position after it."""
    cdef int i
    for i in range(width):
        at[i] = <uint8_t>(value >> (8 * i))
    return at + width


cdef inline uint64_t read_little(const uint8_t *at, int width) noexcept nogil:
    cdef uint64_t value = 0
    cdef int i
    for i in range(width):
        value |= <uint64_t>at[i] << (8 * i)
    return value


cdef uint32_t checksum_of(const uint8_t *record, Py_ssize_t data_size, object header, uint64_t position) except? 0:
    return checksum(record + 8, HEAD_BYTES - 8 + data_size, <uint32_t>(<uint64_t>header.seed + position))


cpdef bytes encode_record(
    object header, uint64_t position, uint8_t kind, uint64_t index, uint64_t term, uint64_t settled, bytes data
):
    """Encode a record for the given position in the segment with this header."""
    cdef Py_ssize_t size = len(data)
    cdef bytes mark = header.mark
    cdef bytes record = PyBytes_FromStringAndSize(NULL, HEAD_BYTES + size)
    cdef uint8_t *start = <uint8_t *>PyBytes_AS_STRING(record)
    cdef uint8_t *at = write_little(start + 8, <uint64_t>size, 4)
    at = write_little(write_little(write_little(write_little(at, kind, 4), index, 8), term, 8), settled, 8)
    memcpy(at, PyBytes_AS_STRING(data), size)
    memcpy(start, PyBytes_AS_STRING(mark), 4)
    write_little(start + 4, checksum_of(start, size, header, position), 4)
    return record


def record_fields(object header, object position, bytes data not None, Py_ssize_t offset, Py_ssize_t limit):
    """Decode the record at ``offset`` as (kind, index, term, settled, data).

    Returns None if the record is invalid or extends beyond ``limit``.
    """
    cdef Py_ssize_t room = min(limit, len(data)) - offset - HEAD_BYTES
    if offset < 0 or room < 0 or data[offset : offset + 4] != header.mark:
        return None
    cdef const uint8_t *at = <const uint8_t *>PyBytes_AS_STRING(data) + offset
    cdef Py_ssize_t size = <Py_ssize_t>read_little(at + 8, 4)
    if size > room or checksum_of(at, size, header, position & 0xffffffff) != read_little(at + 4, 4):
        return None
    offset += HEAD_BYTES
    return (
        read_little(at + 12, 4), read_little(at + 16, 8), read_little(at + 24, 8), read_little(at + 32, 8),
        data[offset : offset + size],
    )
