"""Proposes operations to the log in batches. Operations that arrive while a batch is in flight form the next one."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from tenure.cluster._wire import Batch, BatcherFields, RequestQueue
from tenure.cluster.platform.ports import Env, ReplicatedLog
from tenure.cluster.protocol.limits import BATCH_MAX_BYTES, BATCH_MAX_OPS, FIRST_FORMAT_LEVEL, REQUESTS_QUEUED_MAX

# The time budget per event loop iteration for work that is split into slices.
SLICE_S: Final = 0.004
# If a batch takes longer than this to apply, the following batches are limited to SMALL_BATCH_OPS.
SLOW_BATCH_S: Final = 0.03
SMALL_BATCH_OPS: Final = BATCH_MAX_OPS // 20

Answered = Callable[[bytes], None]


class Batcher(BatcherFields):
    """Collects operations, proposes them as a timestamped batch, and dispatches the replies.

    Attributes:
        deliver: called with a connection number and the reply frames for that connection. Replies to operations queued
            with ``submit`` go to their callbacks instead.

    Args:
        refusal: builds the reply for operations that cannot be proposed because this node is no longer the leader.
    """

    deliver: Callable[[int, bytes], None]

    def __init__(self, env: Env, log: ReplicatedLog, stamp: Callable[[], int], refusal: Callable[[], bytes]) -> None:
        self._env = env
        self._log = log
        self._stamp = stamp
        self._refusal = refusal
        self.queue = RequestQueue(FIRST_FORMAT_LEVEL, BATCH_MAX_OPS, BATCH_MAX_BYTES, REQUESTS_QUEUED_MAX)
        self._in_flight: Batch | None = None
        self._index = 0
        self._term = 0
        self._scheduled = False
        self._last_batch_was_single = False
        self._tickets: dict[int, Answered] = {}
        self._next_ticket = 1
        self._waiting_callbacks: list[Callable[[], None]] = []
        self._due: deque[Callable[[], None]] = deque()
        self._dispatching = False
        self.seal: Callable[[], None] = self._seal

    @property
    def serving(self) -> bool:
        """Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        return self.queue.epoch != 0

    @property
    def idle(self) -> bool:
        """Whether no operation is queued or in flight."""
        return self._in_flight is None and not self.queue.queued and not self._dispatching

    def open(self, epoch: int) -> None:
        """Start accepting requests for this epoch, which is the Raft term in which this node is the leader."""
        self.queue.epoch = epoch
        self.kick()

    def submit(self, operation: bytes, answered: Answered) -> None:
        """Queue one operation. ``answered`` is called later with its reply, or with the rejection from ``close``."""
        self.queue.add(operation, self._ticket(answered))
        self.kick()

    def submit_next(self, make: Callable[[], bytes], answered: Answered) -> None:
        """Propose the operation returned by ``make()`` in a batch of its own, ahead of the queue.

        ``make`` runs between two batches, so the operation is applied to exactly the table state that ``make`` saw.
        """

        def between_batches() -> None:
            if not self.serving:
                answered(self._refusal())
            elif self._in_flight is not None:
                self._waiting_callbacks.append(soon)
            else:
                single = RequestQueue(self.queue.level, 1, BATCH_MAX_BYTES, REQUESTS_QUEUED_MAX)
                single.epoch = self.queue.epoch
                single.add(make(), self._ticket(answered))
                self._propose(single)

        def soon() -> None:
            # Defer the call until the current batch has been applied. It still runs before the next batch is built.
            self._env.call_soon(between_batches)

        soon()

    def _ticket(self, answered: Answered) -> int:
        self._next_ticket += 1
        self._tickets[self._next_ticket - 1] = answered
        return self._next_ticket - 1

    def after_batch(self, then: Callable[[], None]) -> bool:
        """Call ``then`` after the replies to the current or next batch were dispatched, or immediately if idle.

        Returns False without calling ``then`` if REQUESTS_QUEUED_MAX callbacks are already waiting.
        """
        if self.idle:
            then()
        elif len(self._waiting_callbacks) + len(self._due) >= REQUESTS_QUEUED_MAX:
            return False
        else:
            self._waiting_callbacks.append(then)
        return True

    def kick(self, *, immediately: bool = False) -> None:
        """Schedule a batch for the end of this event loop iteration, to include all operations that arrive until then.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.

        Args:
            immediately: propose the batch right away if the previous one had a single operation, because more
                operations are then unlikely to arrive in this iteration.
        """
        if self._in_flight is None and not self._scheduled and self.queue.queued and self.queue.epoch:
            if immediately and self._last_batch_was_single:
                self.seal()
            else:
                self._scheduled = True
                self._env.call_soon(self.seal)

    def _seal(self) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        self._scheduled = False
        if self._in_flight is None and self.queue.epoch:
            self._propose(self.queue)

    def _propose(self, queue: RequestQueue) -> None:
        """Is inlined or skipped by a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        sealed = queue.seal(self._stamp())
        if sealed is None:
            # All queued operations were dropped because their connections closed.
            self._release_callbacks()
            return
        # Set this before proposing, because a single-node group may apply the batch during the call. The epoch number
        # is the leader's term.
        self._in_flight = sealed
        self._index = 0
        self._term = self.queue.epoch
        self._last_batch_was_single = sealed.count == 1
        index = self._log.propose(sealed.batch)
        if index is None:
            self._in_flight = None
            self._dispatch_replies(sealed.refuse(self._refusal()))
        elif self._in_flight is sealed:
            self._index = index

    def applied(self, index: int, term: int, replies: bytes, took_s: float) -> None:
        """Handle an applied batch. If it is the one in flight, dispatch its replies and schedule the next.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        sealed = self._in_flight
        if sealed is None or term != self._term or (self._index and index != self._index):
            return
        self._in_flight = None
        self._adjust_batch_size(sealed.count, took_s)
        self._dispatch_replies(sealed.route(replies))
        self.kick()

    def _adjust_batch_size(self, count: int, took_s: float) -> None:
        """Adjust the maximum batch size to how long the last batch took to apply.

        Some operations cost a hundred times more than others, and applying a batch blocks the event loop on every node.
        The limit only grows again after a full batch was applied quickly.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        ops = self.queue.max_ops
        if took_s > SLOW_BATCH_S:
            self.queue.max_ops = SMALL_BATCH_OPS
        elif count == ops < BATCH_MAX_OPS and took_s < SLOW_BATCH_S / 2:
            self.queue.max_ops = min(2 * ops, BATCH_MAX_OPS)

    def close(self, queued: bytes, in_flight: bytes) -> None:
        """Stop serving. Send the reply ``queued`` to queued operations, and ``in_flight`` to those already proposed.

        Queued operations were definitely not applied, but proposed ones may still be applied.
        """
        self.queue.epoch = 0
        sealed, self._in_flight = self._in_flight, None
        if sealed is not None:
            self._dispatch_replies(sealed.refuse(in_flight))
        waiting = self.queue.take_all()
        if waiting is not None:
            self._dispatch_replies(waiting.refuse(queued))
        self._release_callbacks()
        while self._due:
            self._due.popleft()()

    def _dispatch_replies(self, routed: tuple[list[tuple[int, bytes]], list[tuple[int, bytes]]]) -> None:
        """Has a compiled twin in ``ext/cluster/_fast_batch.pxi``."""
        frames, answers = routed
        deliver = self.deliver
        self._dispatching = True
        try:
            for conn_id, data in frames:
                deliver(conn_id, data)
            for ticket, answer in answers:
                self._tickets.pop(ticket)(answer)
        finally:
            self._dispatching = False
        self._release_callbacks()

    def _release_callbacks(self) -> None:
        """Start running the callbacks that were waiting for this batch.

        Has a compiled twin in ``ext/cluster/_fast_batch.pxi``.
        """
        waiting = bool(self._due)
        self._due.extend(self._waiting_callbacks)
        self._waiting_callbacks.clear()
        if not waiting:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        until = self._env.clock() + SLICE_S
        try:
            while self._due:
                self._due.popleft()()
                if self._env.clock() >= until:
                    break
        finally:
            # Keep going even if a callback raised an exception.
            if self._due:
                self._env.call_soon(self._run_callbacks)
