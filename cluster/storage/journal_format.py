"""The journal's bytes: segment headers and records.

The journal is an endless stream of records, cut into segment files. A *position* is an offset in that stream. The header of a segment
contains the position of its first record. Every record contains ``settled``: all records before that position were durable when this one
was made. This tells damage from a torn tail (see ``replay``).

A record's checksum starts from the segment's secret seed and the record's own position. So a record at another place is never valid, and
neither are bytes that a client put into a command. ``ext/cluster/_journal_record.pxi`` writes and reads the bytes of a record.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Final

from tenure.cluster import _peer

Entry = tuple[bytes, int, int]
"""(command, index, term), as the engine keeps it."""

MAGIC: Final = b"TENUREJ\n"
VERSION: Final = 1
HEADER_BYTES: Final = 64
RECORD_BYTES: Final = _peer.RECORD_BYTES

ENTRY: Final = _peer.ENTRY  # index, term, and the command as data
CUT: Final = 2  # every entry from this index on is gone
HEAD: Final = 3  # every entry below this index is gone
RESET: Final = 4  # the whole log is replaced by the entries in data: one record, so that it happens whole or not at all
SEAL: Final = 5  # nothing but its ``settled``
_KINDS: Final = frozenset((ENTRY, CUT, HEAD, RESET, SEAL))

_HEADER = struct.Struct("<8sHHQQQQQ4sI")
_CRC = struct.Struct("<I")
_NESTED = struct.Struct("<QQI")


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a segment. It is complete and on disk before the file gets its name.

    Attributes:
        number: counts segments from 1.
        base: the position of the first record.
        next_index: the index of the next entry when the segment was begun; 0: any.
        capacity: the file's size in bytes.
        mark: the 4 bytes that begin each record, none of them zero.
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
        """Raises ValueError if this is not a valid header."""
        if len(data) < HEADER_BYTES:
            raise ValueError("the segment's header is cut short")
        magic, version, _, *fields = _HEADER.unpack_from(data)
        (crc,) = _CRC.unpack_from(data, _HEADER.size)
        if magic != MAGIC:
            raise ValueError("this is not a journal segment")
        if crc != zlib.crc32(data[: _HEADER.size]):
            raise ValueError("the segment header's checksum is wrong")
        if version != VERSION:
            raise ValueError(f"the segment has format {version}, this release reads {VERSION}")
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
    """Raises ValueError for anything that ``encode_entries`` never returns."""
    entries: list[Entry] = []
    offset = 0
    while offset < len(data):
        if len(data) - offset < _NESTED.size:
            raise ValueError("an entry of a reset is cut short")
        index, term, size = _NESTED.unpack_from(data, offset)
        offset += _NESTED.size
        if len(data) - offset < size:
            raise ValueError("a command of a reset is cut short")
        entries.append((data[offset : offset + size], index, term))
        offset += size
    return entries
