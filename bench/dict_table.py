"""The lease table as one would write it for speed in plain Python: a dictionary, a heap and msgpack's C extension.

For the measured operations, it reads the same batches and returns the same replies and events as ``LeaseTable``. It has
no groups, sessions or limits, and does not validate its input, so the comparison favors it.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgpack

from tests.ext.table.encoding import HEADER

OK, HELD, NOT_HELD = range(3)
GRANTED = 1
RELEASED = 2
EXPIRED = 3
ABANDONED = 7
EXTENDED = 8

Reply = tuple[Any, ...]


@dataclass(slots=True)
class Lease:
    acq_id: bytes
    token: int
    deadline_ms: int
    node_id: bytes
    metadata: bytes


class DictTable:
    def __init__(self) -> None:
        self._leases: dict[bytes, Lease] = {}
        # Renewals and releases leave this heap alone. An entry is checked when it comes due.
        self._deadlines: list[tuple[int, int, bytes]] = []
        self._now_ms = 0
        self._token = 0
        self._events: list[bytes] = []
        self._pack = msgpack.Packer().pack
        self._unpacker = msgpack.Unpacker(use_list=False)
        self._handlers: dict[int, Callable[[Any], Reply]] = {
            1: self._acquire,
            3: self._extend,
            5: self._release,
            6: self._abandon,
            8: lambda operation: (OK, self._now_ms),
        }

    def apply(self, batch: bytes) -> tuple[bytes, bytes]:
        self._now_ms = HEADER.unpack_from(batch)[-1]
        self._events = []
        while self._deadlines and self._deadlines[0][0] <= self._now_ms:
            self._check_next_deadline()
        self._unpacker.feed(batch[HEADER.size :])
        replies = [self._pack(self._handlers[operation[0]](operation)) for operation in self._unpacker]
        return b"".join(replies), b"".join(self._events)

    def _check_next_deadline(self) -> None:
        _, token, name = heapq.heappop(self._deadlines)
        lease = self._leases.get(name)
        if lease is None or lease.token != token:
            return
        if lease.deadline_ms > self._now_ms:
            heapq.heappush(self._deadlines, (lease.deadline_ms, token, name))
        else:
            self._remove(EXPIRED, name, 0)

    def _remove(self, event: int, name: bytes, outcome: int) -> None:
        lease = self._leases.pop(name)
        self._events.append(self._pack((event, name, 0, lease.token, lease.node_id, outcome)))

    def _acquire(self, operation: Any) -> Reply:
        _, acq_id, name, lease_ms, _, _, _, node_id, metadata = operation
        lease = self._leases.get(name)
        if lease is None:
            self._token += 1
            lease = self._leases[name] = Lease(acq_id, self._token, self._now_ms + lease_ms, node_id, metadata)
            heapq.heappush(self._deadlines, (lease.deadline_ms, lease.token, name))
            self._events.append(self._pack((GRANTED, name, 0, lease.token, node_id, metadata)))
        elif lease.acq_id != acq_id:
            return HELD, lease.node_id, lease.deadline_ms - self._now_ms, lease.token, 0
        return OK, lease.token, 0, lease.deadline_ms - self._now_ms, False

    def _extend(self, operation: Any) -> Reply:
        _, acq_id, name, token, lease_ms = operation
        lease = self._leases.get(name)
        if lease is None or lease.token != token or lease.acq_id != acq_id:
            return (NOT_HELD,)
        if self._now_ms + lease_ms > lease.deadline_ms:
            lease.deadline_ms = self._now_ms + lease_ms
            self._events.append(self._pack((EXTENDED, name, 0, token, lease.node_id, 0)))
        return OK, lease.deadline_ms - self._now_ms

    def _release(self, operation: Any) -> Reply:
        _, acq_id, name, token, outcome = operation
        lease = self._leases.get(name)
        if lease is None or lease.token != token or lease.acq_id != acq_id:
            return (NOT_HELD,)
        self._remove(RELEASED, name, outcome)
        return (OK,)

    def _abandon(self, operation: Any) -> Reply:
        _, acq_id, name = operation
        lease = self._leases.get(name)
        if lease is not None and lease.acq_id == acq_id:
            self._remove(ABANDONED, name, 0)
        return (OK,)
