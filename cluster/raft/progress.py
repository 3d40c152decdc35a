"""What a node knows of each other member: its connection and, at the raft leader, how far its log agrees."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from tenure.cluster._peer import PeerFields, SendingClockFields
from tenure.cluster.platform.ports import Hello
from tenure.cluster.raft.pysyncobj_engine import Member


@dataclass(slots=True)
class Outgoing:
    """A snapshot to send, shared by all followers that need it."""

    index: int
    term: int
    crc: int
    data: bytes


@dataclass(slots=True)
class Transfer:
    """One follower's progress through a snapshot.

    Attributes:
        sent: bytes given to the connection.
        had: bytes that the follower has confirmed. Nothing is sent before it was asked.
    """

    snapshot: Outgoing
    sent: int = 0
    had: int = 0


class Peer(PeerFields):
    """Another member, or a node that joins or leaves.

    Attributes:
        hello: its last handshake; None if it never connected.
        connected_at: when the current connection began, on this node's clock.

        While this node leads:
        next: index of the first entry that was not sent.
        match: its log is known to agree, durably, up to this index.
        had: the same over an earlier connection. Sending resumes there.
        voter: whether its acknowledgements count. Those of a node that still catches up do not.
        open: it takes appends: it is connected and needs no snapshot.
        in_flight: last indexes of the appends with entries that it has not answered.
        loading: entries are being read from disk for it.
        sent_at: when the last append or piece was sent.
        answered: when the latest message that it has answered was sent.
        restarted: when sending last restarted after a refusal. Refusals of earlier appends are out of date.
        transfer: the snapshot that it is being sent.
        admission: the index that it must reach to become a member; 0 if none was set on this connection in this term.
    """

    __slots__ = ("admission", "had", "hello", "loading", "restarted")

    def __init__(self, peer_id: str) -> None:
        self.id = peer_id
        self.node = Member(peer_id)
        self.connected = False
        self.connected_at = -inf
        self.hello: Hello | None = None
        self.in_flight: deque[int] = deque()
        self.sent_at = -inf
        self.loading = False
        self.begin(1)

    def begin(self, last_index: int) -> None:
        """Forget all progress: this node begins to lead, or the peer is another incarnation."""
        self.match = self.had = 0
        self.voter = False
        self.answered = -inf
        self.next = last_index + 1
        self.reconnect()

    def reconnect(self) -> None:
        """The connection began or ended: what was in flight is lost or will not be answered."""
        self.had = self.match or self.had
        if self.had:
            self.next = self.had + 1
        self.open = self.connected
        self.in_flight.clear()
        self.restarted = -inf
        self.transfer: Transfer | None = None
        self.admission = 0

    def matches(self, index: int) -> None:
        """The follower's log is known to agree up to ``index``."""
        self.match = index
        in_flight = self.in_flight
        while in_flight and in_flight[0] <= index:
            in_flight.popleft()
        if self.transfer is not None and self.transfer.snapshot.index <= index:
            self.transfer = None
            self.open = self.connected


class SendingClock(SendingClockFields):
    """Timestamps of the leader's messages. They never go back: receivers drop what was sent earlier than the last message."""

    __slots__ = ("_clock", "last")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.last = -inf

    def now(self) -> float:
        now = self._clock()
        if now < self.last:
            return self.last
        self.last = now
        return now

    def after(self, at: float) -> float:
        """Now, and later than ``at``, even on a clock that stands still."""
        self.last = max(self.now(), at + 1e-6)
        return self.last
