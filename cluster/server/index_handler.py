"""Serves the requests that read the ordered index of records. See ``tenure.core.index``."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

from tenure.cluster.protocol.codes import Status
from tenure.cluster.protocol.limits import (
    QUEUES_PAGE_MAX,
    RECORD_REPLIES_UNSENT_MAX_BYTES,
    RECORDS_PAGE_MAX_BYTES,
    RESERVATIONS_MAX,
)
from tenure.cluster.server import replies
from tenure.cluster.server.connections import ClientConnection
from tenure.cluster.server.context import ServerContext
from tenure.cluster.server.waiting.waiting_lists import WaitingClients
from tenure.core.index import NUMBER_MAX, RESERVATION_S, TAKE_MAX, WAKE_AHEAD_S

# What a row counts toward the size of a reply in addition to its value. This also limits the number of rows.
ROW_BYTES: Final = 512
_FIRST: Final = (0, b"")
_UNSENT: Final = replies.overloaded("RECORD_REPLIES_UNSENT_MAX_BYTES")


class _Budget:
    """What one request may still cost: bytes in its reply, and reserved records that its searches skip."""

    def __init__(self) -> None:
        self.size = RECORDS_PAGE_MAX_BYTES
        self.skips = RESERVATIONS_MAX


class IndexHandler:
    """Serves TAKE, INDEXED and QUEUES. None of them writes to the log, so a new leader starts without reservations."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self.waiting = WaitingClients(context)
        # When each reservation ends, earliest first. The key is the record's version, so a write ends it too.
        self._reserved: OrderedDict[int, float] = OrderedDict()

    def stop_serving(self) -> None:
        self._reserved.clear()
        self.waiting.clear()

    def take(self, client: ClientConnection, wants: list[list[Any]]) -> bytes:
        if client.connection.unsent() > RECORD_REPLIES_UNSENT_MAX_BYTES:
            return _UNSENT
        reserved = self._reserved
        now = self._context.env.clock()
        while reserved and (next(iter(reserved.values())) <= now or len(reserved) > RESERVATIONS_MAX):
            reserved.popitem(last=False)
        budget = _Budget()
        answers = []
        for name, queues, level, limit, wait in wants:
            rows, following = self._reserve(dict(queues), level, limit, budget)
            answers.append([rows, following and following[0]])
            if not name:
                continue
            if wait and not 0 < limit == len(rows):
                self.waiting.join(name, client.number, level)
            else:
                self.waiting.leave(name, client.number)
                if following and following[0] <= WAKE_AHEAD_S * 1e6:
                    self.waiting.wake(name, following[1])
        return replies.encode(Status.OK, self._context.table.next_token - 1, answers)

    def _reserve(
        self, queues: dict[bytes, int], level: int, limit: int, budget: _Budget
    ) -> tuple[list[list[Any]], tuple[int, int] | None]:
        """Return the reserved rows, and the microseconds until the next record is due together with its level."""
        if budget.skips < 0:
            # Let the client ask again.
            return [], (0, 0)
        if budget.size <= 0:
            limit = 0
        heads: list[tuple[int, bytes, int, int]] = []
        for queue, due in queues.items():
            found, skipped = self._context.table.queued(queue, _FIRST, due, level, limit + 1, self._reserved)
            budget.skips -= skipped
            heads += [(time, key, own_level, max(0, time - due)) for time, key, own_level in found]
        until = self._context.env.clock() + RESERVATION_S
        rows: list[list[Any]] = []
        others = []
        for _, key, own_level, due_in in sorted(heads):
            if due_in or len(rows) == limit or budget.size <= 0:
                others.append((due_in, own_level))
            else:
                rows.append(row := self._row(key, budget))
                self._reserved[row[1]] = until
        return rows, min(others, default=None)

    def _row(self, key: bytes, budget: _Budget) -> list[Any]:
        record = self._context.table.record(key)
        assert record is not None
        _, version, token, value = record
        budget.size -= ROW_BYTES + len(value)
        return [key, version, token, value]

    def page(
        self, client: ClientConnection, prefix: bytes, after_queue: bytes, after_time: int, after_key: bytes, limit: int
    ) -> bytes:
        if client.connection.unsent() > RECORD_REPLIES_UNSENT_MAX_BYTES:
            return _UNSENT
        table = self._context.table
        budget = _Budget()
        limit = min(max(limit, 1), TAKE_MAX)
        starts = {after_queue: (after_time, after_key + b"\0")} if after_queue.startswith(prefix) else {}
        starts |= {row[0]: _FIRST for row in table.queues(prefix, after_queue, limit)}
        rows: list[list[Any]] = []
        for queue, start in starts.items():
            for time, key, _ in table.queued(queue, start, NUMBER_MAX, NUMBER_MAX, limit - len(rows), ())[0]:
                rows.append([queue, time, *self._row(key, budget)])
                if len(rows) == limit or budget.size <= 0:
                    return replies.encode(Status.OK, rows, True)
        return replies.encode(Status.OK, rows, False)

    def queues(self, client: ClientConnection, prefix: bytes, after_queue: bytes) -> bytes:
        if client.connection.unsent() > RECORD_REPLIES_UNSENT_MAX_BYTES:
            return _UNSENT
        rows = self._context.table.queues(prefix, after_queue, QUEUES_PAGE_MAX)
        return replies.encode(Status.OK, rows, len(rows) == QUEUES_PAGE_MAX)
