"""The backup file format, and the initial state of a Raft group that is restored from a backup.

A backup file contains, in this order: the magic bytes ``TENUREB\\n``, the format version (u16), a reserved zero (u16),
the header size (u32), the state size (u64), the header (msgpack), the state, and the SHA-256 of everything before it.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from tenure.cluster._table import LeaseTable, join_large
from tenure.cluster.protocol.batches import batch_of
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.recovery import restores
from tenure.core.limits import LEASE_MAX_MS
from tenure.runtime import logs
from tenure.runtime.errors import CoordinationError, UsageError

logger = logs.Logger(__name__)

MAGIC: Final = b"TENUREB\n"
VERSION: Final = 1
ID_BYTES: Final = 16
_FRONT = struct.Struct("<8sHHIQ")
_DIGEST_BYTES: Final = hashlib.sha256().digest_size
# Upper bound for the timestamps (in milliseconds), log indexes and terms in a header.
_NUMBER_MAX: Final = 1 << 53
_SCAN_ROWS: Final = 1000
_USE_ANOTHER_HINT = "do not restore this file; use another backup"


class BackupDamaged(CoordinationError):
    """The file is not a complete, valid backup."""


@dataclass(frozen=True, slots=True)
class Backup:
    """The contents of a backup file.

    Attributes:
        backup_id: 16 random bytes that identify the backup.
        made_ms: when the backup was made, in milliseconds since the Unix epoch on the source node's clock. The state
            includes every earlier write.
        node_id: the node that the state was taken from.
        index: the index of the last log entry included in the state.
        term: the Raft term in which the backup was made.
        members: the addresses of the Raft group's members.
        state: a snapshot of the lease table.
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
    """Decode and verify a backup, including a trial load of its state.

    Args:
        name: how error messages refer to the backup.

    Raises:
        BackupDamaged: the data is truncated or corrupt, or is not a backup at all.
        UsageError: the backup was written by a newer release.
    """
    if len(data) < _FRONT.size or data[: len(MAGIC)] != MAGIC:
        what = (
            "the file is empty"
            if not data
            else "the file does not start with a backup header"
            if data[:8] != MAGIC[: len(data)]
            else "the file is truncated"
        )
        raise BackupDamaged(f"{name} is not a backup: {what}", "pass a file that was written by 'snapshot save'")
    _, version, _, head_bytes, state_bytes = _FRONT.unpack_from(data)
    if version != VERSION:
        raise _newer_release_error(f"{name} has backup format {version}, but this release reads format {VERSION}")
    expected = _FRONT.size + head_bytes + state_bytes + _DIGEST_BYTES
    if len(data) != expected:
        raise BackupDamaged(f"{name} is damaged: it has {len(data)} bytes, expected {expected}", _USE_ANOTHER_HINT)
    if hashlib.sha256(memoryview(data)[:-_DIGEST_BYTES]).digest() != data[-_DIGEST_BYTES:]:
        raise BackupDamaged(f"{name} is damaged: its checksum does not match", _USE_ANOTHER_HINT)
    try:
        backup_id, made_ms, node_id, index, term, members = _read_head(data[_FRONT.size : _FRONT.size + head_bytes])
    except ValueError as error:
        raise BackupDamaged(f"{name} is damaged: its header cannot be read ({error})", _USE_ANOTHER_HINT) from None
    state = data[_FRONT.size + head_bytes : -_DIGEST_BYTES]
    found = Backup(backup_id, made_ms, node_id, index, term, tuple(members), state)
    load(found.state, name)
    return found


def _read_head(head: bytes) -> list[Any]:
    """Decode the header, and raise ValueError if a field is invalid.

    The fields need validation because a correct checksum does not prove that tenure wrote the file.
    """
    fields = unpack(head)
    if type(fields) is not list or tuple(map(type, fields)) != (bytes, int, str, int, int, list):
        raise ValueError("the fields have the wrong number or types")
    backup_id, made_ms, node_id, index, term, members = fields
    if len(backup_id) != ID_BYTES or not all(0 <= number <= _NUMBER_MAX for number in (made_ms, index, term)):
        raise ValueError("a field is out of range")
    if not all(type(name) is str and name.isprintable() for name in (node_id, *members)):
        raise ValueError("a node id is not a printable string")
    return fields


