"""State shared by all request handlers of a node, and helpers for deferred replies and linearizable reads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from tenure.cluster._table import LeaseTable
from tenure.cluster.platform.ports import Connection, Env, ReplicatedLog
from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op, Push
from tenure.cluster.protocol.status import NodeStatus
from tenure.cluster.server import replies
from tenure.cluster.server.batcher import Batcher
from tenure.cluster.server.cluster_time import ClusterClock
from tenure.cluster.server.connections import ClientConnection, ClientConnections
from tenure.cluster.server.watches.events import EventHistory
from tenure.cluster.server.watches.record_changes import RecordChanges

TICK = pack([int(Op.TICK)])

Responder = Callable[[bytes], None]
"""Sends the reply to one request."""
Handlers = dict[int, Callable[[Connection, list[Any], Responder], None]]


class ServerContext(ABC):
    """The base class of ``Server``, and the only part of it that request handlers use.

    Attributes:
        table: the lease table, which is the state machine of the log.
        events: the table's recent events.
        record_changes: recent record writes.
        cluster_clock: provides the timestamp of each batch.
        log: the replicated log.
        batcher: proposes operations and dispatches their replies.
        connections: the client connections.
        refused: the number of requests rejected as overloaded, by the name of the limit.
        handlers: additional request handlers by operation code, with which a replica manages its group.
        redirect: on a node that does not vote, the leader to which clients are sent.
        add_details: fills in the fields of STATUS that only operators and the health check need.
        on_poll: called with the address of each replica that asks for the status.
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
        self.handlers: Handlers = {}
        self.redirect = ""
        self.add_details: Callable[[NodeStatus], NodeStatus] = lambda status: status
        self.on_poll: Callable[[str], None] = lambda address: None

    @abstractmethod
    def status(self) -> NodeStatus:
        """Return the response to a STATUS request."""

    def owns_session(self, client_id: bytes, session: int) -> bool | None:
        """Return whether this client opened the session, or None if the session does not exist or has expired."""
        owner = self.table.session_owner(session)
        return None if owner is None else owner == client_id

    def not_leader(self) -> bytes:
        return replies.not_leader(self.redirect or self.log.leader, self.batcher.queue.epoch)

    def reply(self, number: int, rid: int, reply: bytes) -> None:
        """Send a reply on the connection with this number, if it is still open."""
        if replies.is_overloaded(reply):
            limit = unpack(reply)[1]
            self.refused[limit] = self.refused.get(limit, 0) + 1
        self.connections.write(number, replies.framed(rid, reply))

    def read(self, client: ClientConnection, rid: int, read: Callable[[], bytes | None]) -> bytes | None:
        """Do a linearizable read: immediately if a majority recently confirmed this leader, else through the log."""
        if self.log.has_fresh_majority():
            return read()
        self.read_after_log(client.number, rid, read)
        return None

    def read_after_log(self, number: int, rid: int, read: Callable[[], bytes | None]) -> None:
        """Commit a new log entry and then reply with ``read()``, so that the read sees all acknowledged writes."""

        def answer() -> None:
            reply = read() if self.batcher.serving else self.not_leader()
            if reply is not None:
                self.reply(number, rid, reply)

        def applied(reply: bytes) -> None:
            # Let the batcher call ``answer`` in time slices, because there may be many expensive reads waiting.
            if reply != replies.OK:
                self.reply(number, rid, reply)
            elif not self.batcher.after_batch(answer):
                self.reply(number, rid, replies.overloaded("REQUESTS_QUEUED_MAX"))

        if self.batcher.queue.takes(False):
            self.batcher.submit(TICK, applied)
        else:
            self.reply(number, rid, replies.overloaded("REQUESTS_QUEUED_MAX"))

    def notify_draining(self) -> None:
        """Tell this node's clients that the quorum depends on a node that is about to stop."""
        self.connections.broadcast(replies.push(int(Push.DRAINING)))
