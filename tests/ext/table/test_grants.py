"""When an acquire request is granted, and what the reply contains when it is rejected."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.ext.table.encoding import At
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    EXPIRED,
    GRANTED,
    HELD,
    LIMIT,
    OK,
    RELEASED,
    SESSION_ENDED,
    TableClient,
    abandon,
    acquire,
    acquire_all,
    extend,
    release,
    session_open,
)

pytestmark = pytest.mark.quick


def test_first_request_is_granted(client: TableClient) -> None:
    assert client.one(acquire(b"job", 1)) == [OK, 1, 0, 1_000, False]
    assert client.events == [[GRANTED, b"job", 0, 1, b"node1", b""]]


@pytest.mark.shows("I1")
def test_rejection_names_holder_and_remaining_time(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.pass_time(400)
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 600, 1, 0]
    assert client.events == []


@pytest.mark.shows("I2")
def test_tokens_increase_across_names(client: TableClient) -> None:
    answers = client.all(acquire(b"a", 1), acquire(b"b", 1), acquire(b"c", 1))
    assert [answer[1] for answer in answers] == [1, 2, 3]


@pytest.mark.shows("I7")
def test_lease_expires_exactly_at_deadline(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.pass_time(999)
    assert client.one(acquire(b"job", 2))[:3] == [HELD, b"node1", 1]
    client.pass_time(1)
    assert client.one(acquire(b"job", 2)) == [OK, 2, 0, 1_000, False]
    assert client.kinds() == [EXPIRED, GRANTED]


@pytest.mark.parametrize("lease_ms", [100, 3_600_000])
@pytest.mark.shows("B5")
def test_contender_lease_time_does_not_affect_holder(client: TableClient, lease_ms: int) -> None:
    client.one(acquire(b"job", 1, lease_ms=60_000))
    client.pass_time(59_999)
    assert client.one(acquire(b"job", 2, lease_ms=lease_ms))[:3] == [HELD, b"node1", 1]
    client.pass_time(1)
    assert client.one(acquire(b"job", 2, lease_ms=lease_ms)) == [OK, 2, 0, lease_ms, False]


@pytest.mark.shows("I5")
def test_retry_returns_same_lease_unchanged(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.pass_time(300)
    before = client.state()
    assert client.one(acquire(b"job", 1, lease_ms=60_000)) == [OK, 1, 0, 700, False]
    assert client.events == []
    assert client.state()[At.LEASES] == before[At.LEASES]


@pytest.mark.shows("I5")
def test_retry_after_release_gets_new_lease(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 1)) == [OK, 2, 0, 1_000, False]


@pytest.mark.shows("I5")
def test_retry_returns_lease_after_session_expired(client: TableClient) -> None:
    _, session, _ = client.one(session_open(lease_ms=100))
    client.one(acquire(b"job", 1, session=session))
    client.pass_time(500)
    assert client.one(acquire(b"job", 1, session=session)) == [OK, 2, 0, 500, False]
    assert client.one(acquire(b"job", 2, session=session)) == [SESSION_ENDED]


@pytest.mark.shows("I5")
def test_rejection_is_not_remembered(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one(acquire(b"job", 2))[0] == HELD
    client.one(release(b"job", 1, 1))
    assert client.one(acquire(b"job", 2))[0] == OK


def test_lowest_free_slot_is_granted(client: TableClient) -> None:
    slots = [answer[2] for answer in client.all(*[acquire(b"job", by, max_leaders=3) for by in range(3)])]
    assert slots == [0, 1, 2]
    client.one(release(b"job", 1, 2))
    assert client.one(acquire(b"job", 9, max_leaders=3)) == [OK, 4, 1, 1_000, False]


@pytest.mark.shows("I1")
def test_smallest_max_leaders_applies(client: TableClient) -> None:
    client.all(acquire(b"job", 1, max_leaders=5), acquire(b"job", 2, max_leaders=2))
    assert client.one(acquire(b"job", 3, max_leaders=5))[0] == HELD
    assert client.one(acquire(b"job", 4, max_leaders=1))[0] == HELD
    client.one(release(b"job", 2, 2))
    assert client.one(acquire(b"job", 3, max_leaders=5))[0] == OK


def test_rejection_names_earliest_expiring_holder_then_lowest_slot(client: TableClient) -> None:
    client.all(
        acquire(b"job", 1, max_leaders=3, lease_ms=2_000),
        acquire(b"job", 2, max_leaders=3),
        acquire(b"job", 3, max_leaders=3),
    )
    assert client.one(acquire(b"job", 4)) == [HELD, b"node2", 1_000, 2, 1]


def test_rejection_reports_extended_deadline(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(extend(b"job", 1, 1, lease_ms=5_000))
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 5_000, 1, 0]


@pytest.mark.shows("I7")
def test_expired_leases_are_reported_in_slot_order_before_grant(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.all(acquire(b"job", 1, max_leaders=3, lease_ms=500), acquire(b"job", 2, max_leaders=3, lease_ms=300))
    client.pass_time(600)
    assert client.one(acquire(b"job", 3)) == [OK, 3, 0, 1_000, False]
    assert [(event[0], event[3]) for event in client.events] == [(EXPIRED, 1), (EXPIRED, 2), (GRANTED, 3)]


@pytest.mark.shows("I4")
def test_rejection_does_not_sweep_expired_leases(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.all(acquire(b"job", 1, max_leaders=2, lease_ms=300), acquire(b"job", 2, max_leaders=2))
    client.pass_time(600)
    assert client.one(acquire(b"job", 3))[:2] == [HELD, b"node2"]
    assert client.events == []


# Acquiring several names atomically


def test_acquire_all_grants_in_request_order(client: TableClient) -> None:
    client.one(acquire(b"c", 9, max_leaders=2))
    assert client.one(acquire_all([b"b", b"a", b"c"], 1, max_leaders=2)) == [
        OK,
        [[2, 0, 1_000, False], [3, 0, 1_000, False], [4, 1, 1_000, False]],
    ]
    assert [event[1] for event in client.events] == [b"b", b"a", b"c"]


def test_acquire_all_fails_entirely_and_names_held_lease(client: TableClient) -> None:
    client.all(acquire(b"b", 9), acquire(b"c", 8))
    assert client.one(acquire_all([b"a", b"b", b"c"], 1)) == [HELD, b"node9", 1_000, 1, 0, 1]
    assert client.events == []
    assert client.one(acquire(b"a", 2))[0] == OK


@pytest.mark.shows("I5")
def test_acquire_all_includes_names_already_held_by_same_id(client: TableClient) -> None:
    client.one(acquire(b"b", 1, lease_ms=300))
    client.pass_time(100)
    assert client.one(acquire_all([b"a", b"b"], 1)) == [OK, [[2, 0, 1_000, False], [1, 0, 200, False]]]
    assert [event[1] for event in client.events] == [b"a"]
    assert client.one(acquire_all([b"a", b"b"], 1)) == [OK, [[2, 0, 1_000, False], [1, 0, 200, False]]]
    assert client.events == []


def test_acquire_all_reports_remaining_time_after_session_renewal(client: TableClient) -> None:
    _, session, _ = client.one(session_open(lease_ms=1_000))
    client.one(acquire(b"a", 1, lease_ms=100, session=session))
    client.pass_time(600)
    assert client.one(acquire_all([b"a", b"b"], 1, lease_ms=100, session=session)) == [
        OK,
        [[2, 0, 1_000, False], [3, 0, 1_000, False]],
    ]


@pytest.mark.shows("I7")
def test_acquire_all_removes_expired_leases_before_granting(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.all(acquire(b"a", 7), acquire(b"b", 8))
    client.pass_time(1_000)
    assert client.one(acquire_all([b"b", b"a"], 1))[0] == OK
    assert [(event[0], event[1]) for event in client.events] == [
        (EXPIRED, b"b"),
        (EXPIRED, b"a"),
        (GRANTED, b"b"),
        (GRANTED, b"a"),
    ]


# Limits


def test_full_table_rejects_new_leases(make: Callable[..., Machine]) -> None:
    client = TableClient(make(leases_max=2))
    client.all(acquire(b"a", 1), acquire(b"b", 1))
    assert client.one(acquire(b"c", 1)) == [LIMIT, 1]
    assert client.one(acquire(b"a", 1))[0] == OK
    client.one(abandon(b"a", 1))
    assert client.one(acquire_all([b"c", b"d"], 1)) == [LIMIT, 1]
    assert client.one(acquire(b"c", 1))[0] == OK


@pytest.mark.shows("I7")
def test_unswept_expired_leases_do_not_count_toward_limit(make: Callable[..., Machine]) -> None:
    client = TableClient(make(leases_max=3, sweep_max=0), sweep_max=0)
    client.all(acquire(b"a", 1, lease_ms=500), acquire(b"b", 1, lease_ms=300), acquire(b"c", 1, lease_ms=9_000))
    client.pass_time(600)
    assert client.one(acquire(b"d", 1))[0] == OK
    assert [(event[0], event[1]) for event in client.events] == [(EXPIRED, b"b"), (GRANTED, b"d")]
    assert client.one(acquire_all([b"e", b"f"], 1)) == [LIMIT, 1]
    assert [(event[0], event[1]) for event in client.events] == [(EXPIRED, b"a")]


def test_total_lease_text_size_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(text_max=19, sweep_max=0), sweep_max=0)
    client.one(acquire(b"abc", 1, meta=b"12"))
    assert client.one(acquire(b"def", 2, meta=b"12")) == [LIMIT, 4]
    assert client.one(acquire(b"def", 2, meta=b"1"))[0] == OK
    assert client.one(acquire_all([b"a", b"b"], 3)) == [LIMIT, 4]
    client.pass_time(1_000)
    assert client.one(acquire(b"x", 3, meta=b"1" * 3))[0] == OK
    assert [(event[0], event[1]) for event in client.events] == [(EXPIRED, b"abc"), (GRANTED, b"x")]
    assert client.one(acquire_all([b"abcdef", b"b"], 3)) == [LIMIT, 4]
    assert client.one(acquire(b"b" * 5, 3))[0] == OK


def test_release_frees_capacity_immediately(make: Callable[..., Machine]) -> None:
    client = TableClient(make(leases_max=1))
    client.one(acquire(b"a", 1))
    client.one(release(b"a", 1, 1))
    assert client.kinds() == [RELEASED]
    assert client.one(acquire(b"b", 2))[0] == OK