def load(state: bytes, name: str) -> LeaseTable:
    """Load a snapshot into a new lease table.

    Raises:
        BackupDamaged: the snapshot is invalid.
        UsageError: the snapshot has a newer format level than this release supports.
    """
    table = LeaseTable()
    try:
        table.restore(state)
    except ValueError as error:
        raise BackupDamaged(
            f"{name}: its state cannot be loaded: {error}", "if a newer release wrote this backup, use that release"
        ) from None
    if table.level > FORMAT_LEVEL:
        raise _newer_release_error(
            f"{name} has format level {table.level}, but this release supports up to level {FORMAT_LEVEL}"
        )
    return table


def _newer_release_error(text: str) -> UsageError:
    return UsageError(text, "use the release that wrote the backup, or a newer one")


def describe(backup: Backup, size: int) -> dict[str, Any]:
    """Summarize a backup for display, with times in seconds. ``size`` is the file size in bytes."""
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
    """The initial state of every member of a restored group.

    It is deterministic, so each machine can compute it separately from the same backup and arguments.

    Attributes:
        cluster_id: the new group's id. It is a hash over the whole state, so the group rejects any node that was
            restored from a different backup or with different arguments.
        state: a snapshot of the lease table.
        index, term: the log position that the snapshot covers.
        members: the members' addresses, sorted.
        wait_ms: how long the new group waits before it grants leases.
    """

    cluster_id: bytes
    state: bytes
    index: int
    term: int
    members: tuple[str, ...]
    wait_ms: int


def new_group_state(backup: Backup, members: Sequence[str], longest_ms: int = 0) -> NewGroupState:
    """Build the initial state of a new group from a backup.

    Args:
        members: the addresses of all members of the new group.
        longest_ms: the longest lease time that an earlier holder may still be using, or 0 for the longest that was ever
            used. The leases in the backup are waited for in any case.

    Raises:
        UsageError: ``longest_ms`` is out of range.
    """
    if not 0 <= longest_ms <= LEASE_MAX_MS:
        raise UsageError(
            f"the longest lease time {longest_ms} ms is out of range", f"pass a value from 0 to {LEASE_MAX_MS} ms"
        )
    table = load(backup.state, "the backup")
    wait_ms = max(longest_ms, _longest_held_ms(table)) if longest_ms else table.longest_ms
    table.apply(batch_of(pack([int(Op.RESTORE), wait_ms]), table.epoch, 0))
    if wait_ms < table.longest_ms:
        table.shorten_grace_period(wait_ms)
    names = tuple(sorted(members))
    digest = hashlib.sha256(b"tenure group\n")
    digest.update(pack([backup.backup_id, list(names), longest_ms]))
    digest.update(hashlib.sha256(backup.state).digest())
    opening = restores.opening(table, backup.made_ms / 1000, digest.digest()[ID_BYTES:])
    table.apply(batch_of(opening, table.epoch, 0))
    if not restores.read(table).open:
        logger.warning(
            "backup.restore_not_recorded hint=record storage is full, so jobs cannot detect that writes may be lost"
        )
    # Every Raft log starts with a placeholder entry (index 1, term 0) that nodes never compare, so the snapshot must be
    # positioned after it.
    index = max(backup.index, 2)
    term = max(backup.term, 1)
    return NewGroupState(
        digest.digest()[:ID_BYTES], table.snapshot(), index, term, names, table.grants_from - table.time_ms
    )


def inherited_state(backup: Backup, member: str, cluster_id: bytes) -> NewGroupState:
    """Build the initial state of a new group from a state that includes every confirmed write.

    Only the cluster id changes. The leases stay, so each blocks its own name until it ends, as after a restart.
    """
    table = load(backup.state, "the log")
    table.replace_cluster_id(cluster_id)
    wait_ms = max(0, table.grants_from - table.time_ms)
    return NewGroupState(cluster_id, table.snapshot(), max(backup.index, 2), backup.term, (member,), wait_ms)


def _longest_held_ms(table: LeaseTable) -> int:
    """Return how long the table's leases can last, if their holders renewed them in writes that were lost."""
    longest_ms = 0
    after: tuple[bytes, int] | None = (b"", 0)
    while after is not None:
        rows, after = table.scan(b"", *after, _SCAN_ROWS, table.time_ms)
        for _, _, _, _, remaining_ms, _, lease_ms, *_ in rows:
            longest_ms = max(longest_ms, remaining_ms, lease_ms)
    return longest_ms
