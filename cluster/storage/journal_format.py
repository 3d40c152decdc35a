"""The journal's binary format: segment headers and records.

The journal is a continuous stream of records, split into segment files. A *position* is an offset in that stream, and
each segment header holds the position of its first record. Each record also has a ``settled`` position: all records
before it were durable when the record was created. This lets ``replay`` distinguish corruption from a torn write.

A record's checksum is seeded with the segment's random seed and the record's position. A misplaced record is therefore
invalid, and a client cannot forge one inside a command. ``ext/cluster/_journal_record.pxi`` encodes and decodes the
records.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Final

from tenure.cluster import _peer
from tenure.cluster.storage.damage import check_version

Entry = tuple[bytes, int, int]
"""``(command, index, term)``, in the order that pysyncobj uses.

A named tuple is several times slower to create, and the compiled code needs exact tuples, so the positions have names.
"""
COMMAND: Final = 0
INDEX: Final = 1
TERM: Final = 2

MAGIC: Final = b"TENUREJ\n"
VERSION: Final = 1
HEADER_BYTES: Final = 64
RECORD_BYTES: Final = _peer.RECORD_BYTES

ENTRY: Final = _peer.ENTRY  # A log entry, with the command as its data.
CUT: Final = 2  # Deletes the entry at this index and all later ones.
HEAD: Final = 3  # Deletes all entries before this index.
RESET: Final = 4  # Replaces the whole log with the entries in its data. Using one record makes this atomic.
SEAL: Final = 5  # Has no data, and only marks the records before its ``settled`` position as durable.
_KINDS: Final = frozenset((ENTRY, CUT, HEAD, RESET, SEAL))

_HEADER = struct.Struct("<8sHHQQQQQ4sI")
_CRC = struct.Struct("<I")
_NESTED = struct.Struct("<QQI")


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a segment, which is written before any of its records.

    Attributes:
        number: the segment's sequence number, starting at 1.
        base: the position of the first record.
        next_index: the index of the next entry when the segment was started, or 0 if any index may follow.
        capacity: the file's size in bytes.
        mark: the four nonzero bytes that start each record.
    """

    number: int
    base: int
    next_index: int
    settled: int
    capacity: int
    mark: bytes
    seed: int

    def encode(self) -> bytes:
        front = _HEADER.pack(MAGIC, VERSION, 0, *astuple(self))
        return front + _CRC.pack(zlib.crc32(front))

    @classmethod
    def decode(cls, data: bytes) -> Header:
        """Decode a segment header. Raises ValueError if it is invalid, or UnknownFormat."""
        if len(data) < HEADER_BYTES:
            raise ValueError("the segment header is truncated")
        magic, version, _, *fields = _HEADER.unpack_from(data)
        (crc,) = _CRC.unpack_from(data, _HEADER.size)
        if magic != MAGIC:
            raise ValueError("the file is not a journal segment")
        if crc != zlib.crc32(data[: _HEADER.size]):
            raise ValueError("checksum mismatch in the segment header")
        check_version("journal", version, VERSION)
        return cls(*fields)


@dataclass(slots=True)
class JournalRecord:
    kind: int
    index: int
    term: int
    settled: int
    data: bytes

    @property
    def size(self) -> int:
        return RECORD_BYTES + len(self.data)


encode_record: Final = _peer.encode_record


def decode_record(header: Header, data: bytes, offset: int, limit: int) -> JournalRecord | None:
    """Return the record at ``offset`` of a segment file, or None if no valid one ends at or before ``limit``."""
    fields = _peer.record_fields(header, position_of(header, offset), data, offset, limit)
    return JournalRecord(*fields) if fields is not None and fields[0] in _KINDS else None


def position_of(header: Header, offset: int) -> int:
    return header.base + offset - HEADER_BYTES


def offset_of(header: Header, position: int) -> int:
    return position - header.base + HEADER_BYTES


def encode_entries(entries: Sequence[Entry]) -> bytes:
    """Encode the data of a RESET record."""
    return b"".join([_NESTED.pack(index, term, len(command)) + command for command, index, term in entries])


def decode_entries(data: bytes) -> list[Entry]:
    """Decode the data of a RESET record. Raises ValueError if it is truncated."""
    entries: list[Entry] = []
    offset = 0
    while offset < len(data):
        if len(data) - offset < _NESTED.size:
            raise ValueError("an entry header in a RESET record is truncated")
        index, term, size = _NESTED.unpack_from(data, offset)
        offset += _NESTED.size
        if len(data) - offset < size:
            raise ValueError("a command in a RESET record is truncated")
        entries.append((data[offset : offset + size], index, term))
        offset += size
    return entries
