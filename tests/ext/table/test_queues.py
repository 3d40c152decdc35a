"""The ordered index: its queries agree with a sorted list of the records in a snapshot, and they skip in log time."""

from __future__ import annotations

import itertools
import random
from functools import partial
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol.limits import POSITION_BYTES
from tenure.core.index import NUMBER_MAX
from tests.ext.table.encoding import At, batch, decode
from tests.ext.table.support_costs import fresh, ms_of
from tests.ext.table.table_client import LIMIT, OK, TableClient, delete, ident, put

QUEUES = [b"-", b"a", b"a/", b"a/b", b"a/c", b"ab", b"b"]


def place(key: bytes, write: int, queue: bytes, time: int, level: int = 0, value: bytes = b"") -> list[Any]:
    return [23, ident(write), key, value, queue, time, level, b"", b"", 0, None, None]


def check_queries(table: LeaseTable, rng: random.Random) -> None:
    records = decode(table.snapshot())[0][At.RECORDS]
    queues: dict[bytes, list[tuple[int, bytes, int, int, int]]] = {}
    for key, _, version, _, value, queue, time, level in (row for row in records if len(row) > 5):
        queues.setdefault(queue, []).append((time, key, level, version, len(key + value) + POSITION_BYTES))
    sizes = [(q, len(rows), min(rows)[0], len(q) + sum(row[4] for row in rows)) for q, rows in sorted(queues.items())]
    plain_bytes = sum(len(row[0] + row[4]) for row in records if len(row) == 5)
    assert table.record_bytes == plain_bytes + sum(row[3] for row in sizes)
    prefix, after, limit = rng.choice([b"", *QUEUES]), rng.choice([b"", b"", *QUEUES]), rng.choice([1, 3, 100])
    assert table.queues(prefix, after, limit) == [r for r in sizes if r[0].startswith(prefix) and r[0] > after][:limit]
    for queue in QUEUES:
        start, due, highest = (rng.randrange(8), rng.choice([b"", b"k2"])), rng.randrange(25), rng.randrange(6)
        skip = {row[2] for row in records if rng.randrange(5) == 0}
        rows = [r[:3] for r in sorted(queues.get(queue, [])) if r[:2] >= start and r[2] <= highest and r[3] not in skip]
        due_count = sum(row[0] <= due for row in rows)
        assert table.queued(queue, start, due, highest, limit, skip)[0] == rows[: min(limit, due_count + 1)]


@pytest.mark.parametrize("keys", [5, 50, 300])
def test_queries_agree_with_the_records(keys: int) -> None:
    rng, ids = random.Random(keys), itertools.count(1)
    table = fresh(seed=keys, writes_max=1)

    def write() -> list[Any]:
        key, kind = b"k%d" % rng.randrange(keys), rng.randrange(8)
        if kind < 2:
            return delete(key, next(ids)) if kind else put(key, b"plain", next(ids))
        return place(key, next(ids), rng.choice(QUEUES), rng.randrange(20), rng.randrange(5), b"v" * kind)

    for _ in range(100):
        table.apply(batch([write() for _ in range(rng.randrange(20))], 0, 1))
        if rng.randrange(20) == 0:
            table.restore(table.snapshot())
        check_queries(table, rng)


def test_frozen_table_keeps_the_positions_of_a_queue_that_is_gone() -> None:
    table = fresh()
    table.apply(batch([place(b"k%d" % n, n + 1, b"old%d" % (n % 10), n, n) for n in range(100)], 0, 1))
    before, frozen = table.snapshot(), table.freeze()
    table.apply(batch([place(b"k%d" % n, n + 101, b"new%d" % n, 0) for n in range(100)], 0, 1))
    del table
    assert frozen()[:] == before


def test_positions_and_queue_names_count_toward_the_capacity() -> None:
    client = TableClient(LeaseTable(records_bytes_max=len(b"queue") + 2 * (1 + POSITION_BYTES)))
    assert client.one(place(b"a", 1, b"queue", 0))[0] == OK
    assert client.one(place(b"b", 2, b"q", 0)) == [LIMIT, 6]
    assert client.one(place(b"b", 3, b"queue", 0))[0] == OK
    assert client.one(place(b"b", 4, b"queue", 1))[0] == OK


def test_restoring_a_backup_keeps_the_positions() -> None:
    table = fresh()
    table.apply(batch([place(b"key", 1, b"queue", 5, 2), [31, 0]], 0, 1))
    assert table.queued(b"queue", (0, b""), 5, 2, 1, ()) == ([(5, b"key", 2)], 0)


def test_time_of_a_search_is_independent_of_the_records_above_its_level() -> None:
    def search_ms(count: int) -> float:
        table = fresh()
        table.apply(batch([place(b"k%d" % n, n + 1, b"q", n, int(n < count)) for n in range(count + 1)], 0, 1))
        assert table.queued(b"q", (0, b""), NUMBER_MAX, 0, 5, ())[0] == [(count, b"k%d" % count, 0)]
        search = partial(table.queued, b"q", (0, b""), NUMBER_MAX, 0, 5, ())
        return min(ms_of(lambda: [search() for _ in range(5_000)]) for _ in range(3))

    assert search_ms(20_000) < 10 * search_ms(20) + 20
