"""Internal optimizations must not affect results: lease parameters shared between leases, and the sorted name index."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import batch
from tests.ext.table.model import Model
from tests.ext.table.table_client import EPOCH, TICK, acquire


@pytest.mark.parametrize("field", ["meta", "node", "lease_ms", "min_ms", "max_leaders"])
def test_leases_that_differ_in_one_parameter_keep_their_own_values(field: str) -> None:
    """Enough leases are created for different parameters to collide in the cache."""
    operations = []
    for i in range(100, 300):
        terms: dict[str, Any] = {field: b"%d" % i if field in ("meta", "node") else i}
        operations.append(acquire(b"%d" % i, 1, **terms))
    table, model = LeaseTable(), Model()
    for data in (batch([EPOCH], 0), batch(operations, 0)):
        assert table.apply(data) == model.apply(data)
    assert table.lease_count == len(operations)
    assert table.snapshot() == model.snapshot()


@pytest.mark.parametrize("stay", [range(500), range(0, 1_000, 50)], ids=["empty leaves", "sparse leaves"])
def test_sorted_index_frees_memory_when_leases_expire(stay: range) -> None:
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
