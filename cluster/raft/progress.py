"""Per-peer state: the connection and, on the Raft leader, the replication progress."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from tenure.cluster._peer import PeerFields, SendingClockFields
from tenure.cluster.platform.ports import Hello
from tenure.cluster.raft.pysyncobj_engine import Member
from tenure.cluster.raft.stalls import Stall
from tenure.cluster.storage.snapshots import SnapshotBlock, StoredSnapshot


@dataclass(slots=True)
class Outgoing:
    """A snapshot to send, shared by all followers that need it. ``first`` is its first block."""

    stored: StoredSnapshot
    crc: int
    first: SnapshotBlock

    @property
    def index(self) -> int:
        return self.stored.index


@dataclass(slots=True)
class Transfer:
    """Progress of a snapshot transfer to one follower.

    Attributes:
        block: the part of the snapshot that is in memory.
        reading: whether another block is being read from disk.
        sent: the number of bytes written to the connection.
        had: the number of bytes that the follower has confirmed. The transfer waits for its first report.
    """

    snapshot: Outgoing
    block: SnapshotBlock
    reading: bool = False
    sent: int = 0
    had: int = 0


class Peer(PeerFields):
    """Another member of the group, or a node that is joining or leaving.

    The attributes from ``next`` on are only used while this node is the leader.

    Attributes:
        hello: the peer's last handshake, or None if it has never connected.
        connected_at: when the current connection was opened, on this node's clock.
        lost_at: when the last connection closed, or when this node first heard of the peer.
        next: the index of the next entry to send (nextIndex in the Raft paper).
        match: the index up to which the peer's log is known to match and be durable (matchIndex).
        had: the match index on an earlier connection. Replication resumes from there.
        voter: whether the peer's acknowledgments count. False while it is still catching up.
        open: whether the peer can receive appends, meaning that it is connected and needs no snapshot.
        in_flight: the last index of each unacknowledged append, excluding heartbeats.
        loading: whether entries are being read from disk for this peer.
        sent_at: when the last append or snapshot chunk was sent.
        answered: the send time of the latest message that the peer responded to.
        restarted: when replication was last rewound after a rejection. Rejections of older appends are ignored.
        transfer: the snapshot transfer in progress, if any.
        admission: the index that the peer must reach to join, or 0 if none was set for this connection and term.
        stall: measures how long the peer has not kept up.
    """

    __slots__ = ("admission", "had", "hello", "loading", "lost_at", "restarted", "stall")

    def __init__(self, peer_id: str) -> None:
        self.id = peer_id
        self.node = Member(peer_id)
        self.connected = False
        self.connected_at = self.lost_at = -inf
        self.hello: Hello | None = None
        self.in_flight: deque[int] = deque()
        self.sent_at = -inf
        self.loading = False
        self.begin(1)

    def begin(self, last_index: int) -> None:
        """Reset all progress, because this node became the leader or the peer is new or has lost its data."""
        self.match = self.had = 0
        self.stall = Stall()
        self.voter = False
        self.answered = -inf
        self.next = last_index + 1
        self.reconnect()

    def reconnect(self) -> None:
        """Discard the in-flight state after the connection was opened or closed."""
        self.had = self.match or self.had
        if self.had:
            self.next = self.had + 1
        self.open = self.connected
        self.in_flight.clear()
        self.restarted = -inf
        self.transfer: Transfer | None = None
        self.admission = 0

    def matches(self, index: int) -> None:
        """Record that the follower's log matches up to ``index``.

        Has a compiled twin in ``ext/cluster/_fast_path.pxi``.
        """
        self.match = index
        in_flight = self.in_flight
        while in_flight and in_flight[0] <= index:
            in_flight.popleft()
        if self.transfer is not None and self.transfer.snapshot.index <= index:
            self.transfer = None
            self.open = self.connected


class SendingClock(SendingClockFields):
    """Timestamps for the leader's messages. They never decrease, because followers drop out-of-order messages."""

    __slots__ = ("_clock", "last")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.last = -inf

    def now(self) -> float:
        """Has a compiled twin in ``ext/cluster/_fast_path.pxi``."""
        now = self._clock()
        if now < self.last:
            return self.last
        self.last = now
        return now

    def after(self, at: float) -> float:
        """Return the current time, adjusted to be strictly later than ``at`` even if the clock has not advanced."""
        self.last = max(self.now(), at + 1e-6)
        return self.last
