"""Revoking a lease, with and without force."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    ABANDONED,
    EXPIRED,
    FREED,
    HELD,
    MARKED,
    NOT_HELD,
    OK,
    RELEASED,
    REVOKED,
    TableClient,
    abandon,
    acquire,
    acquire_all,
    check,
    extend,
    release,
    revoke,
    session_open,
    session_renew,
)


@pytest.mark.shows("I4")
def test_revoked_lease_lasts_until_deadline_and_cannot_be_extended(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one(revoke(b"job")) == [OK, 1]
    assert client.events == [[MARKED, b"job", 0, 1, b"node1", 0]]
    client.pass_time(400)
    assert client.one(extend(b"job", 1, 1, lease_ms=9_000)) == [REVOKED, 600]
    assert client.one(check(b"job", 1, 1)) == [REVOKED, 600]
    assert client.one(acquire(b"job", 2)) == [HELD, b"node1", 600, 1, 0]
    assert client.wait(600) == [[EXPIRED, b"job", 0, 1, b"node1", 0]]


def test_retried_acquire_reports_revocation(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(revoke(b"job"))
    assert client.one(acquire(b"job", 1)) == [OK, 1, 0, 1_000, True]
    assert client.one(acquire_all([b"job"], 1)) == [OK, [[1, 0, 1_000, True]]]


def test_second_revocation_is_noop(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(revoke(b"job"))
    assert client.one(revoke(b"job")) == [OK, 0]
    assert client.events == []


def test_release_of_revoked_lease_ignores_min_hold_time(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=1_000))
    client.one(revoke(b"job"))
    assert client.one(release(b"job", 1, 1, outcome=3)) == [OK]
    assert client.events == [[RELEASED, b"job", 0, 1, b"node1", 3]]
    assert client.one(acquire(b"job", 2))[0] == OK


def test_revoked_lease_can_be_abandoned(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.one(revoke(b"job"))
    client.one(abandon(b"job", 1))
    assert client.kinds() == [ABANDONED]


def test_revoked_lease_is_detached_from_session_and_keeps_deadline(client: TableClient) -> None:
    _, session, _ = client.one(session_open(1_000))
    client.all(acquire(b"a", 1, lease_ms=100, session=session), acquire(b"b", 1, lease_ms=100, session=session))
    client.pass_time(400)
    assert client.one(revoke(b"a")) == [OK, 1]
    assert client.one(session_renew(session)) == [OK, 1_000, 1]
    assert client.one(check(b"a", 1, 2)) == [REVOKED, 600]
    assert client.one(check(b"b", 1, 3)) == [OK, 1_000]
    assert [event[1] for event in client.wait(600)] == [b"a"]
    client.one(revoke(b"b"))
    assert client.one(session_renew(session)) == [OK, 1_000, 2]


def test_revoke_one_slot_or_all_slots(client: TableClient) -> None:
    client.all(*[acquire(b"job", by, max_leaders=3) for by in range(3)])
    assert client.one(revoke(b"job", 1)) == [OK, 1]
    assert [event[2] for event in client.events] == [1]
    assert client.one(revoke(b"job", 7)) == [OK, 0]
    assert client.one(revoke(b"job")) == [OK, 2]
    assert [event[2] for event in client.events] == [0, 2]


def test_force_frees_slots_immediately(client: TableClient) -> None:
    client.all(*[acquire(b"job", by, max_leaders=3, min_ms=1_000) for by in range(3)])
    client.one(revoke(b"job", 0))
    client.one(release(b"job", 1, 2))
    assert client.one(revoke(b"job", force=True)) == [OK, 3]
    assert [(event[0], event[2]) for event in client.events] == [(FREED, 0), (FREED, 1), (FREED, 2)]
    assert client.one(check(b"job", 2, 3)) == [NOT_HELD]
    assert client.one(acquire(b"job", 9))[0] == OK


@pytest.mark.shows("I8")
def test_forced_revocation_is_reported_on_session_renewal(client: TableClient) -> None:
    _, session, _ = client.one(session_open(1_000))
    client.all(acquire(b"a", 1, session=session), acquire(b"b", 1, session=session), acquire(b"c", 1))
    client.one(revoke(b"a", force=True))
    client.one(revoke(b"c", force=True))
    assert client.one(session_renew(session)) == [OK, 1_000, 1]
    client.one(revoke(b"b"))
    client.one(revoke(b"b", force=True))
    assert client.one(session_renew(session)) == [OK, 1_000, 2]


def test_revoke_skips_released_lease_in_min_hold(client: TableClient) -> None:
    client.one(acquire(b"job", 1, min_ms=1_000))
    client.one(release(b"job", 1, 1))
    assert client.one(revoke(b"job")) == [OK, 0]
    assert client.events == []


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.shows("I7")
def test_expired_lease_is_not_revoked(make: Callable[..., Machine], force: bool) -> None:
    client = TableClient(make(sweep_max=0), sweep_max=0)
    client.one(acquire(b"job", 1))
    client.pass_time(1_000)
    assert client.one(revoke(b"job", force=force)) == [OK, 0]
    assert client.one(revoke(b"unknown", force=force)) == [OK, 0]
    assert client.events == []
