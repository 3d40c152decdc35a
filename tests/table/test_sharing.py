"""Leases share their terms, and listings keep an order. Neither changes what the table says."""

from __future__ import annotations

import pytest

from tenure.cluster._table import LeaseTable
from tests.table.encoding import batch
from tests.table.table_client import EPOCH, TICK, acquire

pytestmark = pytest.mark.fast


def test_leases_that_differ_only_in_their_metadata_each_keep_their_own() -> None:
    table = LeaseTable()
    table.apply(batch([EPOCH], 0))
    table.apply(batch([acquire(b"a", 1, meta=b"one"), acquire(b"b", 1, meta=b"two")], 0))
    assert [table.rows(name, 0)[0][-1] for name in (b"a", b"b")] == [b"one", b"two"]


@pytest.mark.parametrize("stay", [range(500), range(0, 1_000, 50)], ids=["empty leaves", "sparse leaves"])
def test_the_order_gives_memory_back_when_leases_end(stay: range) -> None:
    listed, plain = LeaseTable(), LeaseTable()
    for table in (listed, plain):
        table.apply(batch([EPOCH], 0))
        listed.scan(b"", b"", 0, 1, 0)
        table.apply(batch([acquire(b"%03d" % i, 1, lease_ms=2_000 if i in stay else 1_000) for i in range(1_000)], 0))
    before = listed.memory_bytes - plain.memory_bytes
    for table in (listed, plain) * 2:
        table.apply(batch([TICK], 1_000))
    assert listed.memory_bytes - plain.memory_bytes < before
    assert [int(row[0]) for row in listed.scan(b"", b"", 0, 1_000, 0)[0]] == list(stay)
