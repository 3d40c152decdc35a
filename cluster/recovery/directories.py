"""Creates the data directories of a new Raft group from a backup, or from the data of a surviving node.

Like any new group, the restored group forms once all its nodes are running. Its cluster id is derived from the state,
so only nodes with identical state can form it.
"""

from __future__ import annotations

from dataclasses import dataclass

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform.ports import Disk, Env
from tenure.cluster.protocol.batches import header_of
from tenure.cluster.protocol.limits import FORMAT_LEVEL
from tenure.cluster.raft.config import SNAPSHOT_MAX_BYTES
from tenure.cluster.raft.formats import MemberList, decode_member_list, decode_snapshot, encode_snapshot, is_member_list
from tenure.cluster.recovery import restores
from tenure.cluster.recovery.backup import ID_BYTES, Backup, NewGroupState
from tenure.cluster.storage import Storage, UnknownFormat
from tenure.cluster.storage.meta import PersistentState
from tenure.cluster.storage.offline import StoppedNodeData, begin_directory, read_directory
from tenure.runtime.errors import CoordinationError, UsageError


def write_directory(env: Env, directory: str, new: NewGroupState) -> None:
    """Create the data directory for a member of the new group. It can be copied until a node has started on it.

    Raises:
        UsageError: the directory is not empty, is in use, or cannot be used. Nothing was changed.
        CoordinationError: the disk failed or is full. The partly written directory must be deleted by hand.
    """
    data = encode_snapshot(new.index, new.term, new.members, new.state)[:]
    if len(data) > SNAPSHOT_MAX_BYTES:
        raise UsageError(
            f"the state has {len(data)} bytes, but the limit is {SNAPSHOT_MAX_BYTES} (SNAPSHOT_MAX_BYTES)",
            "a state this large cannot be sent to other nodes; use a smaller backup",
        )
    state = PersistentState(
        term=new.term,
        cluster_id=new.cluster_id,
        formed=dict.fromkeys(new.members, b""),
    )
    begin_directory(env, directory, state, (new.index, new.term, data))


@dataclass(frozen=True, slots=True)
class SurvivingData:
    """The data read from a surviving node.

    Attributes:
        backup: the state after applying the node's whole log, and the members that the node knew of.
        last_term: the term of the last log entry. The survivor with the highest (``last_term``, index) has the most
            recent data.
        covered: the log is known to be committed up to this index. Later entries may never have been acknowledged.
    """

    backup: Backup
    last_term: int
    covered: int


def read_surviving_data(env: Env, disk: Disk, directory: str, node_id: str) -> SurvivingData:
    """Read the data directory of a stopped node, without modifying it.

    Raises:
        UsageError: the directory has never been used by a member of a Raft group.
        StorageDamaged: a file is damaged.
        CoordinationError: the disk failed, or the log was written by a newer release.
    """
    return survivor_of(env, read_directory(disk, directory), directory, node_id)


def survivor_of(env: Env, node_data: StoppedNodeData, directory: str, node_id: str) -> SurvivingData:
    """Apply a node's whole log to its snapshot. Raises the same errors as ``read_surviving_data``."""
    table, members, covered = _initial_state(node_data, directory)
    last = covered
    last_term = node_data.snapshot[1] if node_data.snapshot else 0
    for command, index, term in node_data.entries:
        if index > covered:
            if is_member_list(command):
                members = _read_members(index, command, directory)
            else:
                _apply(table, command, directory)
            last = index
            last_term = term
    # Date the backup by its last write, because the node may have been stopped or partitioned long before this
    # recovery.
    made_ms = min(int(env.wall() * 1000), restores.last_write_ms(table))
    backup = Backup(env.entropy(ID_BYTES), made_ms, node_id, last, node_data.state.term, members, table.snapshot())
    return SurvivingData(backup, last_term, covered)


def member_lists(storage: Storage) -> list[MemberList]:
    """Return the member lists in a storage on which no node runs, oldest first."""
    base = MemberList(0, tuple(sorted(storage.meta.formed)))
    if (snapshot := storage.snapshots.open_latest()) is not None:
        base = decode_snapshot(snapshot.block_at(0).data).member_list
    later = [
        decode_member_list(index, command)
        for command, index, _ in storage.journal.in_memory()
        if index > base.index and is_member_list(command)
    ]
    return [base, *later]


def _initial_state(node_data: StoppedNodeData, directory: str) -> tuple[LeaseTable, tuple[str, ...], int]:
    """Return the snapshot's state, the members, and the snapshot's index."""
    table = LeaseTable()
    members = tuple(sorted(node_data.state.formed))
    if node_data.snapshot is None:
        return table, members, 0
    index, _, data = node_data.snapshot
    try:
        content = decode_snapshot(data)
        table.restore(content.state)
    except ValueError as error:
        raise UnknownFormat(f"snapshot of index {index}", 0, str(error)).within(directory) from None
    return table, tuple(sorted(content.members)), index


def _read_members(index: int, command: bytes, directory: str) -> tuple[str, ...]:
    try:
        return decode_member_list(index, command).names
    except ValueError as error:
        raise CoordinationError(
            f"cannot read the log in {directory!r}: {error}", "use the release that the node ran, or a newer one"
        ) from None


def _apply(table: LeaseTable, command: bytes, directory: str) -> None:
    # Skip Raft's internal entries, which have one byte, and entries replaced by a snapshot, which are empty.
    if len(command) < 2:
        return
    level = max(header_of(command)[0], table.level)
    if level > FORMAT_LEVEL:
        raise CoordinationError(
            f"the log in {directory!r} has entries of format level {level}, "
            f"but this release supports up to level {FORMAT_LEVEL}",
            "use the release that the node ran, or a newer one",
        )
    table.apply(command)
