"""Handing a live lease over to another acquisition id, which keeps its fencing token."""

from __future__ import annotations

import pytest

from tests.ext.table.table_client import (
    EXPIRED,
    HELD,
    INVALID,
    NOT_HELD,
    OK,
    REVOKED,
    TableClient,
    acquire,
    check,
    extend,
    hand_over,
    release,
    revoke,
    session_open,
    session_renew,
)

pytestmark = pytest.mark.quick


@pytest.mark.shows("I4", "I5")
def test_only_receiver_holds_lease_after_hand_over(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1))[1]
    assert client.one(hand_over(b"job", 1, token, 2, 3_000)) == [OK, 3_000]
    assert client.one(extend(b"job", 1, token)) == [NOT_HELD]
    assert client.one(release(b"job", 1, token)) == [NOT_HELD]
    assert client.one(hand_over(b"job", 1, token, 3)) == [NOT_HELD]
    assert client.one(acquire(b"job", 1))[0] == HELD
    assert client.one(check(b"job", 2, token)) == [OK, 3_000]
    # A retry after a lost reply.
    assert client.one(hand_over(b"job", 1, token, 2, 9_000)) == [OK, 3_000]
    assert client.one(release(b"job", 2, token)) == [OK]


@pytest.mark.shows("I4")
def test_hand_over_detaches_session_without_shortening_lease(client: TableClient) -> None:
    session = client.one(session_open(5_000))[1]
    token = client.one(acquire(b"job", 1, session=session))[1]
    client.pass_time(1_000)
    assert client.one(hand_over(b"job", 1, token, 2, 2_000)) == [OK, 4_000]
    client.one(session_renew(session))
    assert EXPIRED not in [event[0] for event in client.wait(3_999)]
    assert [event[:2] for event in client.wait(1)] == [[EXPIRED, b"job"]]


def test_hand_over_of_expired_revoked_or_mismatched_lease_is_rejected(client: TableClient) -> None:
    token = client.one(acquire(b"group", 1, max_leaders=2))[1]
    client.one(acquire(b"group", 2, max_leaders=2))
    assert client.one(hand_over(b"group", 1, token + 1, 3)) == [NOT_HELD]
    assert client.one(hand_over(b"group", 1, token, 2)) == [INVALID, 4]
    client.one(revoke(b"group", 0))
    assert client.one(hand_over(b"group", 1, token, 3)) == [REVOKED, 1_000]
    client.pass_time(1_000)
    assert client.one(hand_over(b"group", 1, token, 3)) == [NOT_HELD]
