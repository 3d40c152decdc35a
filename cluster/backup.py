"""A backup: the state of a raft group in one file, and the state with which another group can begin.

A file is ``TENUREB\\n``, u16 version, u16 0, u32 size of the head, u64 size of the state, the head (msgpack), the state, and the SHA-256 of
everything before it.
"""

from __future__ import annotations

import hashlib
import logging
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from tenure.cluster import restores
from tenure.cluster._table import LeaseTable, join_large
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.server.batcher import batch_of
from tenure.core.errors import CoordinationError, UsageError
from tenure.core.limits import LEASE_MAX_MS

logger = logging.getLogger(__name__)

MAGIC: Final = b"TENUREB\n"
VERSION: Final = 1
ID_BYTES: Final = 16
_FRONT = struct.Struct("<8sHHIQ")
_DIGEST_BYTES: Final = hashlib.sha256().digest_size
# No time in milliseconds, index or term is ever larger.
_NUMBER_MAX: Final = 1 << 53
_ANOTHER = "Take another backup; this one must not be restored"


class BackupDamaged(CoordinationError):
    """A file is not a complete backup."""


@dataclass(frozen=True, slots=True)
class Backup:
    """One backup.

    Attributes:
        backup_id: 16 random bytes.
        made_ms: the state has all writes from before this time, in milliseconds since 1970 by the wall clock of ``node_id``.
        node_id: the node whose state it is.
        index, term: the last log entry in the state, and the term in which the backup was made.
        members: the members of the raft group.
        state: the state of the lease table.
    """

    backup_id: bytes
    made_ms: int
    node_id: str
    index: int
    term: int
    members: tuple[str, ...]
    state: bytes


def encode(backup: Backup) -> bytes:
    head = pack([backup.backup_id, backup.made_ms, backup.node_id, backup.index, backup.term, list(backup.members)])
    front = _FRONT.pack(MAGIC, VERSION, 0, len(head), len(backup.state))
    digest = hashlib.sha256(front)
    digest.update(head)
    digest.update(backup.state)
    return join_large([front, head, backup.state, digest.digest()])


def decode(data: bytes, name: str) -> Backup:
    """Decode a backup and verify it. This also loads the state once.

    Args:
        name: the backup's name in error messages.

    Raises:
        BackupDamaged: the data differs from what ``encode`` returned.
        UsageError: the backup is of a newer release.
    """
    if len(data) < _FRONT.size or data[: len(MAGIC)] != MAGIC:
        what = (
            "it is empty"
            if not data
            else "it does not begin like one"
            if data[:8] != MAGIC[: len(data)]
            else "it is cut short"
        )
        raise BackupDamaged(f"{name} is not a backup: {what}", "Name a file that 'snapshot save' has written")
    _, version, _, head_bytes, state_bytes = _FRONT.unpack_from(data)
    if version != VERSION:
        raise _newer(f"{name} has format {version}, this release reads {VERSION}")
    expected = _FRONT.size + head_bytes + state_bytes + _DIGEST_BYTES
    if len(data) != expected:
        raise BackupDamaged(f"{name} is damaged: it has {len(data)} bytes of {expected}", _ANOTHER)
    if hashlib.sha256(memoryview(data)[:-_DIGEST_BYTES]).digest() != data[-_DIGEST_BYTES:]:
        raise BackupDamaged(f"{name} is damaged: its checksum is wrong", _ANOTHER)
    try:
        backup_id, made_ms, node_id, index, term, members = _read_head(data[_FRONT.size : _FRONT.size + head_bytes])
    except ValueError as error:
        raise BackupDamaged(f"{name} is damaged: its head cannot be read ({error})", _ANOTHER) from None
    state = data[_FRONT.size + head_bytes : -_DIGEST_BYTES]
    found = Backup(backup_id, made_ms, node_id, index, term, tuple(members), state)
    load(found.state, name)
    return found


