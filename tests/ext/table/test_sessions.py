"""Sessions, which let a client renew many leases with a single request."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.ext.table.encoding import At
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    EXPIRED,
    HELD,
    LIMIT,
    NOT_HELD,
    OK,
    RELEASED,
    SESSION_ENDED,
    VACATED,
    TableClient,
    acquire,
    acquire_all,
    check,
    extend,
    release,
    session_open,
    session_renew,
)

pytestmark = pytest.mark.quick


def open_session(client: TableClient, lease_ms: int = 1_000) -> int:
    answer = client.one(session_open(lease_ms))
    assert answer[0] == OK
    assert answer[2] == lease_ms
    session: int = answer[1]
    return session


@pytest.mark.shows("I2")
def test_session_id_comes_from_token_counter(client: TableClient) -> None:
    answers = client.all(acquire(b"a", 1), session_open(), acquire(b"b", 1), session_open())
    assert [answer[1] for answer in answers] == [1, 2, 3, 4]


def test_lease_lasts_as_long_as_its_session(client: TableClient) -> None:
    session = open_session(client)
    assert client.one(acquire(b"job", 1, lease_ms=100, session=session)) == [OK, 2, 0, 1_000, False]
    for _ in range(5):
        client.pass_time(900)
        assert client.one(session_renew(session)) == [OK, 1_000, 0]
    assert client.one(check(b"job", 1, 2)) == [OK, 1_000]
    assert client.wait(1_000) == [[EXPIRED, b"job", 0, 2, b"node1", 0]]


def test_grant_renews_session(client: TableClient) -> None:
    session = open_session(client)
    client.one(acquire(b"a", 1, lease_ms=100, session=session))
    client.pass_time(700)
    client.one(acquire(b"b", 1, lease_ms=100, session=session))
    assert client.one(check(b"a", 1, 2)) == [OK, 1_000]


@pytest.mark.shows("I4")
def test_rejected_acquire_does_not_renew_session(client: TableClient) -> None:
    session = open_session(client)
    client.all(acquire(b"a", 1, lease_ms=100, session=session), acquire(b"b", 9, lease_ms=5_000))
    client.pass_time(700)
    assert client.one(acquire(b"b", 1, session=session))[0] == HELD
    assert client.one(acquire_all([b"c", b"b"], 1, session=session))[0] == HELD
    assert client.one(check(b"a", 1, 2)) == [OK, 300]


def test_lease_with_later_deadline_outlives_session(client: TableClient) -> None:
    session = open_session(client)
    client.one(acquire(b"job", 1, lease_ms=3_000, session=session))
    assert client.wait(2_999) == []
    assert client.one(session_renew(session)) == [SESSION_ENDED]
    assert client.one(extend(b"job", 1, 2, lease_ms=500)) == [OK, 500]
    assert client.wait(499) == []
    assert client.wait(1) == [[EXPIRED, b"job", 0, 2, b"node1", 0]]


def test_lease_can_be_extended_beyond_session(client: TableClient) -> None:
    session = open_session(client)
    client.one(acquire(b"job", 1, lease_ms=100, session=session))
    assert client.one(extend(b"job", 1, 2, lease_ms=200)) == [OK, 1_000]
    assert client.one(extend(b"job", 1, 2, lease_ms=4_000)) == [OK, 4_000]
    client.wait(1_000)
    assert client.one(check(b"job", 1, 2)) == [OK, 3_000]


def test_expired_session_cannot_be_revived(client: TableClient) -> None:
    session = open_session(client)
    client.pass_time(1_000)
    assert client.one(session_renew(session)) == [SESSION_ENDED]
    assert client.one(acquire(b"job", 1, session=session)) == [SESSION_ENDED]
    assert client.one(acquire_all([b"job"], 1, session=session)) == [SESSION_ENDED]
    assert open_session(client) != session
    assert client.one(session_renew(session)) == [SESSION_ENDED]


def test_unknown_session_is_reported_as_ended(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.all(session_renew(0), session_renew(1), session_renew(2**64 - 1)) == [[SESSION_ENDED]] * 3


def test_session_expires_exactly_at_deadline(client: TableClient) -> None:
    session = open_session(client)
    client.pass_time(999)
    assert client.one(session_renew(session)) == [OK, 1_000, 0]
    client.pass_time(1_000)
    assert client.one(session_renew(session)) == [SESSION_ENDED]


@pytest.mark.shows("I7")
def test_leases_of_expired_session_are_swept_by_deadline_then_token(client: TableClient) -> None:
    session = open_session(client)
    client.all(
        acquire(b"a", 1, lease_ms=1_000),
        acquire(b"b", 1, lease_ms=100, session=session),
        acquire(b"c", 1, lease_ms=3_000, session=session),
        acquire(b"d", 1, lease_ms=1_000),
        acquire(b"e", 1, lease_ms=1_000, session=session),
        acquire(b"f", 1, lease_ms=100),
    )
    assert [event[1] for event in client.wait(5_000)] == [b"f", b"a", b"b", b"d", b"e", b"c"]


@pytest.mark.shows("I7")
def test_sweep_limit_preserves_order_within_expired_session(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=2), sweep_max=2)
    session = open_session(client)
    client.all(*[acquire(b"n%d" % i, 1, lease_ms=1_000, session=session if i % 2 else 0) for i in range(6)])
    client.pass_time(1_000)
    assert client.all() == []
    order = [event[1] for event in client.events]
    assert client.one(check(b"n5", 1, 7)) == [NOT_HELD]
    order += [event[1] for event in client.events]
    order += [event[1] for event in client.wait(1)]
    assert order == [b"n0", b"n1", b"n2", b"n3", b"n4", b"n5"]


def test_lease_can_be_removed_from_partly_swept_session(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=1), sweep_max=1)
    session = open_session(client)
    client.all(*[acquire(b"n%d" % i, 1, lease_ms=100, session=session) for i in range(4)])
    client.all(
        acquire(b"long", 1, lease_ms=9_000, session=session), acquire(b"more", 1, lease_ms=9_000, session=session)
    )
    client.pass_time(1_000)
    assert client.one(release(b"long", 1, 6)) == [OK]
    assert client.kinds() == [EXPIRED, RELEASED]
    assert client.one(acquire(b"n2", 5))[0] == OK
    assert [event[1] for event in client.events] == [b"n1", b"n2", b"n2"]
    assert [event[1] for event in client.wait(1)] == [b"n3"]
    assert client.wait(1) == []
    assert client.one(check(b"more", 1, 7))[0] == OK


def test_released_lease_is_detached_from_session(client: TableClient) -> None:
    session = open_session(client)
    client.one(acquire(b"job", 1, min_ms=500, session=session))
    client.one(release(b"job", 1, 2))
    client.pass_time(400)
    client.one(session_renew(session))
    assert client.wait(100) == [[VACATED, b"job", 0, 2, b"node1", 0]]


@pytest.mark.shows("I6")
def test_expired_session_is_removed_and_its_leases_detached(client: TableClient) -> None:
    session = open_session(client)
    client.one(acquire(b"job", 1, lease_ms=5_000, session=session))
    assert client.state()[At.SESSIONS] == [[session, 1_000, 1_000, 0, b"host:1"]]
    assert client.state()[At.LEASES][0][9] == session
    client.wait(1_000)
    assert client.state()[At.SESSIONS] == []
    assert client.state()[At.LEASES][0][5:10] == [5_000, 5_000, 0, 1, 0]


def test_number_of_sessions_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sessions_max=2))
    open_session(client, 500)
    open_session(client, 1_000)
    assert client.one(session_open()) == [LIMIT, 2]
    client.pass_time(500)
    open_session(client)
    assert client.one(session_open()) == [LIMIT, 2]


@pytest.mark.shows("I7")
def test_expired_session_with_unswept_leases_does_not_count_toward_limit(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sessions_max=1, sweep_max=0), sweep_max=0)
    session = open_session(client, 500)
    client.one(acquire(b"job", 1, lease_ms=100, session=session))
    client.pass_time(500)
    open_session(client)
    assert client.events == []
