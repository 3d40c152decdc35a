"""Downloads a backup in chunks."""

from __future__ import annotations

from tenure.cluster.client import replies
from tenure.cluster.client.backend import RaftBackend
from tenure.cluster.client.operations import Operation
from tenure.cluster.client.replies import Reply
from tenure.cluster.protocol.codes import Op

Piece = tuple[bytes, int, int, bytes]


def fetch_backup(backend: RaftBackend, *, any_node: bool, timeout_s: float) -> bytes:
    """Download a backup, blocking until it is complete. This requires the admin role.

    Args:
        any_node: accept a backup from any node, even though its state may be stale. If false, download it from the Raft
            leader.
        timeout_s: the timeout for each chunk. With many leases, the node takes a while to produce the first chunk.

    Raises:
        UsageError: the client does not have the admin role.
        Unavailable, ProtocolError: the download failed. Nothing was changed.
    """
    made = b""
    data = bytearray()
    while True:
        next_piece = Operation("snapshot save", (int(Op.BACKUP), made, len(data)), _piece, anywhere=any_node)
        backup_id, size, offset, piece = backend.run(backend.request(next_piece, timeout_s))
        if backup_id != made or offset != len(data):
            # The chunk belongs to another backup, because a different node replied or this node discarded the first
            # one. Start over.
            made = backup_id
            data = bytearray()
            if offset:
                continue
        data += piece
        if len(data) >= size:
            return bytes(data)


def _piece(reply: Reply) -> Piece:
    backup_id = reply[1]
    piece = reply[4]
    if type(backup_id) is not bytes or type(piece) is not bytes:
        raise ValueError("malformed backup chunk")
    size = replies.number(reply, 2)
    offset = replies.number(reply, 3)
    if not piece or offset + len(piece) > size:
        raise ValueError("the chunk is empty or extends past the end of the backup")
    return backup_id, size, offset, piece
