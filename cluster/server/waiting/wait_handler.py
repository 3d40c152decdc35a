"""Handles acquire requests that wait for a lease, and keeps other requests from jumping the queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from tenure.cluster.protocol.codec import pack, unpack
from tenure.cluster.protocol.codes import Op, Status
from tenure.cluster.protocol.limits import (
    REFUSALS_QUEUED_MAX_BYTES,
    WAITER_SILENCE_MAX_S,
    WAITERS_MAX,
    WAITERS_MAX_BYTES,
)
from tenure.cluster.protocol.operations import arguments_of
from tenure.cluster.server import replies
from tenure.cluster.server.batcher import Answered
from tenure.cluster.server.connections import ClientConnection
from tenure.cluster.server.context import ServerContext
from tenure.cluster.server.waiting.wait_queues import QueuedAcquire, WaitQueues
from tenure.core.limits import MAX_LEADERS_MAX

TICK_S = 0.001


class WaitHandler:
    """Handles WAIT requests, and tells the wait queues when a waiting client can try to acquire its lock.

    Attributes:
        queues: the waiters for each name.
    """

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self.queues = WaitQueues(context.env, self, context.batcher.queue.waited)
        # Acquisitions that were submitted and have no reply yet, including those whose connection has closed.
        self._pending: Counter[bytes] = Counter()
        self._undecided_bytes = 0

    def stop_serving(self, refusal: bytes) -> None:
        """Redirect waiting clients to the next Raft leader. The batcher replies to requests already submitted."""
        for waiter in self.queues.drain():
            if not waiter.proposed:
                self._context.reply(waiter.number, waiter.rid, refusal)

    def wait(self, client: ClientConnection, rid: int, operation: list[Any]) -> bytes | None:
        _, wait_ms, acquisition = operation
        given = arguments_of(acquisition)
        acq_id = given["acq_id"]
        names = tuple(given["names"]) if "names" in given else (given["name"],)
        packed = pack(acquisition)
        if len(set(names)) != len(names):
            return replies.bad_request("the list of names contains a duplicate")
        if self.holds(acq_id, names):
            # This is a retry of an acquisition whose reply was lost. It must skip the queue, because the other waiters
            # are waiting for this same lease.
            return self._repeat_grant(client.number, rid, acq_id, packed, waits=True)
        if self.queues.count >= WAITERS_MAX:
            return replies.overloaded("WAITERS_MAX")
        if self.queues.weight >= WAITERS_MAX_BYTES:
            return replies.overloaded("WAITERS_MAX_BYTES")
        if self.queues.of(client.number, acq_id) is not None:
            return replies.bad_request("an acquisition with this id is already waiting")
        until = self._context.env.clock() + min(wait_ms, 1 << 40) / 1000.0
        # Clamp ``max_leaders`` so that it is safe to use in table queries. An out-of-range value is still rejected when
        # the acquisition is proposed.
        limit = min(given["max_leaders"], MAX_LEADERS_MAX)
        client_id = client.connection.hello.incarnation
        waiter = QueuedAcquire(
            client.number, rid, acq_id, names, limit, packed, until, client_id=client_id, node_id=given["node_id"]
        )
        self.queues.arrive(waiter)
        overloaded = None if waiter.proposed else self._after_batch(lambda: self._check_earlier_attempt(waiter))
        if overloaded is not None:
            self.queues.remove(waiter)
        return overloaded

    def submit(self, acq_id: bytes, operation: bytes, answered: Answered) -> None:
        """Propose an acquisition. Unlike on the fast path, it is proposed even if its connection closes first."""

        def decided(reply: bytes) -> None:
            self._pending[acq_id] -= 1
            if not self._pending[acq_id]:
                del self._pending[acq_id]
            answered(reply)

        self._pending[acq_id] += 1
        self._context.batcher.submit(operation, decided)

    def _repeat_grant(
        self, number: int, rid: int, acq_id: bytes, operation: bytes, *, waits: bool = False
    ) -> bytes | None:
        """Resubmit an acquisition that already holds its lease, so that the table returns the grant again.

        If ``waits`` is true and the lease has ended in the meantime, the client is told to retry.
        """
        if not self._context.batcher.queue.takes(False):
            return replies.overloaded("REQUESTS_QUEUED_MAX")

        def answered(reply: bytes) -> None:
            # Another client may hold the lock by now, for example if ``_return_grant`` was just releasing the lease.
            ended = waits and unpack(reply)[0] == Status.HELD
            self._context.reply(number, rid, replies.WRONG_EPOCH if ended else reply)

        self.submit(acq_id, operation, answered)
        return None

    def _check_earlier_attempt(self, waiter: QueuedAcquire) -> None:
        """Let a waiter skip the queue if its earlier attempt, on a connection that has closed, was granted the lease.

        Otherwise it would be queued behind waiters that are waiting for its own lease.
        """
        if waiter.proposed or self.queues.of(waiter.number, waiter.acq_id) is not waiter:
            return
        if not self._context.batcher.serving:
            return
        if waiter.acq_id in self._pending:
            self._after_batch(lambda: self._check_earlier_attempt(waiter))
        elif self.holds(waiter.acq_id, waiter.names):
            waiter.proposed = True
            self.propose(waiter)

    def cancel(self, number: int, acq_id: bytes) -> None:
        waiter = self.queues.of(number, acq_id)
        if waiter is None:
            return
        if waiter.proposed:
            # The acquisition may still be granted. The client then receives the lease and releases it.
            waiter.cancelled = True
        else:
            self._cancelled(waiter)

    def _cancelled(self, waiter: QueuedAcquire) -> None:
        self.queues.remove(waiter)
        self._context.reply(waiter.number, waiter.rid, replies.CANCELLED)

    # Callbacks from the wait queues.

    def alive(self, waiter: QueuedAcquire) -> bool:
        client = self._context.connections.get(waiter.number)
        return client is not None and self._context.env.clock() - client.connection.heard_at <= WAITER_SILENCE_MAX_S

    def free_in_s(self, waiter: QueuedAcquire, name: bytes) -> float:
        table = self._context.table
        clock = self._context.cluster_clock
        if table.holds(name, waiter.acq_id, clock.stamp()):
            return 0.0
        at_ms = table.next_free(name, waiter.max_leaders, clock.stamp())
        # Wait at least one millisecond, which is the resolution of cluster time.
        return max(TICK_S, clock.delay_s(at_ms)) if at_ms else 0.0

    def propose(self, waiter: QueuedAcquire) -> None:
        client = self._context.connections.get(waiter.number)
        waiter.heard = client.heard_rid if client is not None else waiter.rid
        self.submit(waiter.acq_id, waiter.operation, lambda reply: self._decided(waiter, reply))

    def unresponsive(self, waiter: QueuedAcquire) -> None:
        self._context.reply(waiter.number, waiter.rid, self._context.not_leader())

    def timed_out(self, waiter: QueuedAcquire) -> None:
        reply = self.reject(waiter.number, waiter.rid, waiter.acq_id, waiter.names, waiter.operation)
        if reply is not None:
            self._context.reply(waiter.number, waiter.rid, reply)

    def _decided(self, waiter: QueuedAcquire, reply: bytes) -> None:
        """Handle the table's reply to a waiter's acquisition."""
        fields = unpack(reply)
        status = fields[0]
        if status in (Status.HELD, Status.NOT_YET):
            if waiter.cancelled:
                self._cancelled(waiter)
            else:
                self.queues.refused(waiter, again_in_s=fields[1] / 1000.0 if status == Status.NOT_YET else 0.0)
            return
        if status == Status.OK and len(fields) == 5 and (end := self.queues.end_of(waiter.names[0])):
            reply = pack([*fields, end])
        self.queues.remove(waiter)
        client = self._context.connections.get(waiter.number)
        if client is not None:
            client.connection.write(replies.framed(waiter.rid, reply, waiter.heard))
        elif status == Status.OK:
            self._return_grant(waiter)

    def _return_grant(self, waiter: QueuedAcquire) -> None:
        """Release leases that were granted to a connection that has since closed.

        This is only safe if the client has no other connection to this node, because it then has no pending requests
        and any later request is ordered after the release. A client that has reconnected either retries with the same
        id or abandons the lease itself.
        """
        if (
            waiter.client_id
            and not self._context.connections.has_client(waiter.client_id)
            and self._context.batcher.serving
        ):
            for name in waiter.names:
                self._context.batcher.submit(pack([int(Op.ABANDON), waiter.acq_id, name]), lambda reply: None)

    # Rejecting acquisitions.

    def reject(self, number: int, rid: int, acq_id: bytes, names: Sequence[bytes], operation: bytes) -> bytes | None:
        """Reject an acquisition without going through the log, once all earlier attempts with its id have completed.

        A rejected client does not retry, so it would never learn about a lease granted to an earlier attempt.
        """
        size = len(operation)
        if self._undecided_bytes + size > REFUSALS_QUEUED_MAX_BYTES:
            return replies.overloaded("REFUSALS_QUEUED_MAX_BYTES")
        self._undecided_bytes += size

        def decide() -> None:
            batcher = self._context.batcher
            if acq_id in self._pending and batcher.serving and batcher.after_batch(decide):
                return
            self._undecided_bytes -= size
            reply = self._refusal(number, rid, acq_id, names, operation)
            if reply is not None:
                self._context.reply(number, rid, reply)

        overloaded = self._after_batch(decide)
        if overloaded is not None:
            self._undecided_bytes -= size
        return overloaded

    def _refusal(self, number: int, rid: int, acq_id: bytes, names: Sequence[bytes], operation: bytes) -> bytes | None:
        context = self._context
        if context.connections.get(number) is None:
            # The client may have reconnected and released the lease, so this stale request must not acquire it again.
            return None
        if not context.batcher.serving:
            return context.not_leader()
        if acq_id in self._pending:
            return replies.overloaded("REQUESTS_QUEUED_MAX")
        if self.holds(acq_id, names):
            return self._repeat_grant(number, rid, acq_id, operation)
        if not context.log.has_fresh_majority():
            return context.not_leader()
        return self._held(next((name for name in names if self.queues.length(name)), names[0]))

    def _held(self, name: bytes) -> bytes:
        now_ms = self._context.cluster_clock.stamp()
        left_ms = self._context.table.grants_from - now_ms
        if left_ms > 0:
            # The lock is free, but the grace period after a restore has not ended. Do not report this as contention.
            return replies.encode(Status.NOT_YET, left_ms)
        row = self._context.table.first_to_end(name, now_ms)
        if row is None:
            return replies.encode(Status.HELD, b"", 0, 0, 0)
        _, slot, token, node_id, remaining_ms, *_ = row
        return replies.encode(Status.HELD, node_id, remaining_ms, token, slot)

    def holds(self, acq_id: bytes, names: Sequence[bytes]) -> bool:
        now_ms = self._context.cluster_clock.stamp()
        return all(self._context.table.holds(name, acq_id, now_ms) for name in names)

    def _after_batch(self, then: Callable[[], None]) -> bytes | None:
        return None if self._context.batcher.after_batch(then) else replies.overloaded("REQUESTS_QUEUED_MAX")
