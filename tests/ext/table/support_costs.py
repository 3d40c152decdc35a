"""Builds large tables quickly, and measures the time of their operations."""

from __future__ import annotations

import time
import timeit
from collections.abc import Callable

from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import batch, pack
from tests.ext.table.table_client import EPOCH, acquire, ident

NAME = b"tenant:acme:jobs-%07d"  # Each name is 24 bytes long.
NODE = b"worker-17:40321"


def fresh(**limits: int) -> LeaseTable:
    table = LeaseTable(**limits)
    table.apply(batch([EPOCH], 0, 1))
    return table


def ms_of(act: Callable[[], object]) -> float:
    """Return the CPU time of this thread alone. ``timeit`` also keeps garbage collections out of it."""
    return 1000 * timeit.timeit(act, timer=time.thread_time, number=1)


def acquires(first: int, count: int, *, session: int = 0, lease_ms: int = 60_000) -> list[bytes]:
    """Encode many ACQUIRE operations quickly from one template, which works because all names have the same length."""
    pattern = pack(acquire(NAME % 0, 0, lease_ms=lease_ms, session=session, node=NODE))
    parts = pattern.replace(NAME % 0, b"\0NAME").replace(ident(0), b"\0ID", 1)
    before, _, rest = parts.partition(b"\0ID")
    between, _, after = rest.partition(b"\0NAME")
    return [before + ident(i) + between + NAME % i + after for i in range(first, first + count)]


def fill(table: LeaseTable, count: int, *, session: int = 0, size: int = 1_000) -> None:
    for first in range(0, count, size):
        table.apply(batch(acquires(first, min(size, count - first), session=session), 0, 1))
    assert table.lease_count == count
