"""The state that all request handlers of a node share, and the two ways to answer a request later."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform.ports import Env, ReplicatedLog
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op
from tenure.cluster.server import replies
from tenure.cluster.server.batcher import Batcher
from tenure.cluster.server.cluster_time import ClusterClock
from tenure.cluster.server.connections import ClientConnection, ClientConnections
from tenure.cluster.server.events import EventHistory
from tenure.cluster.server.record_changes import RecordChanges

TICK = pack([int(Op.TICK)])


class ServerContext(ABC):
    """Base of the server. Handlers see this part of it only.

    Attributes:
        table: the state machine, driven by the log.
        events: the newest events of the table.
        record_changes: the newest writes of records.
        cluster_clock: gives each batch its stamp.
        log: the replicated log.
        batcher: proposes operations and hands out their replies.
        connections: the clients.
        refused: by limit, how many requests were refused because it was reached.
    """

    log: ReplicatedLog
    batcher: Batcher
    connections: ClientConnections

    def __init__(self, env: Env) -> None:
        self.env = env
        self.table = LeaseTable(seed=int.from_bytes(env.entropy(8), "big"))
        self.events = EventHistory(self.table.next_event)
        self.record_changes = RecordChanges(self.table)
        self.cluster_clock = ClusterClock(env.clock)
        self.refused: dict[str, int] = {}

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """The answer to STATUS."""

    def owns_session(self, client_id: bytes, session: int) -> bool | None:
        """Whether this client opened the session. None if the session is not live: then the table answers."""
        owner = self.table.session_owner(session)
        return None if owner is None else owner == client_id

    def not_leader(self) -> bytes:
        return replies.not_leader(self.log.leader, self.batcher.queue.epoch)

    def reply(self, number: int, rid: int, reply: bytes) -> None:
        """Answer a request of the connection with this number, if the connection still exists."""
        if replies.is_overloaded(reply):
            limit = unpack(reply)[1]
            self.refused[limit] = self.refused.get(limit, 0) + 1
        self.connections.write(number, replies.framed(rid, reply))

    def read(self, client: ClientConnection, rid: int, read: Callable[[], bytes | None]) -> bytes | None:
        """A linearizable read: at once if a majority has just confirmed this raft leader, through the log otherwise."""
        if self.log.has_fresh_majority():
            return read()
        self.read_after_log(client.number, rid, read)
        return None

    def read_after_log(self, number: int, rid: int, read: Callable[[], bytes | None]) -> None:
        """Reply with ``read()`` after an entry that is proposed now: it sees all that was acknowledged before the request."""

        def answer() -> None:
            reply = read() if self.batcher.serving else self.not_leader()
            if reply is not None:
                self.reply(number, rid, reply)

        def applied(reply: bytes) -> None:
            # ``read`` may be expensive, and a thousand clients may have asked: the batcher calls ``answer`` in time slices.
            if reply != replies.OK:
                self.reply(number, rid, reply)
            elif not self.batcher.after_flight(answer):
                self.reply(number, rid, replies.overloaded("REQUESTS_QUEUED_MAX"))

        if self.batcher.queue.takes(False):
            self.batcher.submit(TICK, applied)
        else:
            self.reply(number, rid, replies.overloaded("REQUESTS_QUEUED_MAX"))
