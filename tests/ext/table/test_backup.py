"""Restoring from a backup ends all leases, starts a grace period without grants, and keeps tokens increasing."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tenure.cluster._table import LeaseTable
from tenure.core.limits import LEASE_MAX_MS
from tests.ext.table.encoding import At, batch, pack
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    FREED,
    HELD,
    INVALID,
    NOT_HELD,
    NOT_YET,
    OK,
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

RESTORE = 31
CLUSTER = b"c" * 16


def restored(client: TableClient, lease_ms: int = 0) -> list[int]:
    """Apply RESTORE, form a new group with INIT, and return the reply to RESTORE."""
    answer = client.one([RESTORE, lease_ms])
    assert client.one([11, CLUSTER, 0])[0] == OK
    return answer


@pytest.mark.shows("E15")
def test_nothing_is_granted_until_longest_lease_time_has_passed(client: TableClient) -> None:
    token = client.one(acquire(b"long", 1, lease_ms=9_000))[1]
    client.one(release(b"long", 1, token))
    client.one(acquire(b"job", 2, lease_ms=1_000))
    assert restored(client) == [OK, 9_000]
    assert client.one(acquire(b"job", 3)) == [NOT_YET, 9_000]
    client.pass_time(8_999)
    assert client.all(acquire(b"other", 3), acquire_all([b"a", b"b"], 3)) == [[NOT_YET, 1], [NOT_YET, 1]]
    client.pass_time(1)
    granted = client.one(acquire(b"job", 3))
    assert granted[0] == OK
    assert granted[1] > token


@pytest.mark.shows("I8")
def test_restore_invalidates_existing_leases(client: TableClient) -> None:
    """A lease may have ended after the backup was taken, and its next holder may still be running."""
    session = client.one(session_open())[1]
    hung = client.one(acquire(b"hung", 1, session=session))[1]
    free = client.one(acquire(b"free", 2))[1]
    dead = client.one(acquire(b"dead", 3, min_ms=500))[1]
    client.one(release(b"dead", 3, dead))
    client.one([RESTORE, 0])
    assert sorted((event[0], event[1]) for event in client.events) == [
        (FREED, b"dead"),
        (FREED, b"free"),
        (FREED, b"hung"),
    ]
    assert client.state()[At.SESSIONS : At.FORGOTTEN] == [[], []]
    asked = (extend(b"free", 2, free), check(b"hung", 1, hung), release(b"free", 2, free), session_renew(session))
    assert client.all(*asked) == [[NOT_HELD], [NOT_HELD], [NOT_HELD], [SESSION_ENDED]]
    # Retrying with the acquisition id of a lease from the backup is rejected as well.
    assert client.one(acquire(b"free", 2))[0] == NOT_YET


@pytest.mark.shows("I7")
def test_restore_reports_unswept_leases_with_their_usual_event(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=1), sweep_max=1)
    for name in (b"a", b"b", b"c"):
        token = client.one(acquire(name, 1, min_ms=500))[1]
        client.one(release(name, 1, token))
    client.pass_time(500)
    client.one([RESTORE, 0])
    assert client.kinds() == [VACATED] * 3


@pytest.mark.shows("I8")
def test_grace_period_restarts_when_group_forms(client: TableClient) -> None:
    """Restored nodes may be idle for a long time before the group starts."""
    client.one([11, b"a" * 16, 0])
    client.one(acquire(b"job", 1, lease_ms=2_000))
    client.one([RESTORE, 0])
    client.pass_time(60_000)
    assert client.one([11, CLUSTER, 0])[1] == CLUSTER
    assert client.one(acquire(b"job", 2)) == [NOT_YET, 2_000]
    client.pass_time(2_000)
    assert client.one(acquire(b"job", 2))[0] == OK


def test_new_group_has_no_grace_period(client: TableClient) -> None:
    assert client.one([11, CLUSTER, 0])[0] == OK
    assert client.one(acquire(b"job", 1))[0] == OK
    assert client.one(acquire(b"job", 2))[0] == HELD


def test_restore_of_unused_table_has_no_grace_period(client: TableClient) -> None:
    client.one([11, b"a" * 16, 0])
    assert restored(client) == [OK, 0]
    assert client.one(acquire(b"job", 1))[0] == OK


@pytest.mark.parametrize(
    ("lease_ms", "waits_ms"), [(0, 1_000), (999, 1_000), (1_001, 1_001), (LEASE_MAX_MS, LEASE_MAX_MS)]
)
def test_operator_can_lengthen_grace_period(client: TableClient, lease_ms: int, waits_ms: int) -> None:
    client.one(acquire(b"job", 1, lease_ms=1_000))
    assert restored(client, lease_ms) == [OK, waits_ms]
    assert client.one(acquire(b"job", 1)) == [NOT_YET, waits_ms]


def test_restore_rejects_out_of_range_lease_time(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one([RESTORE, LEASE_MAX_MS + 1]) == [INVALID, 1]
    assert client.one(acquire(b"job", 2))[0] == HELD


@pytest.mark.shows("I2")
def test_next_token_exceeds_backup_and_wall_clock(client: TableClient) -> None:
    last = client.one(acquire(b"job", 1))[1]
    client.one([RESTORE, 0])
    assert client.one([11, CLUSTER, 0]) == [OK, CLUSTER, last + 1]
    client.one([RESTORE, 0])
    assert client.one([11, CLUSTER, 1_700_000_000_999])[2] == 1_700_000_000 << 21


def test_second_restore_restarts_grace_period(client: TableClient) -> None:
    client.one(acquire(b"job", 1, lease_ms=5_000))
    restored(client)
    client.pass_time(4_000)
    assert restored(client) == [OK, 5_000]
    assert client.one(acquire(b"job", 1)) == [NOT_YET, 5_000]


@pytest.mark.shows("E15")
def test_longest_lease_time_survives_snapshot(make: Callable[..., Machine]) -> None:
    machine = make()
    TableClient(machine).one(acquire(b"job", 1, lease_ms=7_000))
    other = make()
    other.restore(machine.snapshot())
    client = TableClient(other)
    assert restored(client) == [OK, 7_000]


def test_table_exposes_end_of_grace_period() -> None:
    table = LeaseTable()
    table.apply(batch([[8]], 0, 1))
    table.apply(batch([acquire(b"job", 1, lease_ms=3_000)], 50, 1))
    assert (table.longest_ms, table.grants_from) == (3_000, 0)
    table.apply(batch([pack([RESTORE, 0])], 60, 1))
    assert (table.grants_from, table.cluster_id, table.lease_count) == (3_060, b"", 0)
    assert table.next_free(b"job", 1, 100) == 3_060


def test_grace_period_can_only_be_shortened_after_a_restore() -> None:
    table = LeaseTable()
    client = TableClient(table)
    client.one(acquire(b"job", 1, lease_ms=2_000))
    with pytest.raises(ValueError, match="only after RESTORE"):
        table.shorten_grace_period(500)
    client.one([RESTORE, 0])
    table.shorten_grace_period(500)
    assert (table.grants_from - table.time_ms, table.longest_ms) == (500, 500)
