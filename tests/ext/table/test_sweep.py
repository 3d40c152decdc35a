"""Expired leases are swept in order, a limited number per batch, and replies do not depend on when that happens."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import EXPIRED, HELD, OK, VACATED, TableClient, acquire, extend, release


@pytest.mark.shows("I7")
def test_sweep_order_is_deadline_then_token(client: TableClient) -> None:
    client.all(*[acquire(b"n%d" % i, 1, lease_ms=lease_ms) for i, lease_ms in enumerate([500, 300, 500, 300, 100])])
    assert [event[3] for event in client.wait(600)] == [5, 2, 4, 1, 3]


@pytest.mark.shows("I7")
def test_extension_changes_sweep_order(client: TableClient) -> None:
    client.all(*[acquire(b"n%d" % i, 1, lease_ms=200) for i in range(3)])
    client.all(extend(b"n0", 1, 1, 400), extend(b"n1", 1, 2, 300))
    assert [event[3] for event in client.wait(500)] == [3, 2, 1]


@pytest.mark.shows("I7")
def test_early_release_changes_sweep_order(client: TableClient) -> None:
    client.all(
        acquire(b"a", 1, lease_ms=200), acquire(b"b", 1, lease_ms=9_000, min_ms=100), acquire(b"c", 1, lease_ms=150)
    )
    client.one(release(b"b", 1, 2))
    assert [(event[0], event[1]) for event in client.wait(500)] == [(VACATED, b"b"), (EXPIRED, b"c"), (EXPIRED, b"a")]


@pytest.mark.shows("I7")
def test_sweep_is_limited_per_batch() -> None:
    client = TableClient(LeaseTable())
    for first in range(0, 2_500, 500):
        client.all(*[acquire(b"n%d" % i, 1) for i in range(first, first + 500)])
    counts = []
    client.pass_time(5_000)
    for _ in range(4):
        client.all()
        counts.append(len(client.events))
    assert counts == [1_024, 1_024, 452, 0]


@pytest.mark.shows("I7")
def test_unswept_leases_do_not_block_grants(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=1), sweep_max=1)
    client.all(*[acquire(b"n%d" % i, 1) for i in range(5)])
    client.pass_time(1_000)
    answers = client.all(*[acquire(b"n%d" % i, 2) for i in reversed(range(5))])
    assert [answer[:3] for answer in answers] == [[OK, token, 0] for token in range(6, 11)]
    assert [event[3] for event in client.events] == [1, 5, 6, 4, 7, 3, 8, 2, 9, 10]


@pytest.mark.shows("I7")
def test_lease_removed_by_grant_is_not_swept_again(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1))
    client.pass_time(1_000)
    client.one(acquire(b"job", 2))
    assert client.wait(500) == []
    assert client.one(acquire(b"job", 3)) == [HELD, b"node2", 500, 2, 0]