def _read_head(head: bytes) -> list[Any]:
    """Decode the head. Raises ValueError for fields that ``encode`` never writes, since the checksum does not prove the origin."""
    fields = unpack(head)
    if type(fields) is not list or tuple(map(type, fields)) != (bytes, int, str, int, int, list):
        raise ValueError("it has other fields")
    backup_id, made_ms, node_id, index, term, members = fields
    if len(backup_id) != ID_BYTES or not all(0 <= number <= _NUMBER_MAX for number in (made_ms, index, term)):
        raise ValueError("a field is out of range")
    if not all(type(name) is str and name.isprintable() for name in (node_id, *members)):
        raise ValueError("a node id is no text")
    return fields


def load(state: bytes, name: str) -> LeaseTable:
    """Load a state into a table. Raises UsageError for a newer format level, and BackupDamaged if the state is invalid."""
    table = LeaseTable()
    try:
        table.restore(state)
    except ValueError as error:
        raise BackupDamaged(
            f"{name}: its state cannot be loaded: {error}", "It may be of a newer release: use that one"
        ) from None
    if table.level > FORMAT_LEVEL:
        raise _newer(f"{name} has a state of format level {table.level}, this release knows {FORMAT_LEVEL}")
    return table


def _newer(text: str) -> UsageError:
    return UsageError(text, "Use the release that made it, or a newer one")


def describe(backup: Backup, size: int) -> dict[str, Any]:
    """Return what people want to know about a backup, with durations in seconds. ``size``: the size of the file, in bytes."""
    table = load(backup.state, "the backup")
    return {
        "backup_id": backup.backup_id.hex(),
        "made_at": backup.made_ms / 1000,
        "node_id": backup.node_id,
        "cluster_id": table.cluster_id.hex(),
        "members": list(backup.members),
        "index": backup.index,
        "term": backup.term,
        "cluster_time": table.time_ms / 1000,
        "format_level": table.level,
        "leases": table.lease_count,
        "sessions": table.session_count,
        "records": table.record_count,
        "record_bytes": table.record_bytes,
        "longest_lease": table.longest_ms / 1000,
        "next_token": table.next_token,
        "size": size,
    }


@dataclass(frozen=True, slots=True)
class NewGroupState:
    """The state with which every member of a new group begins. The same arguments give the same state on every machine.

    Attributes:
        cluster_id: the new group's id. It depends on the whole state, so that the group refuses nodes with another one.
        state: the table without leases, sessions and cluster id.
        index, term: the log entry that the state replaces.
        members: the members' addresses, sorted.
        wait_ms: the time in which the new group grants nothing.
    """

    cluster_id: bytes
    state: bytes
    index: int
    term: int
    members: tuple[str, ...]
    wait_ms: int


def new_group_state(backup: Backup, members: Sequence[str], longest_ms: int = 0) -> NewGroupState:
    """Make the initial state of a new group from a backup.

    Args:
        members: the addresses of all members of the new group.
        longest_ms: the longest lease time in use since the backup, if the backup does not know it.

    Raises:
        UsageError: ``longest_ms`` is out of range.
    """
    if not 0 <= longest_ms <= LEASE_MAX_MS:
        raise UsageError(f"the longest lease time {longest_ms} ms is out of range", f"give at most {LEASE_MAX_MS} ms")
    table = load(backup.state, "the backup")
    table.apply(batch_of(pack([int(Op.RESTORE), longest_ms]), table.epoch, 0))
    names = tuple(sorted(members))
    digest = hashlib.sha256(b"tenure group\n")
    digest.update(pack([backup.backup_id, list(names), longest_ms]))
    digest.update(hashlib.sha256(backup.state).digest())
    opening = restores.opening(table, backup.made_ms / 1000, digest.digest()[ID_BYTES:])
    table.apply(batch_of(opening, table.epoch, 0))
    if not restores.read(table).open:
        logger.warning(
            "backup.restore_not_recorded hint=the records are full, so jobs cannot tell that writes may be lost"
        )
    # The engine's own first entry has index 1 and term 0, and is never compared. The state must come after it.
    index, term = max(backup.index, 2), max(backup.term, 1)
    return NewGroupState(
        digest.digest()[:ID_BYTES], table.snapshot(), index, term, names, table.grants_from - table.time_ms
    )
