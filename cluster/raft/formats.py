"""Binary formats of membership entries and snapshots, used both on disk and on the wire.

A membership entry is the byte 255, which never starts a command, followed by the msgpack array ``[1, [member, …],
request id]``. In a managed group, this array and the snapshot header end with the number of voters and a map from
members to their incarnations.

A snapshot is ``TNRSNAP1``, a little-endian u32 header length, the msgpack header ``[index, term, [member, …]]``, and
the serialized state machine. Identical logs produce identical snapshots, so a new leader can resume a transfer that its
predecessor started.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tenure.cluster._table import join_large
from tenure.cluster.platform.ports import Content, StateLoader, StateMachine
from tenure.cluster.protocol.codec import pack, unpack

RESERVED: Final = 0xFF
"""First byte of the entries that are internal to Raft and never reach the state machine."""

MEMBERS_PREFIX: Final = bytes((RESERVED,))
_KIND: Final = 1

MAGIC: Final = b"TNRSNAP1"
_LENGTH = struct.Struct("<I")
_START: Final = len(MAGIC) + _LENGTH.size


@dataclass(frozen=True, slots=True)
class MemberList:
    """A sorted list of members, the index of its log entry, and the id of the request that caused it, if any.

    ``voters`` is the number of members that a managed group tries to keep, or 0 for a static group. A managed group
    also records the ``incarnations`` of all members but its bootstrap nodes, because addresses are reused. Only a
    recovery reads them.
    """

    index: int
    names: tuple[str, ...]
    change: bytes = b""
    voters: int = 0
    incarnations: Mapping[str, bytes] = field(default_factory=dict, hash=False, repr=False)


def encode_member_list(
    names: Iterable[str], change: bytes = b"", voters: int = 0, incarnations: Mapping[str, bytes] = {}
) -> bytes:
    return MEMBERS_PREFIX + _pack_with_voters(voters, incarnations, _KIND, sorted(names), change)


def _pack_with_voters(voters: int, incarnations: Mapping[str, bytes], *fields: object) -> bytes:
    return pack((*fields, voters, dict(sorted(incarnations.items()))) if voters else fields)


def _has_types(fields: object, *types: type) -> bool:
    """Return whether ``fields`` is a list of these types, optionally followed by those of a managed group."""
    return type(fields) is list and tuple(map(type, fields)) in (types, (*types, int, dict))


def is_member_list(command: bytes) -> bool:
    """Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_path.pxi``."""
    return command[:1] == MEMBERS_PREFIX


def decode_member_list(index: int, command: bytes) -> MemberList:
    """Decode a membership entry. Raises ValueError if it is not in the format of ``encode_member_list``."""
    fields = unpack(command[1:])
    if not _has_types(fields, int, list, bytes) or fields[0] != _KIND:
        raise ValueError(f"membership entry {index} has an unknown format; it may be from another version of tenure")
    names = fields[1]
    if not names or any(type(name) is not str for name in names):
        raise ValueError(f"membership entry {index} has an empty or invalid list of members")
    return MemberList(index, tuple(names), *fields[2:])


@dataclass(frozen=True, slots=True)
class SnapshotContent:
    """A decoded snapshot: the state and the members after applying the entry at ``index`` and ``term``."""

    index: int
    term: int
    members: list[str]
    state: bytes
    voters: int = 0
    incarnations: Mapping[str, bytes] = field(default_factory=dict)

    @property
    def member_list(self) -> MemberList:
        return MemberList(self.index, tuple(self.members), b"", self.voters, self.incarnations)


@dataclass(frozen=True, slots=True)
class _PrefixedContent:
    prefix: bytes
    state: Content

    def __len__(self) -> int:
        return len(self.prefix) + len(self.state)

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop = (max(0, at - len(self.prefix)) for at in part.indices(len(self))[:2])
        prefix = self.prefix[part]
        state = self.state[start:stop]
        return join_large([prefix, state]) if prefix else state


def encode_snapshot(
    index: int,
    term: int,
    members: Sequence[str],
    state: Content,
    voters: int = 0,
    incarnations: Mapping[str, bytes] = {},
) -> Content:
    head = _pack_with_voters(voters, incarnations, index, term, list(members))
    return _PrefixedContent(MAGIC + _LENGTH.pack(len(head)) + head, state)


def decode_snapshot(data: bytes) -> SnapshotContent:
    """Decode a snapshot. Raises ValueError if it is not in the format of ``encode_snapshot``."""
    if data[: len(MAGIC)] != MAGIC or len(data) < _START:
        raise ValueError("the data is not a snapshot in a format that this version of tenure can read")
    (length,) = _LENGTH.unpack_from(data, len(MAGIC))
    head = unpack(data[_START : _START + length])
    if not _has_types(head, int, int, list):
        raise ValueError("the snapshot header is invalid")
    return SnapshotContent(head[0], head[1], [str(member) for member in head[2]], data[_START + length :], *head[3:])


class SnapshotDecoder:
    """Loads a snapshot of ``size`` bytes into a state machine piece by piece, without keeping the pieces.

    Attributes:
        received, crc: the size and the checksum of the pieces so far.
    """

    def __init__(self, machine: StateMachine, size: int) -> None:
        self._machine = machine
        self._size = size
        self._header = bytearray()
        self._loader: StateLoader | None = None
        self.received = self.crc = 0

    def feed(self, data: bytes) -> None:
        self.received += len(data)
        self.crc = zlib.crc32(data, self.crc)
        if self._loader is None:
            header = self._header
            header += data
            if len(header) < _START or len(header) < (end := _START + _LENGTH.unpack_from(header, len(MAGIC))[0]):
                return
            data = bytes(header[end:])
            self._header = header[:end]
            self._loader = self._machine.loader(max(0, self._size - end))
        self._loader.feed(data)

    def restore(self) -> SnapshotContent:
        """Replace the machine's state, and return the header with an empty ``state``. May raise ValueError."""
        content = decode_snapshot(bytes(self._header))
        if self._loader is None:
            raise ValueError("the snapshot ends within its header")
        self._machine.restore(self._loader)
        return content

    def encode(self, state: Content) -> Content:
        """Return a snapshot with the same header as this one."""
        return _PrefixedContent(bytes(self._header), state)

    def discard(self) -> None:
        """See ``ports.StateLoader``."""
        if self._loader is not None:
            self._loader.discard()
