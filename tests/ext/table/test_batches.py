"""Batch handling: headers, epochs, cluster time, malformed operations and group-level operations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tenure.cluster.protocol import limits
from tenure.core.limits import LEASE_MAX_MS, LEASE_MIN_MS, MAX_LEADERS_MAX, NAME_MAX_BYTES, TOKEN_MAX
from tenure.core.values import Outcome
from tests.ext.table.encoding import HEADER, At, batch, decode_all, pack
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import (
    EPOCH,
    GRANTED,
    INVALID,
    LIMIT,
    NOT_YET,
    OK,
    TICK,
    WRONG_EPOCH,
    TableClient,
    acquire,
    acquire_all,
    extend,
    ident,
    release,
    revoke,
    session_open,
)

# Headers


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01" * 23,
        batch([TICK], 0, 1, level=0),
        batch([TICK], 0, 1, level=2),
        b"\x01\x01" + batch([TICK], 0, 1)[2:],
        b"\x01\x00\x01\x00" + batch([TICK], 0, 1)[4:],
        b"\x01\x00\x00\x01" + batch([TICK], 0, 1)[4:],
        batch([TICK], 0, 1, count=3),
        batch([TICK], 0, 1, count=2**32 - 1),
        batch([], 9_000, 1, count=1),
    ],
)
@pytest.mark.shows("I7")
def test_batch_with_invalid_header_is_ignored(client: TableClient, data: bytes) -> None:
    client.one(acquire(b"job", 1))
    before = client.state()
    assert client.send(data) == []
    assert client.events == []
    assert client.state() == before


def test_empty_batch_advances_time_and_sweeps(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.send(batch([], 1_000, 1)) == []
    assert client.kinds() == [3]


def test_trailing_bytes_are_ignored(client: TableClient) -> None:
    assert client.send(batch([TICK], 0, 1) + b"\xc1\xff") == [[OK]]
    assert client.send(batch([TICK, TICK], 0, 1, count=1)) == [[OK]]


@pytest.mark.parametrize(
    "odd",
    [
        b"\xc1",
        b"\x0a",
        b"\x90",
        b"\x92\x0a\x00",
        b"\x91\x0e",
        b"\x91\xff",
        b"\x91\xd0\x0a",
        b"\x91\xcb\0\0\0\0\0\0\0\0",
        b"\x81\x0a\x00",
        pack([4, b"7"]),
        pack([6, "x" * 16, b"job"]),
        pack([7, b"job", 0, 1]),
        pack([7, b"job", False, True]),
        pack([3, ident(1), b"job", -1, 1_000]),
        pack([13, ident(1), b"job"]),
        pack([2, ident(1), [b"a", 1], 1_000, 1, 0, 0, b"", b""]),
        pack(acquire(b"x" * 200, 1))[:-150],
    ],
)
@pytest.mark.shows("I7")
def test_malformed_operation_invalidates_rest_of_batch(client: TableClient, odd: bytes) -> None:
    assert client.all(TICK, odd, TICK, TICK) == [[OK], [INVALID, 0], [INVALID, 0], [INVALID, 0]]


def test_integers_bytes_and_arrays_are_read_in_any_width(client: TableClient) -> None:
    wide = (
        b"\xdd\x00\x00\x00\x09" + b"\xcf" + bytes(7) + b"\x01" + b"\xc6\x00\x00\x00\x10" + ident(1)
        + b"\xc5\x00\x03job" + b"\xcf" + (1_000).to_bytes(8, "big") + b"\xcd\x00\x01" + b"\xcc\x00"
        + b"\xce\x00\x00\x00\x00" + b"\xc6\x00\x00\x00\x00" * 2
    )  # fmt: skip
    assert client.all(wide, acquire(b"job", 1)) == [[OK, 1, 0, 1_000, False]] * 2


# Arguments


NAME = b"a" * NAME_MAX_BYTES


@pytest.mark.parametrize(
    ("operation", "place"),
    [
        ([1, b"x" * 15, b"", 1, 0, 2, 0, b"x" * 256, b""], 1),
        ([1, ident(1), b"", 1, 0, 2, 0, b"x" * 256, b""], 2),
        (acquire(b"-job", 1), 2),
        (acquire(b".job", 1), 2),
        (acquire(b"j ob", 1), 2),
        (acquire(b"job\n", 1), 2),
        (acquire("jöb".encode(), 1), 2),
        (acquire(b"job\0", 1), 2),
        (acquire(NAME + b"a", 1), 2),
        (acquire(b"job", 1, lease_ms=99), 3),
        (acquire(b"job", 1, lease_ms=LEASE_MAX_MS + 1), 3),
        (acquire(b"job", 1, lease_ms=2**64 - 1), 3),
        (acquire(b"job", 1, max_leaders=0), 4),
        (acquire(b"job", 1, max_leaders=MAX_LEADERS_MAX + 1), 4),
        (acquire(b"job", 1, max_leaders=2**32 + 1), 4),
        (acquire(b"job", 1, min_ms=1_001), 5),
        (acquire(b"job", 1, min_ms=2**32), 5),
        (acquire(b"job", 1, node=b"x" * 256), 7),
        (acquire(b"job", 1, meta=b"x" * 4_097), 8),
        (acquire_all([], 1), 2),
        (acquire_all([b"a", b"b", b"a"], 1), 2),
        (acquire_all([b"a", b""], 1), 2),
        (acquire_all([b"n%d" % i for i in range(65)], 1), 2),
        (acquire_all([b"a"], 1, max_leaders=0), 4),
        (extend(b"job", 1, 1, lease_ms=99), 4),
        ([3, b"", b"job", 1, 1_000], 1),
        (extend(b"", 1, 1), 2),
        (release(b"job", 1, 1, outcome=max(Outcome) + 1), 4),
        (release(b"", 1, 1), 2),
        ([6, b"x" * 17, b"job"], 1),
        ([6, ident(1), b"/job"], 2),
        (revoke(b""), 1),
        (revoke(b"job", MAX_LEADERS_MAX), 2),
        ([9, 0], 1),
        ([9, 256], 1),
        ([11, b"", 0], 1),
        ([11, b"c" * 16, limits.WALL_MAX_MS + 1], 2),
        (session_open(99), 1),
        (session_open(1_000, b"x" * 256), 2),
        ([13, ident(1), b"", 1], 2),
    ],
)
@pytest.mark.shows("I7")
def test_out_of_range_argument_is_reported_and_batch_continues(
    client: TableClient, operation: list[Any], place: int
) -> None:
    before = client.state()
    assert client.all(operation, TICK) == [[INVALID, place], [OK]]
    assert client.state() == before


@pytest.mark.parametrize(
    "operation",
    [
        acquire(b"a", 1),
        acquire(b"0_-:./Z", 1),
        acquire(NAME, 1, lease_ms=LEASE_MIN_MS, min_ms=100),
        acquire(b"job", 1, lease_ms=LEASE_MAX_MS, min_ms=LEASE_MAX_MS, max_leaders=1_024),
        acquire(b"job", 1, node=b"\xff" * 255, meta=b"\0" * 4_096),
        acquire_all([b"n%d" % i for i in range(64)], 1),
    ],
)
def test_boundary_values_are_accepted(client: TableClient, operation: list[Any]) -> None:
    assert client.one(operation)[0] == OK
    assert client.state()[At.LEASES][0][11:] == [operation[7], operation[8]]


# Epochs and time


@pytest.mark.shows("I3")
def test_epoch_entry_starts_epoch_without_advancing_time(client: TableClient) -> None:
    client.now = 500
    client.one(acquire(b"job", 1))
    assert client.send(batch([EPOCH], 9_000, 2)) == [[OK, 500]]
    assert client.events == []
    assert client.state()[At.EPOCH : At.NEXT_TOKEN] == [2, 500]


@pytest.mark.shows("I3")
def test_repeated_epoch_entry_changes_nothing(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    before = client.state()
    assert client.send(batch([EPOCH], 9_000, 1)) == [[OK, 0]]
    assert client.state() == before


@pytest.mark.shows("I3")
def test_batch_from_other_epoch_is_rejected_entirely(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    client.send(batch([EPOCH], 0, 5))
    before = client.state()
    for epoch in (0, 1, 4, 6, 2**64 - 1):
        assert client.send(batch([TICK, acquire(b"other", 1), b"\xc1"], 9_000, epoch)) == [[WRONG_EPOCH]] * 3
    assert client.send(batch([EPOCH], 9_000, 4)) == [[WRONG_EPOCH]]
    assert client.send(batch([EPOCH, TICK], 9_000, 6)) == [[WRONG_EPOCH]] * 2
    assert client.events == []
    assert client.state() == before


def test_epoch_operation_must_be_alone_in_batch(client: TableClient) -> None:
    assert client.all(TICK, EPOCH, TICK) == [[OK], [INVALID, 0], [OK]]


@pytest.mark.shows("I3")
def test_cluster_time_never_decreases(client: TableClient) -> None:
    for stamp, expected in ((500, 500), (499, 500), (0, 500), (-1, 500), (-(2**63), 500), (501, 501)):
        client.send(batch([TICK], stamp, 1))
        assert client.state()[At.TIME] == expected


@pytest.mark.shows("I3")
def test_batch_with_out_of_range_timestamp_is_applied_without_advancing_time(client: TableClient) -> None:
    for stamp in (limits.STAMP_MAX_MS + 1, 2**62, 2**63 - 1):
        assert client.send(batch([TICK], stamp, 1)) == [[OK]]
        assert client.state()[At.TIME] == 0


@pytest.mark.shows("I7")
def test_deadlines_do_not_overflow_at_maximum_time(client: TableClient) -> None:
    client.now = limits.STAMP_MAX_MS
    longest = LEASE_MAX_MS
    _, session, remaining = client.one(session_open(longest))
    assert remaining == longest
    assert client.one(acquire(b"job", 1, lease_ms=longest, min_ms=longest, session=session)) == [
        OK,
        2,
        0,
        longest,
        False,
    ]
    assert client.one(extend(b"job", 1, 2, lease_ms=longest)) == [OK, longest]
    assert client.one(release(b"job", 1, 2)) == [OK]
    assert client.one(acquire(b"job", 2))[2] == longest


# The Raft group


@pytest.mark.shows("I2")
def test_only_first_init_takes_effect(client: TableClient) -> None:
    floor = 1_700_000_000 << 21
    assert client.one([11, b"c" * 16, 1_700_000_000_999]) == [OK, b"c" * 16, floor]
    assert client.one(acquire(b"job", 1))[1] == floor
    assert client.one([11, b"d" * 16, 1_800_000_000_000]) == [OK, b"c" * 16, floor + 1]


@pytest.mark.shows("I2")
def test_init_never_lowers_token_counter(client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    assert client.one([11, bytes(16), 999]) == [OK, bytes(16), 2]
    assert client.state()[At.CLUSTER_ID] == bytes(16)


def test_format_level_never_decreases(client: TableClient) -> None:
    assert client.all([9, 1], [9, 255], [9, 7]) == [[OK, 1], [OK, 255], [OK, 255]]


def state_with(make: Callable[..., Machine], **changes: int) -> TableClient:
    """Return a client of a table that was restored from a snapshot with these fields changed."""
    machine = make()
    machine.apply(batch([EPOCH], 0, 1))
    state = TableClient(machine).state()
    for place, value in changes.items():
        state[{"next_token": 4, "grants_from": 6}[place]] = value
    machine.restore(pack(state))
    return TableClient(machine)


def test_nothing_is_granted_during_grace_period(make: Callable[..., Machine]) -> None:
    client = state_with(make, grants_from=500)
    client.now = 100
    assert client.all(acquire(b"job", 1), acquire_all([b"a", b"b"], 1), session_open()) == [
        [NOT_YET, 400],
        [NOT_YET, 400],
        [OK, 1, 1_000],
    ]
    client.now = 500
    assert client.one(acquire(b"job", 1))[0] == OK


@pytest.mark.shows("I2")
def test_nothing_is_granted_when_tokens_are_exhausted(make: Callable[..., Machine]) -> None:
    client = state_with(make, next_token=TOKEN_MAX - 1)
    assert client.one(acquire_all([b"a", b"b", b"c"], 1)) == [LIMIT, 3]
    assert client.one(acquire(b"a", 1))[1] == TOKEN_MAX - 1
    assert client.one(session_open())[1] == TOKEN_MAX
    assert client.all(acquire(b"b", 1), session_open()) == [[LIMIT, 3]] * 2
    assert client.state()[At.NEXT_TOKEN] == TOKEN_MAX + 1


def test_event_numbers_are_consecutive_and_increasing(make: Callable[..., Machine]) -> None:
    client = TableClient(make())
    assert client.state()[At.NEXT_EVENT] == 1
    client.all(acquire(b"a", 1), acquire(b"b", 1), acquire(b"a", 2), release(b"a", 1, 1))
    assert client.state()[At.NEXT_EVENT] == 4
    # Like tokens, the event numbers of a new or restored group start above those of any earlier group.
    client.all([11, ident(9), 1_000_000], acquire(b"c", 1))
    assert client.state()[At.NEXT_EVENT] == (1_000 << 21) + 1


def test_replies_and_events_are_concatenated_arrays(make: Callable[..., Machine]) -> None:
    machine = make()
    machine.apply(batch([EPOCH], 0, 1))
    replies, events = machine.apply(batch([acquire(b"a", 1), TICK, acquire(b"b", 1)], 0, 1))
    assert decode_all(replies) == [[OK, 1, 0, 1_000, False], [OK], [OK, 2, 0, 1_000, False]]
    assert decode_all(events) == [[GRANTED, b"a", 0, 1, b"node1", b""], [GRANTED, b"b", 0, 2, b"node1", b""]]
    assert HEADER.size == 24
