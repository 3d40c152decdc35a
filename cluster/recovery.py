"""Data directories for a new raft group that begins with an earlier state: from a backup, or from a surviving node.

The group forms when all its nodes run, like every new one. Its id depends on the state, so that only nodes with the same state form it.
"""

from __future__ import annotations

from dataclasses import dataclass

from tenure.cluster import restores
from tenure.cluster._table import LeaseTable
from tenure.cluster.backup import ID_BYTES, Backup, NewGroupState
from tenure.cluster.platform.ports import Disk, Env
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft.config import SNAPSHOT_MAX_BYTES
from tenure.cluster.raft.formats import decode_member_list, decode_snapshot, encode_snapshot, is_member_list
from tenure.cluster.server.batcher import header_of
from tenure.cluster.storage import StorageDamaged
from tenure.cluster.storage.meta import PersistentState
from tenure.cluster.storage.offline import StoppedNodeData, begin_directory, read_directory
from tenure.core.errors import CoordinationError, UsageError


def write_directory(env: Env, directory: str, new: NewGroupState) -> None:
    """Make the data directory of a member of the new group. You may copy it until a node has started with it.

    Raises:
        UsageError: the directory is not empty, is in use, or cannot be used. Nothing was changed.
        CoordinationError: the disk failed or is full. Remove what was written.
    """
    data = encode_snapshot(new.index, new.term, new.members, new.state)[:]
    if len(data) > SNAPSHOT_MAX_BYTES:
        raise UsageError(
            f"the state has {len(data)} bytes, more than SNAPSHOT_MAX_BYTES", "It cannot be sent to other nodes"
        )
    state = PersistentState(
        term=new.term,
        cluster_id=new.cluster_id,
        formed=dict.fromkeys(new.members, b""),
    )
    begin_directory(env, directory, state, (new.index, new.term, data))


@dataclass(frozen=True, slots=True)
class Survivor:
    """The data of a surviving node.

    Attributes:
        backup: the state after the whole log, and the members that this node knew.
        last_term: the term of the last entry. The survivor with the greatest (``last_term``, index) has the most.
        covered: a majority had the log up to this index. Later entries may never have been acknowledged.
    """

    backup: Backup
    last_term: int
    covered: int


def survey(env: Env, disk: Disk, directory: str, node_id: str) -> Survivor:
    """Read the data directory of a stopped node, without changing it.

    Raises:
        UsageError: no node of a raft group has used the directory.
        StorageDamaged: a file is damaged.
        CoordinationError: the disk failed, or the log is of a newer release.
    """
    remains = read_directory(disk, directory)
    table, members, covered = _begin_state(remains, directory)
    last, last_term = covered, remains.snapshot[1] if remains.snapshot else 0
    for command, index, term in remains.entries:
        if index > covered:
            if is_member_list(command):
                members = _read_members(index, command, directory)
            else:
                _apply(table, command, directory)
            last, last_term = index, term
    # The node may have been stopped or cut off long before this recovery.
    made_ms = min(int(env.wall() * 1000), restores.last_write_ms(table))
    backup = Backup(env.entropy(ID_BYTES), made_ms, node_id, last, remains.state.term, members, table.snapshot())
    return Survivor(backup, last_term, covered)


def _begin_state(remains: StoppedNodeData, directory: str) -> tuple[LeaseTable, tuple[str, ...], int]:
    """Return the snapshot's state, the members, and the snapshot's index."""
    table, members = LeaseTable(), tuple(sorted(remains.state.formed))
    if remains.snapshot is None:
        return table, members, 0
    index, _, data = remains.snapshot
    try:
        content = decode_snapshot(data)
        table.restore(content.state)
    except ValueError as error:
        raise StorageDamaged(f"snapshot of index {index}", 0, str(error)).within(directory) from None
    return table, tuple(sorted(content.members)), index


def _read_members(index: int, command: bytes, directory: str) -> tuple[str, ...]:
    try:
        return decode_member_list(index, command).names
    except ValueError as error:
        raise CoordinationError(
            f"the log in {directory!r}: {error}", "Use the release that the node ran, or a newer one"
        ) from None


def _apply(table: LeaseTable, command: bytes, directory: str) -> None:
    # The engine's own entries have one byte. An entry that a snapshot replaced has none.
    if len(command) < 2:
        return
    level = max(header_of(command)[0], table.level)
    if level > FORMAT_LEVEL:
        raise CoordinationError(
            f"the log in {directory!r} has batches of format level {level}, this release knows {FORMAT_LEVEL}",
            "Use the release that the node ran, or a newer one",
        )
    table.apply(command)
