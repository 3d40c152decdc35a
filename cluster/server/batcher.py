"""Proposes operations to the log in batches, one batch at a time. Operations that arrive meanwhile form the next batch."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Final

from tenure.cluster._wire import Batch, BatcherFields, RequestQueue
from tenure.cluster.platform.ports import Env, ReplicatedLog
from tenure.cluster.protocol.limits import BATCH_MAX_BYTES, BATCH_MAX_OPS, FIRST_FORMAT_LEVEL, REQUESTS_QUEUED_MAX

_HEADER = struct.Struct("<BBHIQq")
# Time for all other work that is done in slices, in each turn of the event loop.
SLICE_S: Final = 0.004
# If applying a batch takes longer than this, the next ones are small.
LONG_S: Final = 0.03
SMALL_BATCH_OPS: Final = BATCH_MAX_OPS // 20

Answered = Callable[[bytes], None]


def batch_of(operation: bytes, epoch: int, stamp_ms: int) -> bytes:
    """A batch of one operation that every release can read."""
    return _HEADER.pack(FIRST_FORMAT_LEVEL, 0, 0, 1, epoch, stamp_ms) + operation


def header_of(batch: bytes) -> tuple[int, int, int]:
    """(format level, epoch, stamp) of a batch; (0, 0, 0) if it has no header."""
    if len(batch) < _HEADER.size:
        return 0, 0, 0
    fields = _HEADER.unpack_from(batch)
    return fields[0], fields[4], fields[5]


class Batcher(BatcherFields):
    """Collects operations, stamps and proposes them as a batch, and hands out the replies.

    Attributes:
        deliver: called with a connection's number and the reply frames for it. Replies to operations of ``submit`` go to their callbacks.

    Args:
        refusal: makes the reply to operations that could not be proposed because this node no longer leads.
    """

    deliver: Callable[[int, bytes], None]

    def __init__(self, env: Env, log: ReplicatedLog, stamp: Callable[[], int], refusal: Callable[[], bytes]) -> None:
        self._env = env
        self._log = log
        self._stamp = stamp
        self._refusal = refusal
        self.queue = RequestQueue(FIRST_FORMAT_LEVEL, BATCH_MAX_OPS, BATCH_MAX_BYTES, REQUESTS_QUEUED_MAX)
        self._flying: Batch | None = None
        self._index = 0
        self._term = 0
        self._scheduled = False
        self._alone = False
        self._tickets: dict[int, Answered] = {}
        self._next_ticket = 1
        self._afterwards: list[Callable[[], None]] = []
        self._due: deque[Callable[[], None]] = deque()
        self._handing_out = False

    @property
    def serving(self) -> bool:
        return self.queue.epoch != 0

    @property
    def idle(self) -> bool:
        """Whether no operation is queued or under way."""
        return self._flying is None and not self.queue.queued and not self._handing_out

    def open(self, epoch: int) -> None:
        """Accept requests that name this epoch."""
        self.queue.epoch = epoch
        self.kick()

    def submit(self, operation: bytes, answered: Answered) -> None:
        """Queue one operation. ``answered`` gets the reply, or the refusal of ``close``, after this method has returned."""
        self.queue.add(operation, self._ticket(answered))
        self.kick()

    def submit_next(self, make: Callable[[], bytes], answered: Answered) -> None:
        """Propose ``make()`` between two batches, ahead of the queue. So it is applied to the very table that ``make`` has seen."""

        def between_batches() -> None:
            if not self.serving:
                answered(self._refusal())
            elif self._flying is not None:
                self._afterwards.append(soon)
            else:
                alone = RequestQueue(self.queue.level, 1, BATCH_MAX_BYTES, REQUESTS_QUEUED_MAX)
                alone.epoch = self.queue.epoch
                alone.add(make(), self._ticket(answered))
                self._propose(alone)

        def soon() -> None:
            # Not while a batch is being applied. This comes before the next one is sealed.
            self._env.call_soon(between_batches)

        soon()

    def _ticket(self, answered: Answered) -> int:
        self._next_ticket += 1
        self._tickets[self._next_ticket - 1] = answered
        return self._next_ticket - 1

    def after_flight(self, then: Callable[[], None]) -> bool:
        """Call ``then`` after all replies of the present batch have been handed out, or of the next one; at once if there is none.

        Returns False, and never calls ``then``, if REQUESTS_QUEUED_MAX calls wait already.
        """
        if self.idle:
            then()
        elif len(self._afterwards) + len(self._due) >= REQUESTS_QUEUED_MAX:
            return False
        else:
            self._afterwards.append(then)
        return True

    def kick(self, *, at_once: bool = False) -> None:
        """Schedule a batch for the end of this turn of the event loop, so that all operations of this turn share it.

        Args:
            at_once: propose it now if the last batch had only one operation. Then probably no other one comes in this turn.
        """
        if self._flying is None and not self._scheduled and self.queue.queued and self.queue.epoch:
            if at_once and self._alone:
                self._seal()
            else:
                self._scheduled = True
                self._env.call_soon(self._seal)

    def _seal(self) -> None:
        self._scheduled = False
        if self._flying is None and self.queue.epoch:
            self._propose(self.queue)

    def _propose(self, queue: RequestQueue) -> None:
        sealed = queue.seal(self._stamp())
        if sealed is None:
            # The connections of all queued operations are gone.
            self._go_on()
            return
        # Before proposing: a raft group of one node applies the batch at once. An epoch has the number of its leader's term.
        self._flying, self._index, self._term = sealed, 0, self.queue.epoch
        self._alone = sealed.count == 1
        index = self._log.propose(sealed.batch)
        if index is None:
            self._flying = None
            self._hand_out(sealed.refuse(self._refusal()))
        elif self._flying is sealed:
            self._index = index

    def applied(self, index: int, term: int, replies: bytes, took_s: float) -> None:
        """A batch was applied. If it is the present one, hand out its replies and prepare the next."""
        sealed = self._flying
        if sealed is None or term != self._term or (self._index and index != self._index):
            return
        self._flying = None
        self._pace(sealed.count, took_s)
        self._hand_out(sealed.route(replies))
        self.kick()

    def _pace(self, count: int, took_s: float) -> None:
        """Adapt the size of batches: some operations cost a hundred times more than others, and every node stands still for a batch.

        Batches grow again only after a full one was quick.
        """
        ops = self.queue.max_ops
        if took_s > LONG_S:
            self.queue.max_ops = SMALL_BATCH_OPS
        elif count == ops < BATCH_MAX_OPS and took_s < LONG_S / 2:
            self.queue.max_ops = min(2 * ops, BATCH_MAX_OPS)

    def close(self, queued: bytes, flying: bytes) -> None:
        """Stop serving. Queued operations get the first reply: they did not happen. Those under way get the second: they may happen."""
        self.queue.epoch = 0
        sealed, self._flying = self._flying, None
        if sealed is not None:
            self._hand_out(sealed.refuse(flying))
        waiting = self.queue.take_all()
        if waiting is not None:
            self._hand_out(waiting.refuse(queued))
        self._go_on()
        while self._due:
            self._due.popleft()()

    def _hand_out(self, routed: tuple[list[tuple[int, bytes]], list[tuple[int, bytes]]]) -> None:
        frames, answers = routed
        deliver = self.deliver
        self._handing_out = True
        try:
            for conn_id, data in frames:
                deliver(conn_id, data)
            for ticket, answer in answers:
                self._tickets.pop(ticket)(answer)
        finally:
            self._handing_out = False
        self._go_on()

    def _go_on(self) -> None:
        """Start the calls that waited for this batch."""
        waiting = bool(self._due)
        self._due.extend(self._afterwards)
        self._afterwards.clear()
        if not waiting:
            self._work_off()

    def _work_off(self) -> None:
        until = self._env.clock() + SLICE_S
        try:
            while self._due:
                self._due.popleft()()
                if self._env.clock() >= until:
                    break
        finally:
            # Even after an unexpected error in one of them.
            if self._due:
                self._env.call_soon(self._work_off)
