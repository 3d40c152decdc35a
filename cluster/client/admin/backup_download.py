"""Downloads a backup, piece by piece."""

from __future__ import annotations

from tenure.cluster.client import replies
from tenure.cluster.client.backend import raft_of
from tenure.cluster.client.operations import Operation
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op
from tenure.core.coordinator import Coordinator

Piece = tuple[bytes, int, int, bytes]


def fetch_backup(coordinator: Coordinator, *, any_node: bool, timeout_s: float) -> bytes:
    """Download a backup; blocks. Needs the admin role.

    Args:
        any_node: take it from any node, whose state may be behind. Otherwise from the raft leader.
        timeout_s: for each piece. With many leases, the node needs a while to make the first one.

    Raises:
        UsageError: not the admin role.
        Unavailable, ProtocolError: nothing was changed.
    """
    backend, made, data = raft_of(coordinator), b"", bytearray()
    while True:
        next_piece = Operation("snapshot save", (int(Op.BACKUP), made, len(data)), _piece, anywhere=any_node)
        backup_id, size, offset, piece = backend.run(backend.request(next_piece, timeout_s))
        if backup_id != made or offset != len(data):
            # Another node answers, or this one has forgotten the backup. Start again.
            made, data = backup_id, bytearray()
            if offset:
                continue
        data += piece
        if len(data) >= size:
            return bytes(data)


def _piece(reply: Reply) -> Piece:
    backup_id, piece = reply[1], reply[4]
    if type(backup_id) is not bytes or type(piece) is not bytes:
        raise ValueError("not a piece of a backup")
    size, offset = replies.number(reply, 2), replies.number(reply, 3)
    if not piece or offset + len(piece) > size:
        raise ValueError("a piece that is nowhere in its backup")
    return backup_id, size, offset, piece
