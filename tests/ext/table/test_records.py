"""Records in the table and the model: fencing, retried writes, and the boundaries of every limit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.cluster.protocol import limits
from tenure.core.limits import RECORD_VALUE_MAX_BYTES, TOKEN_MAX
from tests.ext.table.encoding import At, batch, decode, pack
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    INVALID,
    LIMIT,
    OK,
    REVOKED,
    TableClient,
    acquire,
    check,
    delete,
    ident,
    put,
    release,
    revoke,
)

FENCED, VERSION_DIFFERS, FORGOTTEN = 9, 10, 11


def test_record_is_written_read_and_deleted(client: TableClient) -> None:
    assert client.one(put(b"key", b"one", 1)) == [OK, 1, 0]
    assert client.one(put(b"key", b"two", 2)) == [OK, 2, 0]
    assert client.state()[At.RECORDS] == [[b"key", b"", 2, 0, b"two"]]
    assert client.one(delete(b"key", 3)) == [OK, 3, 0]
    assert client.one(delete(b"key", 4)) == [OK, 0, 0]
    assert client.state()[At.RECORDS] == []


@pytest.mark.shows("I2")
def test_versions_and_tokens_share_one_counter(client: TableClient) -> None:
    first = client.one(acquire(b"job", 1))[1]
    assert client.one(put(b"key", b"", 1))[1] == first + 1
    assert client.one(acquire(b"other", 1))[1] == first + 2


@pytest.mark.shows("I10")
def test_bound_record_requires_live_token_of_its_lease_name(client: TableClient) -> None:
    client.one(put(b"key", b"anybody's", 1))
    token = client.one(acquire(b"job", 1))[1]
    other = client.one(acquire(b"other", 1))[1]
    assert client.one(put(b"key", b"mine", 2, by=(b"job", token)))[0] == OK
    for by in ((b"", 0), (b"other", other), (b"other", token), (b"job", other), (b"job", token + 50)):
        for write in (put(b"key", b"not yours", 3, by=by), delete(b"key", 3, by=by)):
            assert client.one(write) == [FENCED, b"job"]
    assert client.one(put(b"fresh", b"", 4, by=(b"job", other))) == [FENCED, b""]
    client.pass_time(1_000)
    # The lease has expired, so the write is fenced.
    answers = client.all(put(b"key", b"late", 5, by=(b"job", token)), acquire(b"job", 2))
    assert answers[0] == [FENCED, b"job"]
    assert client.one(put(b"key", b"next", 6, by=(b"job", answers[1][1])))[0] == OK


@pytest.mark.shows("I7", "I10")
def test_expired_unswept_lease_cannot_write(make: Callable[..., Machine]) -> None:
    client = TableClient(make(sweep_max=1), sweep_max=1)
    client.all(acquire(b"a", 1), acquire(b"b", 1))
    token = client.one(acquire(b"job", 1))[1]
    client.pass_time(1_000)
    assert client.one(put(b"key", b"", 1, by=(b"job", token))) == [FENCED, b""]


@pytest.mark.shows("I10")
def test_released_lease_in_min_hold_cannot_write(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1, min_ms=500))[1]
    assert client.one(put(b"key", b"", 1, by=(b"job", token)))[0] == OK
    client.one(release(b"job", 1, token))
    assert client.one(put(b"key", b"", 2, by=(b"job", token))) == [FENCED, b"job"]


@pytest.mark.shows("I10")
def test_revoked_holder_can_write_until_lease_ends(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1))[1]
    client.one(revoke(b"job"))
    assert client.one(check(b"job", 1, token))[0] == REVOKED
    assert client.one(put(b"key", b"", 1, by=(b"job", token)))[0] == OK
    client.one(revoke(b"job", force=True))
    assert client.one(put(b"key", b"", 2, by=(b"job", token))) == [FENCED, b"job"]


@pytest.mark.shows("I10")
def test_deleting_record_removes_its_binding(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1))[1]
    client.one(put(b"key", b"", 1, by=(b"job", token)))
    assert client.one(delete(b"key", 2, by=(b"job", token)))[0] == OK
    assert client.one(put(b"key", b"anybody's", 3))[0] == OK


@pytest.mark.shows("C2")
def test_expected_version_is_checked_atomically(client: TableClient) -> None:
    assert client.one(put(b"key", b"", 1, expected=7)) == [VERSION_DIFFERS, 0]
    version = client.one(put(b"key", b"", 1, expected=0))[1]
    assert client.one(put(b"key", b"", 2, expected=0)) == [VERSION_DIFFERS, version]
    assert client.one(delete(b"key", 2, expected=version + 1)) == [VERSION_DIFFERS, version]
    assert client.one(delete(b"absent", 2, expected=version)) == [VERSION_DIFFERS, 0]
    assert client.one(put(b"key", b"", 2, expected=version)) == [OK, version + 1, 0]


@pytest.mark.shows("C6", "I10")
def test_retried_write_is_applied_once_despite_later_writes(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1))[1]
    first = client.one(put(b"key", b"one", 1, by=(b"job", token), expected=0))
    client.one(put(b"key", b"two", 2, by=(b"job", token)))
    removed = client.one(delete(b"key", 3, by=(b"job", token)))
    again = client.one(put(b"key", b"three", 4))
    client.one(release(b"job", 1, token))
    assert client.one(put(b"key", b"one", 1, by=(b"job", token), expected=0, known=0)) == first
    assert client.one(delete(b"key", 3, by=(b"job", token), known=0)) == removed
    assert client.state()[At.RECORDS] == [[b"key", b"", again[1], 0, b"three"]]


@pytest.mark.shows("I10")
def test_retry_older_than_write_history_is_rejected(make: Callable[..., Machine]) -> None:
    client = TableClient(make(writes_max=2))
    first = client.one(put(b"key", b"one", 1))[1]
    client.all(put(b"key", b"two", 2), put(b"key", b"three", 3))
    assert [write[0] for write in client.state()[At.WRITES]] == [ident(2), ident(3)]
    assert client.one(put(b"key", b"one", 1, known=first - 1)) == [FORGOTTEN]
    assert client.one(delete(b"key", 9, known=0)) == [FORGOTTEN]
    # This write was first sent after the evicted one, so the history would still have it if it had been applied.
    assert client.one(put(b"key", b"four", 4, known=first))[0] == OK


@pytest.mark.shows("I10")
def test_rejected_writes_are_not_remembered(client: TableClient) -> None:
    assert client.one(put(b"key", b"", 1, expected=5)) == [VERSION_DIFFERS, 0]
    assert client.one(put(b"key", b"", 1, known=0))[0] == OK


@pytest.mark.parametrize(
    ("operation", "place"),
    [
        ([14, b"x" * 15, b"key", b"", b"", 0, None, None], 1),
        ([14, b"x" * 16, b"-key", b"", b"", 0, None, None], 2),
        ([14, b"x" * 16, b"k" * 256, b"", b"", 0, None, None], 2),
        ([14, b"x" * 16, b"key", b"v" * (RECORD_VALUE_MAX_BYTES + 1), b"", 0, None, None], 3),
        ([14, b"x" * 16, b"key", b"", b"a b", 1, None, None], 4),
        ([14, b"x" * 16, b"key", b"", b"job", 0, None, None], 5),
        ([14, b"x" * 16, b"key", b"", b"", 1, None, None], 5),
        ([15, b"x" * 17, b"key", b"", 0, None, None], 1),
        ([15, b"x" * 16, b"", b"", 0, None, None], 2),
        ([15, b"x" * 16, b"key", b"a b", 1, None, None], 3),
        ([15, b"x" * 16, b"key", b"", 1, None, None], 4),
        ([14, b"x" * 16, b"key", b"", b"", 0, None], 0),
        ([15, b"x" * 16, b"key", b"", 0, True, None], 0),
        ([15, b"x" * 16, b"key", b"", 0, None, b""], 0),
    ],
)
@pytest.mark.shows("I7")
def test_invalid_argument_is_reported(client: TableClient, operation: list[Any], place: int) -> None:
    assert client.one(operation) == [INVALID, place]


def test_longest_key_name_and_value_are_accepted(client: TableClient) -> None:
    key, name, value = b"k" * 255, b"n" * 255, b"v" * RECORD_VALUE_MAX_BYTES
    token = client.one(acquire(name, 1))[1]
    version = client.one(put(key, value, 1, by=(name, token)))[1]
    before = client.machine.snapshot()
    assert decode(before)[0][At.RECORDS] == [[key, name, version, token, value]]
    client.machine.restore(before)
    assert client.machine.snapshot() == before


def test_number_of_records_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(records_max=2))
    assert [answer[0] for answer in client.all(put(b"a", b"", 1), put(b"b", b"", 2))] == [OK, OK]
    assert client.one(put(b"c", b"", 3)) == [LIMIT, 5]
    assert client.one(put(b"a", b"anew", 4))[0] == OK
    client.one(delete(b"b", 5))
    assert client.one(put(b"c", b"", 6))[0] == OK


def test_total_size_of_records_is_limited(make: Callable[..., Machine]) -> None:
    client = TableClient(make(records_bytes_max=10))
    token = client.one(acquire(b"job", 1))[1]
    assert client.one(put(b"key", b"12345678", 1)) == [LIMIT, 6]
    assert client.one(put(b"key", b"1234567", 1))[0] == OK
    assert client.one(put(b"key", b"12345", 2, by=(b"job", token))) == [LIMIT, 6]
    assert client.one(put(b"key", b"1234", 2, by=(b"job", token)))[0] == OK
    assert client.one(put(b"x", b"", 3)) == [LIMIT, 6]
    client.one(delete(b"key", 4, by=(b"job", token)))
    assert client.one(put(b"x", b"123456789", 5))[0] == OK


def test_nothing_is_written_when_versions_are_exhausted(client: TableClient) -> None:
    client.one(put(b"key", b"", 1))
    state = client.state()
    state[At.NEXT_TOKEN] = TOKEN_MAX
    client.machine.restore(pack(state))
    client = TableClient(client.machine)
    assert client.one(put(b"key", b"last", 2)) == [OK, TOKEN_MAX, 0]
    assert client.one(put(b"key", b"", 3)) == [LIMIT, 3]
    assert client.one(delete(b"key", 4)) == [LIMIT, 3]
    assert client.one(delete(b"absent", 5)) == [OK, 0, 0]


def test_snapshot_write_history_is_limited_to_default_size() -> None:
    client = TableClient(LeaseTable())
    kept = limits.RECORD_WRITES_KEPT
    table = LeaseTable()
    state = client.state()
    state[At.NEXT_TOKEN] = kept + 10
    state[At.WRITES] = [[ident(number), number, 0] for number in range(1, kept + 1)]
    table.restore(pack(state))
    assert table.snapshot() == pack(state)
    state[At.WRITES].append([ident(kept + 1), kept + 1, 0])
    with pytest.raises(ValueError, match="not a snapshot"):
        table.restore(pack(state))


@pytest.mark.parametrize(
    ("place", "value"),
    [
        (At.FORGOTTEN, 9),
        (At.FORGOTTEN, 1),
        (At.RECORDS, [[b"key", b"", 9, 0, b""]]),
        (At.RECORDS, [[b"key", b"", 0, 0, b""]]),
        (At.RECORDS, [[b"-", b"", 3, 0, b""]]),
        (At.RECORDS, [[b"key", b"job", 3, 0, b""]]),
        (At.RECORDS, [[b"key", b"", 3, 1, b""]]),
        (At.RECORDS, [[b"key", b"a b", 3, 1, b""]]),
        (At.RECORDS, [[b"key", b"job", 3, 3, b""]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"v" * (RECORD_VALUE_MAX_BYTES + 1)]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b""], [b"key", b"", 4, 0, b""]]),
        (At.RECORDS, [[b"key", b"", 4, 0, b""], [b"other", b"", 3, 0, b""]]),
        (At.RECORDS, [[b"key", b"", 3, 0]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"", b"q", 0]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"", b"", 0, 0]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"", b"q" * 129, 0, 0]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"", b"q", 2**53, 0]]),
        (At.RECORDS, [[b"key", b"", 3, 0, b"", b"q", 0, 2**53]]),
        (At.WRITES, [[b"x" * 15, 3, 0]]),
        (At.WRITES, [[b"x" * 16, 9, 0]]),
        (At.WRITES, [[b"x" * 16, 3, 3]]),
        (At.WRITES, [[b"x" * 16, 3, 0], [b"x" * 16, 4, 0]]),
        (At.WRITES, [[b"x" * 16, 4, 0], [b"y" * 16, 3, 0]]),
    ],
)
@pytest.mark.shows("I6")
def test_invalid_records_in_snapshot_are_rejected(place: int, value: Any) -> None:
    state: list[Any] = [
        b"tenure table",
        1,
        1,
        5_000,
        9,
        b"",
        0,
        1_000,
        [],
        [],
        0,
        [[b"key", b"job", 3, 2, b"v"]],
        [[b"w" * 16, 3, 2]],
        1,
    ]
    table = LeaseTable()
    table.restore(pack(state))
    assert table.snapshot() == pack(state)
    state[place] = value
    with pytest.raises(ValueError, match="not a snapshot"):
        table.restore(pack(state))
    assert table.record(b"key") == (b"job", 3, 2, b"v")


def test_snapshot_exceeding_record_limits_is_rejected() -> None:
    client = TableClient(LeaseTable())
    client.all(put(b"a", b"12345", 1), put(b"b", b"", 2))
    for small in (LeaseTable(records_max=1), LeaseTable(records_bytes_max=6), LeaseTable(writes_max=1)):
        with pytest.raises(ValueError, match="not a snapshot"):
            small.restore(client.machine.snapshot())


def test_record_reads_and_counters() -> None:
    table = LeaseTable()
    client = TableClient(table)
    token = client.one(acquire(b"job", 1))[1]
    client.all(put(b"a", b"12345", 1, by=(b"job", token)), put(b"b", b"", 2))
    assert table.record(b"a") == (b"job", token + 1, token, b"12345")
    assert table.record(b"b") == (b"", token + 2, 0, b"")
    assert table.record(b"c") is None
    assert (table.record_count, table.record_bytes) == (2, 1 + 3 + 5 + 1)


@pytest.mark.shows("I6")
def test_frozen_table_keeps_overwritten_and_deleted_records() -> None:
    client = TableClient(LeaseTable())
    client.all(*(put(b"k%d" % number, b"x" * number * 100, number + 1) for number in range(200)))
    table = client.machine
    assert isinstance(table, LeaseTable)
    before, frozen, more = table.snapshot(), table.freeze(), table.freeze()
    del more
    client.all(*(put(b"k%d" % number, b"y" * 100, number + 1_000) for number in range(100)))
    client.all(*(delete(b"k%d" % number, number + 2_000) for number in range(50, 200)))
    del table
    client.machine = LeaseTable()
    assert frozen()[:] == before


@pytest.mark.shows("I10")
def test_records_stay_fenced_after_restore(client: TableClient) -> None:
    token = client.one(acquire(b"job", 1))[1]
    client.all(put(b"bound", b"mine", 1, by=(b"job", token)), put(b"free", b"", 2))
    before = client.state()
    client.one([31, 0])
    assert client.state()[At.FORGOTTEN : At.NEXT_EVENT] == before[At.FORGOTTEN : At.NEXT_EVENT]
    assert client.one(put(b"bound", b"late", 3, by=(b"job", token))) == [FENCED, b"job"]
    assert client.one(put(b"bound", b"mine", 1, by=(b"job", token), known=0))[0] == OK
    client.pass_time(1_000)
    again = client.one(acquire(b"job", 2))[1]
    assert client.one(put(b"bound", b"next", 4, by=(b"job", again)))[0] == OK


def test_memory_of_overwritten_values_is_freed() -> None:
    """Overwriting a record with ever larger values must not keep the memory of the earlier ones."""
    client = TableClient(LeaseTable())
    table = client.machine
    assert isinstance(table, LeaseTable)
    for number in range(300):
        table.apply(batch([put(b"key", b"v" * (number * 218), number + 1)], 0, 1))
    assert table.memory_bytes < 4 << 20
