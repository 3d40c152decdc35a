"""A test client for a lease table, which builds operations, decodes replies and checks invariants after each batch."""

from __future__ import annotations

from typing import Any

from tenure.cluster.protocol import limits
from tests.ext.table.encoding import batch, decode, decode_all
from tests.ext.table.invariants import InvariantChecker
from tests.ext.table.random_scripts import Machine

OK, HELD, NOT_HELD, SESSION_ENDED, NOT_YET, WRONG_EPOCH, INVALID, LIMIT, REVOKED = range(9)
GRANTED, RELEASED, EXPIRED, MARKED, FREED, VACATED, ABANDONED, EXTENDED = range(1, 9)


def ident(number: int) -> bytes:
    return number.to_bytes(16, "big")


def acquire(
    name: bytes,
    by: int,
    *,
    lease_ms: int = 1_000,
    max_leaders: int = 1,
    min_ms: int = 0,
    session: int = 0,
    node: bytes = b"",
    meta: bytes = b"",
) -> list[Any]:
    return [1, ident(by), name, lease_ms, max_leaders, min_ms, session, node or b"node%d" % by, meta]


def acquire_all(
    names: list[bytes], by: int, *, lease_ms: int = 1_000, max_leaders: int = 1, min_ms: int = 0, session: int = 0
) -> list[Any]:
    return [2, ident(by), names, lease_ms, max_leaders, min_ms, session, b"node%d" % by, b""]


def extend(name: bytes, by: int, token: int, lease_ms: int = 1_000) -> list[Any]:
    return [3, ident(by), name, token, lease_ms]


def session_renew(session: int) -> list[Any]:
    return [4, session]


def release(name: bytes, by: int, token: int, outcome: int = 1) -> list[Any]:
    return [5, ident(by), name, token, outcome]


def abandon(name: bytes, by: int) -> list[Any]:
    return [6, ident(by), name]


def revoke(name: bytes, slot: int | None = None, *, force: bool = False) -> list[Any]:
    return [7, name, slot, force]


def session_open(lease_ms: int = 1_000, node: bytes = b"host:1") -> list[Any]:
    return [12, lease_ms, node]


def check(name: bytes, by: int, token: int) -> list[Any]:
    return [13, ident(by), name, token]


EPOCH, TICK = [8], [10]


class TableClient:
    """A client of a table that starts in epoch 1. ``events`` holds the events of the last batch."""

    def __init__(self, machine: Machine, *, sweep_max: int = limits.SWEEP_MAX_PER_BATCH, now: int = 0) -> None:
        self.machine = machine
        self.events: list[Any] = []
        self.now = now
        self.epoch = 1
        self.checker = InvariantChecker(machine.snapshot(), sweep_max)
        self.send(batch([EPOCH], 0, 1))

    def send(self, data: bytes) -> list[Any]:
        replies, events = self.machine.apply(data)
        self.events = decode_all(events)
        self.checker.observe(data, replies, events, self.machine.snapshot())
        return decode_all(replies)

    def all(self, *operations: Any) -> list[Any]:
        """Apply the operations as one batch, and return the replies."""
        return self.send(batch(operations, self.now, self.epoch))

    def one(self, operation: Any) -> list[Any]:
        answer: list[Any] = self.all(operation)[0]
        return answer

    def wait(self, ms: int) -> list[Any]:
        """Advance the clock, apply a tick to expire leases, and return the events."""
        self.now += ms
        self.one(TICK)
        return self.events

    def pass_time(self, ms: int) -> None:
        """Advance the clock without applying a batch, so the table sees the new time only with the next one."""
        self.now += ms

    def state(self) -> list[Any]:
        value, _ = decode(self.machine.snapshot())
        state: list[Any] = value
        return state

    def kinds(self) -> list[int]:
        return [event[0] for event in self.events]


def put(
    key: bytes,
    value: bytes,
    write: int,
    *,
    by: tuple[bytes, int] = (b"", 0),
    expected: int | None = None,
    known: int | None = None,
) -> list[Any]:
    return [14, ident(write), key, value, *by, expected, known]


def delete(
    key: bytes, write: int, *, by: tuple[bytes, int] = (b"", 0), expected: int | None = None, known: int | None = None
) -> list[Any]:
    return [15, ident(write), key, *by, expected, known]
