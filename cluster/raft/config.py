"""The settings of a raft node, and the limits of what it sends."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tenure.cluster.protocol.limits import ELECTION_TIMEOUT_MAX_S, ELECTION_TIMEOUT_MIN_S, HEARTBEAT_S
from tenure.core.errors import UsageError

ENTRY_MAX_BYTES: Final = 4 << 20
"""One command. A batch of the server is at most BATCH_MAX_BYTES and one operation."""

APPEND_MAX_BYTES: Final = 1 << 20
"""An append is full when its commands reach this size. So it has at most this and one more command, which fits into
PEER_FRAME_MAX_BYTES."""

APPEND_MAX_ENTRIES: Final = 512
APPENDS_IN_FLIGHT_MAX: Final = 16
"""Unanswered appends per follower. With APPEND_MAX_BYTES this limits the memory that a slow follower costs."""

PIECE_BYTES: Final = 256 << 10
PIECES_IN_FLIGHT_MAX: Final = 8
SNAPSHOT_MAX_BYTES: Final = 4 << 30

APPLY_SLICE_BYTES: Final = 1 << 20
"""Commands that are applied before the event loop runs again. After a restart a whole log may become committed at once."""

COMPACT_BYTES: Final = 64 << 20
TAIL_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Settings of one raft node.

    Attributes:
        node_id: this node's advertised address.
        peers: the other members' advertised addresses.
        single: a raft group of one. Required if there are no peers.
        election_min_s, election_max_s: a follower that hears no leader for a random time between the two stands for election.
        heartbeat_s: a leader sends something to each follower at least this often.
        compact_bytes: the log is compacted when it has grown by this much.
        tail_bytes: this much of the log is kept before a snapshot, for followers that are slightly behind.
        ephemeral: nothing is kept on disk; each start is a new incarnation.
    """

    node_id: str
    peers: tuple[str, ...] = ()
    single: bool = False
    election_min_s: float = ELECTION_TIMEOUT_MIN_S
    election_max_s: float = ELECTION_TIMEOUT_MAX_S
    heartbeat_s: float = HEARTBEAT_S
    compact_bytes: int = COMPACT_BYTES
    tail_bytes: int = TAIL_BYTES
    ephemeral: bool = False

    def __post_init__(self) -> None:
        if not self.peers and not self.single:
            raise UsageError(
                f"raft node {self.node_id} has no peers", "name the peers, or set single for a raft group of one"
            )
        if self.peers and self.single:
            raise UsageError(f"raft node {self.node_id} is single and has peers", "leave one of the two out")
        if self.node_id in self.peers or len(set(self.peers)) != len(self.peers):
            raise UsageError(
                f"raft node {self.node_id}: peers {list(self.peers)} repeat a member", "name every other member once"
            )
        if not 0 < self.heartbeat_s * 3 < self.election_min_s < self.election_max_s:
            raise UsageError(
                f"election timeout {self.election_min_s:g} to {self.election_max_s:g} s does not fit a heartbeat of {self.heartbeat_s:g} s",
                "the shortest must be more than three heartbeats and less than the longest",
            )
        if not 0 <= self.tail_bytes < self.compact_bytes:
            raise UsageError(
                f"a tail of {self.tail_bytes} bytes must be smaller than compact_bytes {self.compact_bytes}", ""
            )

    @property
    def members(self) -> tuple[str, ...]:
        """The ids of all configured members, sorted. Nodes form a group only if these agree. Later the log says who the members are."""
        return tuple(sorted((self.node_id, *self.peers)))
