"""What the raft log says about its members, and a snapshot, as bytes. Both are the same on disk and between nodes.

An entry that lists the members is the byte 255, with which no command begins, and msgpack ``[1, [member, …], request id]``.

A snapshot is ``TNRSNAP1``, a little-endian u32 length, msgpack of that length ``[index, term, [member, …]]``, and the state of the state
machine. Equal logs give equal bytes, so one leader can finish a transfer that another began.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from tenure.cluster._table import join_large
from tenure.cluster.platform.ports import Content
from tenure.cluster.protocol.codec import pack, unpack

RESERVED: Final = 0xFF
"""First byte of entries that the raft group writes about itself."""

MEMBERS_PREFIX: Final = bytes((RESERVED,))
_KIND: Final = 1

MAGIC: Final = b"TNRSNAP1"
_LENGTH = struct.Struct("<I")
_START: Final = len(MAGIC) + _LENGTH.size


@dataclass(frozen=True, slots=True)
class MemberList:
    """The members, sorted; the index of the entry that lists them; the id of the request that changed them, or empty."""

    index: int
    names: tuple[str, ...]
    change: bytes = b""


def encode_member_list(names: Iterable[str], change: bytes = b"") -> bytes:
    return MEMBERS_PREFIX + pack((_KIND, sorted(names), change))


def is_member_list(command: bytes) -> bool:
    return command[:1] == MEMBERS_PREFIX


def decode_member_list(index: int, command: bytes) -> MemberList:
    """Raises ValueError for anything that ``encode_member_list`` does not return."""
    fields = unpack(command[1:])
    if type(fields) is not list or len(fields) != 3 or fields[0] != _KIND or type(fields[2]) is not bytes:
        raise ValueError(f"entry {index} lists the members in the format of another release")
    names = fields[1]
    if type(names) is not list or not names or any(type(name) is not str for name in names):
        raise ValueError(f"entry {index} lists no members")
    return MemberList(index, tuple(names), fields[2])


@dataclass(frozen=True, slots=True)
class SnapshotContent:
    """The ``state`` after the entry ``index`` of ``term``, and the members at that index."""

    index: int
    term: int
    members: list[str]
    state: bytes


@dataclass(frozen=True, slots=True)
class _Joined:
    front: bytes
    state: Content

    def __len__(self) -> int:
        return len(self.front) + len(self.state)

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop = (max(0, at - len(self.front)) for at in part.indices(len(self))[:2])
        front, state = self.front[part], self.state[start:stop]
        return join_large([front, state]) if front else state


def encode_snapshot(index: int, term: int, members: Sequence[str], state: Content) -> Content:
    head = pack((index, term, list(members)))
    return _Joined(MAGIC + _LENGTH.pack(len(head)) + head, state)


def decode_snapshot(data: bytes) -> SnapshotContent:
    """Raises ValueError for anything that ``encode_snapshot`` does not return."""
    if data[: len(MAGIC)] != MAGIC or len(data) < _START:
        raise ValueError("not a snapshot of this release")
    (length,) = _LENGTH.unpack_from(data, len(MAGIC))
    head = unpack(data[_START : _START + length])
    if type(head) is not list or tuple(map(type, head)) != (int, int, list):
        raise ValueError("the snapshot's head is invalid")
    return SnapshotContent(head[0], head[1], [str(member) for member in head[2]], data[_START + length :])
