"""The ``meta`` file, which holds a node's term, vote and identity."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final, Literal, get_args

from tenure.cluster.platform.ports import Disk
from tenure.cluster.protocol.status import LogEnd
from tenure.cluster.storage.damage import StorageDamaged, check_version

NAME: Final = "meta"
NEW: Final = "meta.new"
MAGIC: Final = b"TENUREM\n"
VERSION: Final = 6
CLUSTER_ID_BYTES: Final = 16

DataState = Literal["active", "left", "discarded"]
_DATA_STATES: Final[tuple[DataState, ...]] = get_args(DataState)

_FRONT = struct.Struct("<8sHHII")
_NUMBERS = struct.Struct("<QQQBBBB")
_LENGTH = struct.Struct("<I")
_LOG_END = struct.Struct("<17pQQ")


@dataclass(frozen=True, slots=True)
class PersistentState:
    """The contents of the meta file. ``Meta`` describes the fields."""

    term: int = 0
    voted_for: str | None = None
    incarnation: bytes = b""
    cluster_id: bytes = b""
    formed: dict[str, bytes] = field(default_factory=dict)
    joined: bool = False
    no_vote_through: int = 0
    member_since: int = 0
    address: str = ""
    voters: int = 0
    predecessors: tuple[bytes, ...] = ()
    data_state: DataState = "active"
    candidacy: bytes = b""
    successor: bytes = b""
    inherited: tuple[LogEnd, ...] = ()
    set_aside: LogEnd | None = None

    def without_data(self) -> PersistentState:
        """Return what a node still knows about its group after it has discarded its log."""
        return PersistentState(
            cluster_id=self.cluster_id,
            voters=self.voters,
            predecessors=self.predecessors,
            inherited=self.inherited,
            set_aside=self.set_aside,
        )


_NAMES: Final = frozenset(f.name for f in fields(PersistentState))


class Meta:
    """A node's persistent Raft state. Change it only through ``save``.

    Attributes:
        term: the current Raft term.
        voted_for: the id of the node that this node voted for in that term, or None.
        incarnation: 16 random bytes that identify this data directory. They are generated when a node first starts with
            it, so a newly restored directory has none.
        cluster_id: 16 bytes, or empty if not known yet.
        formed: the incarnation of each founding member of the group, by node id.
        joined: whether this node has formed a group or caught up with one.
        no_vote_through: the node must not vote in this term or any earlier one.
        member_since: the index of the applied log entry that made this node a member, or 0 if there is none.
        address: in a managed group, the address under which this node took part. The data is valid for no other.
        voters: the number of voters that the group last wanted, or 0 for a static group.
        predecessors: the cluster ids of the groups from which this one was recovered, oldest first.
        data_state: ``"left"`` if the node keeps its data only for a recovery, and must never vote with it again.
            ``"discarded"`` if the data is to be set aside when the directory is next opened.
        candidacy: if the node left without a command, the id that the new group gets if it starts from this data.
        successor: the candidacy that this node supports. It names its own only when it has won.
        inherited: for each predecessor that was recovered without a command, the log from which that was done.
        set_aside: the log that was last set aside, or None.
        on_error: called with the error when ``save`` fails, before ``save`` raises it.
    """

    term: int
    voted_for: str | None
    incarnation: bytes
    cluster_id: bytes
    joined: bool
    no_vote_through: int
    member_since: int
    address: str
    voters: int
    predecessors: tuple[bytes, ...]
    data_state: DataState
    candidacy: bytes
    successor: bytes
    inherited: tuple[LogEnd, ...]
    set_aside: LogEnd | None

    def __init__(self, disk: Disk | None, state: PersistentState) -> None:
        self._disk = disk
        self._failed: OSError | None = None
        self.on_error: Callable[[BaseException], None] = lambda error: None
        self._take(state)

    def _take(self, state: PersistentState) -> None:
        self.state = state
        for name in _NAMES - {"formed"}:
            setattr(self, name, getattr(state, name))

    @property
    def formed(self) -> dict[str, bytes]:
        return dict(self.state.formed)

    @property
    def is_restored(self) -> bool:
        """Whether the directory was restored from a backup, and its new group has not formed yet."""
        return bool(self.state.formed) and not self.joined

    def save(self, **changes: Any) -> None:
        """Change the given attributes atomically and durably. Blocks for two syncs, unless nothing changes.

        Raises:
            OSError: the write failed, so the caller must not act on the change. All later saves raise the same error,
                because the contents of the file are unknown.
            TypeError, ValueError: an attribute does not exist, or the term would decrease. Nothing was changed.
        """
        if unknown := changes.keys() - _NAMES:
            raise TypeError(f"unknown meta attributes: {sorted(unknown)}")
        if "formed" in changes:
            changes["formed"] = dict(changes["formed"])
        state = replace(self.state, **changes)
        if state.term < self.state.term:
            raise ValueError(f"the term cannot decrease from {self.state.term} to {state.term}")
        if state == self.state:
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
    """Replace the meta file atomically: write a temporary file, sync it, rename it and sync the directory."""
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
    flags = (state.joined, state.voted_for is not None, state.voters, _DATA_STATES.index(state.data_state))
    parts = [_NUMBERS.pack(state.term, state.no_vote_through, state.member_since, *flags)]
    texts = [(state.voted_for or "").encode(), state.incarnation, state.cluster_id]
    texts += [state.address.encode(), b"".join(state.predecessors), state.candidacy, state.successor]
    texts += [b"".join(_LOG_END.pack(*end) for end in ends if end) for ends in (state.inherited, [state.set_aside])]
    for node_id, incarnation in sorted(state.formed.items()):
        texts += [node_id.encode(), incarnation]
    for text in texts:
        parts += [_LENGTH.pack(len(text)), text]
    body = b"".join(parts)
    front = _FRONT.pack(MAGIC, VERSION, 0, len(body), zlib.crc32(body))
    return front + _LENGTH.pack(zlib.crc32(front)) + body


def decode(data: bytes) -> PersistentState:
    """Decode the meta file. Raises StorageDamaged if it is empty, truncated or otherwise invalid."""
    start = _FRONT.size + _LENGTH.size
    if len(data) < start:
        raise StorageDamaged(NAME, len(data), "the file is truncated" if data else "the file is empty")
    magic, version, _, size, crc = _FRONT.unpack_from(data)
    if magic != MAGIC or zlib.crc32(data[: _FRONT.size]) != _LENGTH.unpack_from(data, _FRONT.size)[0]:
        raise StorageDamaged(NAME, 0, "the header is corrupt")
    check_version(NAME, version, VERSION)
    body = data[start:]
    if len(body) != size:
        raise StorageDamaged(NAME, min(len(data), start + size), f"the body has {len(body)} bytes, expected {size}")
    if zlib.crc32(body) != crc:
        raise StorageDamaged(NAME, start, "checksum mismatch")
    try:
        return _decode_body(body)
    except (struct.error, ValueError, IndexError) as error:
        raise StorageDamaged(NAME, start, f"the body cannot be decoded: {error}") from None


def _decode_body(body: bytes) -> PersistentState:
    """Decode the fields. Raises struct.error, ValueError or IndexError if they are malformed."""
    term, no_vote_through, member_since, joined, voted, voters, data_state = _NUMBERS.unpack_from(body)
    texts: list[bytes] = []
    offset = _NUMBERS.size
    while offset < len(body):
        (length,) = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size
        texts.append(body[offset : offset + length])
        offset += length
    voted_for, incarnation, cluster_id, address, earlier, candidacy, successor, inherited, aside, *formed = texts
    members = {node_id.decode(): value for node_id, value in zip(formed[::2], formed[1::2], strict=True)}
    vote = voted_for.decode() if voted else None
    return PersistentState(
        term, vote, incarnation, cluster_id, members, bool(joined), no_vote_through, member_since,
        address.decode(), voters, split_ids(earlier), _DATA_STATES[data_state], candidacy, successor,
        tuple(map(LogEnd._make, _LOG_END.iter_unpack(inherited))), LogEnd(*_LOG_END.unpack(aside)) if aside else None,
    )  # fmt: skip


def split_ids(joined: bytes) -> tuple[bytes, ...]:
    """Split concatenated cluster ids."""
    return tuple(joined[at : at + CLUSTER_ID_BYTES] for at in range(0, len(joined), CLUSTER_ID_BYTES))
