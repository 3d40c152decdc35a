"""The messages between raft nodes: msgpack arrays, one per frame. The first element is the kind.

``ext/cluster/_peer.pyx`` checks the types of the fields when it reads a message.

Every message carries its sender's term. ``sent`` is the leader's clock when it sent an append or a piece, and the answer repeats it. So a
leader knows how old an answer is, and whether it belongs to this connection.
"""

from __future__ import annotations

from typing import Any, Final

from tenure.cluster._peer import ack_frame, append_frame, decode
from tenure.cluster.protocol.codec import pack

__all__ = ["ack_frame", "append_frame", "decode", "encode"]

APPEND: Final = 1
"""``[1, term, sent, prev_index, prev_term, commit, [[term, command], …]]``: the leader's entries after ``prev_index``."""
ACK: Final = 2
"""``[2, term, sent, index, agreed, voter]``. Agreed: the logs agree up to ``index``, durably. Else: resume after ``index``."""
PIECE: Final = 3
"""``[3, term, sent, commit, index, index_term, size, crc, offset, data]``: a part of the snapshot that the four numbers identify.
Without data it asks how much has arrived."""
PIECE_ACK: Final = 4
"""``[4, term, sent, index, crc, have, voter]``: ``have`` bytes of that snapshot have arrived."""
REQUEST_VOTE: Final = 5
"""``[5, term, last_index, last_term, forced]``. Forced: the leader asked this node to stand for election."""
VOTE: Final = 6
"""``[6, term]``"""
TIMEOUT_NOW: Final = 7
"""``[7, term]``: the leader asks this node to stand for election at once."""
PRE_VOTE: Final = 8
"""``[8, term, round, last_index, last_term]``: would you vote for me in a later term?"""
PRE_GRANT: Final = 9
"""``[9, term, round]``: yes."""
ADMIT: Final = 10
"""``[10, term, index]``: you are a member when you have everything up to ``index``, committed."""
LEADER_ENDED: Final = 11
"""``[11, term]``: the process that led in this term has ended."""

FROM_LEADER: Final = frozenset({APPEND, PIECE})
ANSWERS: Final = frozenset({ACK, PIECE_ACK})
SENT: Final = 2
"""The position of ``sent`` in all of these."""


def encode(*message: Any) -> bytes:
    return pack(message)
