"""Settings of a Raft node, and size limits for the messages it sends."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.core.limits import ELECTION_TIMEOUT_S
from tenure.runtime.errors import UsageError

ENTRY_MAX_BYTES: Final = 4 << 20
"""Maximum size of one command. The server's largest batch is BATCH_MAX_BYTES plus one operation."""

APPEND_MAX_BYTES: Final = 1 << 20
"""An append message is full once its commands reach this size.

The last command may exceed the limit, and the message still fits in PEER_FRAME_MAX_BYTES.
"""

APPEND_MAX_ENTRIES: Final = 512
APPENDS_IN_FLIGHT_MAX: Final = 16
"""Maximum number of unacknowledged appends per follower, which limits the memory used for a slow follower."""

PIECE_BYTES: Final = 256 << 10
"""Size of the chunks in which a snapshot is sent to a follower."""

PIECES_IN_FLIGHT_MAX: Final = 8
SNAPSHOT_MAX_BYTES: Final = 4 << 30

APPLY_SLICE_BYTES: Final = 1 << 20
"""Yield to the event loop after applying this many bytes, because a restart can commit the whole log in one step."""

HEARTBEATS_PER_TIMEOUT: Final = 4
"""The leader sends this many heartbeats per election timeout, so that a late one does not cause an election."""

HEARTBEAT_MAX_S: Final = 0.25
"""The responses also tell the leader which members are healthy, which must not take longer with a long timeout."""

COMPACT_BYTES: Final = 64 << 20
TAIL_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Settings of one Raft node.

    Attributes:
        node_id: this node's advertised address.
        peers: the advertised addresses of the other members.
        single: whether this is a single-node Raft group. Must be set if there are no peers.
        election_min_s: the configured election timeout. A follower starts an election if it receives nothing from the
            leader for a random time between this and ``election_max_s``.
        compact_bytes: the log is compacted after it has grown by this many bytes.
        tail_bytes: how much of the log to keep after compaction, for followers that are slightly behind.
        ephemeral: keep nothing on disk, so that the node starts without data every time.
        forms: whether this node may form a new group. If not, it needs no peers, and waits for a leader to dial it.
    """

    node_id: str
    peers: tuple[str, ...] = ()
    single: bool = False
    election_min_s: float = ELECTION_TIMEOUT_S
    compact_bytes: int = COMPACT_BYTES
    tail_bytes: int = TAIL_BYTES
    ephemeral: bool = False
    forms: bool = True

    def __post_init__(self) -> None:
        if self.forms and not self.peers and not self.single:
            raise UsageError(
                f"Raft node {self.node_id} has no peers",
                "list the other members as peers, or set single to run a single-node Raft group",
            )
        if self.peers and self.single:
            raise UsageError(
                f"Raft node {self.node_id} has both single and peers set",
                "set single for a single-node Raft group, or peers for a larger one",
            )
        if self.node_id in self.peers or len(set(self.peers)) != len(self.peers):
            raise UsageError(
                f"the peers of Raft node {self.node_id} contain a duplicate or the node itself: {list(self.peers)}",
                "list each of the other members exactly once",
            )
        if not 0 <= self.tail_bytes < self.compact_bytes:
            raise UsageError(
                f"tail_bytes must be at least 0 and smaller than compact_bytes ({self.compact_bytes}), "
                f"got {self.tail_bytes}",
                "",
            )

    @property
    def election_max_s(self) -> float:
        return 2 * self.election_min_s

    @property
    def heartbeat_s(self) -> float:
        """The maximum interval between two messages from the leader to a follower."""
        return min(HEARTBEAT_MAX_S, self.election_min_s / HEARTBEATS_PER_TIMEOUT)

    @property
    def members(self) -> tuple[str, ...]:
        """The sorted ids of all configured members.

        Nodes only form a group if they all have the same list. After that, membership is defined by the log.
        """
        return tuple(sorted((self.node_id, *self.peers)))
