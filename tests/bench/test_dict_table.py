"""The baseline of the table's benchmark does the same work as the table."""

from __future__ import annotations

import random

from bench.dict_table import DictTable
from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import batch, decode_all


def test_replies_and_events_are_the_same_bytes() -> None:
    rng = random.Random(1)
    table = LeaseTable()
    baseline = DictTable()
    assert baseline.apply(batch([[8]], 0)) == table.apply(batch([[8]], 0))
    tokens = {b"a": 1, b"b": 1}
    kinds = set()
    for now_ms in range(0, 100_000, 100):
        holder = bytes([rng.choice([1, 2])]) * 16
        name = rng.choice(list(tokens))
        operations = [
            [1, holder, name, 1000, 1, 0, 0, b"host:1", b""],
            [3, holder, name, tokens[name], 1000],
            [5, holder, name, tokens[name], 1],
            [6, holder, name],
        ]
        data = batch([rng.choice(operations)], now_ms)
        replies, events = table.apply(data)
        assert baseline.apply(data) == (replies, events)
        for kind, changed, _, token, *_ in decode_all(events):
            tokens[changed] = token
            kinds.add(kind)
    assert len(kinds) == 5, "leases were granted, extended, released and abandoned, and expired"
