"""What a node must never forget, in one small file: term, vote and identity."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from tenure.cluster.platform.ports import Disk
from tenure.cluster.storage.damage import StorageDamaged

NAME: Final = "meta"
NEW: Final = "meta.new"
MAGIC: Final = b"TENUREM\n"
VERSION: Final = 1

_FRONT = struct.Struct("<8sHHII")
_NUMBERS = struct.Struct("<QQQBB")
_LENGTH = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class PersistentState:
    """See ``Meta``."""

    term: int = 0
    voted_for: str | None = None
    incarnation: bytes = b""
    cluster_id: bytes = b""
    formed: dict[str, bytes] = field(default_factory=dict)
    joined: bool = False
    no_vote_through: int = 0
    member_since: int = 0


_NAMES: Final = frozenset(f.name for f in fields(PersistentState))


class Meta:
    """The persistent state, which only ``save`` changes.

    Attributes:
        term, voted_for: Raft's current term, and the id of the node that got this node's vote in it, or None.
        incarnation: 16 bytes, made when a node first starts with the directory. A restored directory has none before that.
        cluster_id: 16 bytes, or empty while it is unknown.
        formed: the incarnation of each node that formed the group, by node id.
        joined: whether this node has ever caught up with a group.
        no_vote_through: the node does not vote in terms up to this one.
        member_since: the index of an applied entry that names this node a member, or of the mark of its joining; 0: none.
        on_error: called with the error of a failed save, which also raises it.
    """

    term: int
    voted_for: str | None
    incarnation: bytes
    cluster_id: bytes
    joined: bool
    no_vote_through: int
    member_since: int

    def __init__(self, disk: Disk | None, state: PersistentState) -> None:
        self._disk = disk
        self._failed: OSError | None = None
        self.on_error: Callable[[BaseException], None] = lambda error: None
        self._take(state)

    def _take(self, state: PersistentState) -> None:
        self._state = state
        for name in _NAMES - {"formed"}:
            setattr(self, name, getattr(state, name))

    @property
    def formed(self) -> dict[str, bytes]:
        return dict(self._state.formed)

    def save(self, **changes: Any) -> None:
        """Change some attributes, all or none. They are on disk when this returns. It blocks for two syncs, unless nothing changes.

        Raises:
            OSError: do not act on the change. The file's content is unknown, so every later save raises this, too.
            TypeError, ValueError: there is no such attribute, or the term would decrease. Nothing was changed.
        """
        if unknown := changes.keys() - _NAMES:
            raise TypeError(f"meta has no {sorted(unknown)}")
        if "formed" in changes:
            changes["formed"] = dict(changes["formed"])
        state = replace(self._state, **changes)
        if state.term < self._state.term:
            raise ValueError(f"term {self._state.term} cannot go back to {state.term}")
        if state == self._state:
            return
        if self._failed is not None:
            raise self._failed
        data = encode(state)
        if self._disk is not None:
            try:
                write(self._disk, data)
            except OSError as error:
                self._failed = error
                self.on_error(error)
                raise
        self._take(state)


def write(disk: Disk, data: bytes) -> None:
    """Replace the file: write another one, sync it, rename it, and sync the directory."""
    file = disk.open(NEW, create=True)
    try:
        file.truncate(0)
        file.pwrite(data, 0)
        file.datasync()
    finally:
        file.close()
    disk.rename(NEW, NAME)
    disk.sync_directory()


def encode(state: PersistentState) -> bytes:
    parts = [
        _NUMBERS.pack(state.term, state.no_vote_through, state.member_since, state.joined, state.voted_for is not None)
    ]
    texts = [(state.voted_for or "").encode(), state.incarnation, state.cluster_id]
    for node_id, incarnation in sorted(state.formed.items()):
        texts += [node_id.encode(), incarnation]
    for text in texts:
        parts += [_LENGTH.pack(len(text)), text]
    body = b"".join(parts)
    front = _FRONT.pack(MAGIC, VERSION, 0, len(body), zlib.crc32(body))
    return front + _LENGTH.pack(zlib.crc32(front)) + body


def decode(data: bytes) -> PersistentState:
    """Raises StorageDamaged for anything that ``encode`` never returns, such as an empty file."""
    start = _FRONT.size + _LENGTH.size
    if len(data) < start:
        raise StorageDamaged(NAME, len(data), "the file is cut short" if data else "the file is empty")
    magic, version, _, size, crc = _FRONT.unpack_from(data)
    if magic != MAGIC or zlib.crc32(data[: _FRONT.size]) != _LENGTH.unpack_from(data, _FRONT.size)[0]:
        raise StorageDamaged(NAME, 0, "this is not the header that was written")
    if version != VERSION:
        raise StorageDamaged(NAME, 8, f"it has format {version}, this release reads {VERSION}")
    body = data[start:]
    if len(body) != size:
        raise StorageDamaged(NAME, min(len(data), start + size), f"it has {len(body)} bytes of {size}")
    if zlib.crc32(body) != crc:
        raise StorageDamaged(NAME, start, "its checksum is wrong")
    try:
        return _decode_body(body)
    except (struct.error, ValueError) as error:
        raise StorageDamaged(NAME, start, f"it is not what any release wrote: {error}") from None


def _decode_body(body: bytes) -> PersistentState:
    """Raises struct.error, ValueError."""
    term, no_vote_through, member_since, joined, voted = _NUMBERS.unpack_from(body)
    texts: list[bytes] = []
    offset = _NUMBERS.size
    while offset < len(body):
        (length,) = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size
        texts.append(body[offset : offset + length])
        offset += length
    voted_for, incarnation, cluster_id, *formed = texts
    members = {node_id.decode(): value for node_id, value in zip(formed[::2], formed[1::2], strict=True)}
    vote = voted_for.decode() if voted else None
    return PersistentState(term, vote, incarnation, cluster_id, members, bool(joined), no_vote_through, member_since)
