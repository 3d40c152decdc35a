"""Rebuilds the log from the contents of its segments, or locates corruption in them. This module does no I/O.

The log is read up to the first position X that has no valid record. There are then three cases:

- If only zeros follow, the log ends at X.
- If a valid record or segment header after X has a ``settled`` position beyond X, then the record at X was once
  durable, so the journal is corrupt.
- Otherwise, everything from X on belongs to the last group of writes, which is not known to have been durable. A power
  failure can persist any subset of those writes, so this is treated as a torn write and the log is truncated at X.

A journal that is idle for a second or is closed gets a SEAL record, which marks all earlier records as durable. Damage
is therefore detected as long as a later record survives. Damage that reaches to the end of the journal, or the loss of
the newest segment, cannot be told from writes that never arrived.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tenure.cluster.storage import journal_format as r
from tenure.cluster.storage.damage import StorageDamaged
from tenure.cluster.storage.journal_format import INDEX, Entry, Header


class Segment(NamedTuple):
    """The name and the content of a segment file."""

    name: str
    data: bytes


class Cut(NamedTuple):
    """The location of a torn write. Segment ``ordinal`` is zeroed from ``offset`` on, and later ones are removed."""

    ordinal: int
    offset: int


@dataclass(slots=True)
class Log:
    """The log as read from the segments.

    Attributes:
        next_index: the index that the next entry must have, or 0 if any index may follow.
        end: the position for the next record, in the last segment that is kept.
        starts: the position of the record of each entry in ``entries``.
        proven: the highest ``settled`` position found. Everything before it is known to be durable.
    """

    headers: list[Header]
    next_index: int
    end: int
    entries: list[Entry] = field(default_factory=list)
    starts: list[int] = field(default_factory=list)
    records: int = 0
    proven: int = 0
    cut: Cut | None = None

    @property
    def head(self) -> int:
        """The index of the first entry, or ``next_index`` if the log is empty."""
        return self.entries[0][INDEX] if self.entries else self.next_index


def replay(segments: Sequence[Segment]) -> Log:
    """Read a whole journal in one pass. ``segments`` must be nonempty and sorted by name.

    Raises:
        StorageDamaged: a segment is corrupt. The error has its name and the offset.
    """
    headers = _headers(segments)
    log = Log(headers, headers[0].next_index, headers[0].base)
    for ordinal, (segment, header) in enumerate(zip(segments, headers, strict=True)):
        log.proven = max(log.proven, header.settled)
        last = ordinal + 1 == len(segments)
        limit = header.capacity if last else r.offset_of(header, headers[ordinal + 1].base)
        offset = _read(log, segment, header, limit)
        log.end = r.position_of(header, offset)
        if offset == limit or (last and not has_nonzero_bytes(segment.data, offset)):
            continue
        if _settled_after(segments, headers, ordinal, offset) > log.end:
            raise StorageDamaged(segment.name, offset, "a record that was already durable is corrupt")
        log.cut = Cut(ordinal, offset)
        break
    return log


def has_nonzero_bytes(data: bytes, offset: int) -> bool:
    """Return whether the data has any nonzero bytes from ``offset`` on."""
    return data.count(0, offset) != len(data) - offset


def without_unused(segments: Sequence[Segment]) -> list[Segment]:
    """Drop the preallocated segments at the end that have no records and at most a partly written header."""
    used = list(segments)
    while used and _unused(used[-1].data):
        used.pop()
    return used


def _unused(data: bytes) -> bool:
    if not data.startswith(r.MAGIC) or has_nonzero_bytes(data, r.HEADER_BYTES):
        return False
    try:
        r.Header.decode(data)
    except ValueError:
        return True
    return False


def _headers(segments: Sequence[Segment]) -> list[Header]:
    headers: list[Header] = []
    for segment in segments:
        try:
            header = Header.decode(segment.data)
        except ValueError as error:
            raise StorageDamaged(segment.name, 0, str(error)) from None
        if len(segment.data) != header.capacity:
            # A segment is allocated at its full size before it is renamed into place, and never changes size.
            shorter = min(len(segment.data), header.capacity)
            raise StorageDamaged(
                segment.name, shorter, f"the file has {len(segment.data)} bytes, expected {header.capacity}"
            )
        if headers:
            before = headers[-1]
            if header.number != before.number + 1:
                raise StorageDamaged(segment.name, 0, f"the preceding segment {before.number + 1} is missing")
            if not r.HEADER_BYTES <= r.offset_of(before, header.base) <= before.capacity:
                raise StorageDamaged(segment.name, 0, f"the segment does not continue segment {before.number}")
        headers.append(header)
    return headers


def _read(log: Log, segment: Segment, header: Header, limit: int) -> int:
    """Add the records of one segment to the log. Returns the first offset without a valid record."""
    offset = r.HEADER_BYTES
    while (record := r.decode_record(header, segment.data, offset, limit)) is not None:
        try:
            _take(log, record, r.position_of(header, offset))
        except ValueError as error:
            raise StorageDamaged(segment.name, offset, str(error)) from None
        log.records += 1
        log.proven = max(log.proven, record.settled)
        offset += record.size
    return offset


def _take(log: Log, record: r.JournalRecord, position: int) -> None:
    """Apply a record to the log. Raises ValueError if it cannot follow the records before it."""
    if record.kind == r.ENTRY:
        if log.next_index not in (0, record.index):
            raise ValueError(f"found entry {record.index}, expected entry {log.next_index}")
        _append(log, (record.data, record.index, record.term), position)
    elif record.kind == r.CUT:
        if record.index > log.next_index:
            raise ValueError(f"a CUT record has index {record.index}, but the log ends before {log.next_index}")
        keep = max(0, record.index - log.head) if log.entries else 0
        del log.entries[keep:], log.starts[keep:]
        log.next_index = record.index
    elif record.kind == r.HEAD:
        if record.index > log.next_index:
            raise ValueError(f"a HEAD record has index {record.index}, but the log ends before {log.next_index}")
        drop = max(0, record.index - log.head) if log.entries else 0
        del log.entries[:drop], log.starts[:drop]
    elif record.kind == r.RESET:
        entries = r.decode_entries(record.data)
        if len(entries) != record.term:
            raise ValueError(f"a RESET record has {len(entries)} entries, expected {record.term}")
        log.entries.clear()
        log.starts.clear()
        log.next_index = 0
        for entry in entries:
            if log.next_index not in (0, entry[INDEX]):
                raise ValueError(f"a RESET record has entry {entry[INDEX]}, expected entry {log.next_index}")
            _append(log, entry, position)


def _append(log: Log, entry: Entry, position: int) -> None:
    log.entries.append(entry)
    log.starts.append(position)
    log.next_index = entry[INDEX] + 1


def _settled_after(segments: Sequence[Segment], headers: Sequence[Header], ordinal: int, offset: int) -> int:
    """Return the highest ``settled`` position in any valid record or header after the given offset."""
    proof = 0
    for segment, header in zip(segments[ordinal:], headers[ordinal:], strict=True):
        if header is not headers[ordinal]:
            proof = max(proof, header.settled)
            offset = r.HEADER_BYTES
        data = segment.data
        while (offset := data.find(header.mark, offset)) >= 0:
            record = r.decode_record(header, data, offset, len(data))
            if record is None:
                offset += 1
            else:
                proof = max(proof, record.settled)
                offset += record.size
    return proof
