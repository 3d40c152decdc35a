"""Tables with many leases: index growth, memory use and sweep order."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import batch, decode_all
from tests.ext.table.support_costs import NAME, fill, fresh
from tests.ext.table.table_client import (
    EPOCH,
    EXPIRED,
    HELD,
    NOT_HELD,
    OK,
    TICK,
    acquire,
    extend,
    ident,
    release,
    session_open,
)


@pytest.mark.parametrize(("names", "batches"), [(40, 300), (300, 200), (6_000, 60)])
@pytest.mark.shows("I1", "I4")
def test_random_churn_while_index_grows(names: int, batches: int) -> None:
    """Compare all replies and expiries with a dict. Few names cause long probe sequences, and many grow the index."""
    rng = random.Random(names)
    table, now = fresh(sweep_max=2**20), 0
    held: dict[bytes, tuple[int, int, int]] = {}  # name: (id, token, end)
    for _ in range(batches):
        now += rng.choice([0, 10, 200])
        due = sorted((end, token, name) for name, (_, token, end) in held.items() if end <= now)
        for _, _, name in due:
            del held[name]
        operations, expected = [], []
        for _ in range(rng.choice([1, 50, 400])):
            name, by = NAME % rng.randrange(names), rng.randrange(1, 4)
            owner, token, end = held.get(name, (0, 0, 0))
            if rng.randrange(2):
                lease_ms = rng.choice([100, 300, 2_000, 60_000])
                operations.append(acquire(name, by, lease_ms=lease_ms))
                if owner:
                    expected.append(OK if owner == by else HELD)
                else:
                    expected.append(OK)
                    held[name] = (by, -1 - len(expected), now + lease_ms)
            elif rng.randrange(3) == 0 and token >= 0:
                operations.append(extend(name, by, token, 5_000))
                expected.append(OK if owner == by else NOT_HELD)
                if owner == by:
                    held[name] = (owner, token, max(end, now + 5_000))
            elif token >= 0:
                operations.append(release(name, by, token))
                expected.append(OK if owner == by else NOT_HELD)
                if owner == by:
                    del held[name]
        replies, events = table.apply(batch(operations, now, 1))
        answers = decode_all(replies)
        assert [answer[0] for answer in answers] == expected
        # Leases granted in this batch have a negative placeholder for their position. Replace it with the token.
        held.update({name: (by, answers[-2 - token][1], end) for name, (by, token, end) in held.items() if token < 0})
        assert [event[3] for event in decode_all(events) if event[0] == EXPIRED] == [token for _, token, _ in due]
        assert table.lease_count == len(held)
    assert {row[0]: row[2] for row in all_rows(table)} == {name: token for name, (_, token, _) in held.items()}


@pytest.mark.shows("I1")
def test_held_names_are_found_at_every_step_of_index_growth() -> None:
    """Many seeds are tried, because the hash seed determines whether a probe sequence wraps into migrated slots."""
    for seed in range(300):
        table, rng = LeaseTable(seed=seed), random.Random(seed)
        table.apply(batch([EPOCH], 0, 1))
        held: dict[bytes, int] = {}
        for i in range(130):
            name = NAME % i
            gone = [held_name for held_name in held if rng.random() < 0.01]
            answers = decode_all(
                table.apply(batch([acquire(name, 1), *(release(n, 1, held.pop(n)) for n in gone)], 0, 1))[0]
            )
            held[name] = answers[0][1]
            assert all(table.rows(held_name, 0) for held_name in held), f"seed {seed}, name {i}"


def all_rows(table: LeaseTable) -> Iterator[tuple[object, ...]]:
    after: tuple[bytes, int] | None = (b"", 0)
    while after:
        rows, after = table.scan(b"", *after, 2_000, 0)
        yield from rows


@pytest.mark.shows("I7")
def test_sessions_with_many_leases_are_swept_in_order() -> None:
    """Three sessions expire in the same batch, and their leases are swept in one global order, in limited steps."""
    rng = random.Random(3)
    table = fresh(sweep_max=700)
    ends: dict[int, int] = {}  # The deadline of each token.
    replies, _ = table.apply(batch([session_open(1_000), session_open(1_000), session_open(1_500)], 0, 1))
    lifetimes = {0: 0, **{answer[1]: answer[2] for answer in decode_all(replies)}}
    for first in range(0, 9_000, 300):
        operations = []
        for i in range(first, first + 300):
            session, lease_ms = rng.choice([0, *lifetimes]), rng.choice([500, 1_000, 1_500, 3_000])
            operations.append(acquire(NAME % i, 1, lease_ms=lease_ms, session=session))
            ends[i + 4] = max(lease_ms, lifetimes[session])
        table.apply(batch(operations, 0, 1))
    longer = rng.sample(sorted(ends), 500)
    table.apply(batch([extend(NAME % (token - 4), 1, token, 2_500) for token in longer], 0, 1))
    ends.update({token: max(ends[token], 2_500) for token in longer})
    expected = [token for _, token in sorted((end, token) for token, end in ends.items() if end <= 2_000)]
    swept: list[int] = []
    while step := [event[3] for event in decode_all(table.apply(batch([TICK], 2_000, 1))[1])]:
        assert len(step) <= 700
        swept += step
        table.restore(table.snapshot())
    assert swept == expected
    assert table.session_count == 0


@pytest.mark.parametrize("on_a_session", [False, True])
def test_memory_per_lease(on_a_session: bool, record_property: Callable[[str, object], None]) -> None:
    """Uses 24-byte names and 15-byte node ids. ``bench`` has the same measurement for a million leases."""
    table = fresh()
    empty = table.memory_bytes
    session = 0
    if on_a_session:
        session = decode_all(table.apply(batch([session_open(60_000)], 0, 1))[0])[0][1]
    fill(table, 200_000, session=session)
    each = (table.memory_bytes - empty) / 200_000
    record_property("bytes_per_lease", round(each, 1))
    assert each < 120


def test_freed_memory_is_reused() -> None:
    """The table stops growing when leases of many sizes are repeatedly granted and ended in every possible way."""
    table, now, grown = fresh(sweep_max=2**20), 0, []
    for _ in range(12):
        rng = random.Random(1)
        replies, _ = table.apply(batch([session_open(5_000, b"n" * rng.randrange(200)) for _ in range(1_500)], now, 1))
        sessions = [0, *(answer[1] for answer in decode_all(replies))]
        operations = [
            acquire(
                b"n%d" % i,
                i,
                lease_ms=rng.choice([1_000, 60_000]),
                min_ms=rng.choice([0, 1_000]),
                session=rng.choice(sessions),
                node=b"x" * rng.randrange(100),
                meta=b"m" * rng.choice([0, 0, 7, 900, 4_096]),
            )
            for i in range(1, 1_500)
        ]
        granted = decode_all(table.apply(batch(operations, now, 1))[0])
        endings = [release(b"n%d" % i, i, granted[i - 1][1], rng.randrange(5)) for i in range(1, 1_500, 3)]
        endings += [[6, ident(i), b"n%d" % i] for i in range(2, 1_500, 3)]
        endings += [[7, b"n%d" % i, None, bool(i % 2)] for i in range(3, 1_500, 6)]
        table.apply(batch(endings, now, 1))
        now += 100_000
        table.apply(batch([TICK], now, 1))
        assert (table.lease_count, table.session_count, table.next_deadline()) == (0, 0, -1)
        grown.append(table.memory_bytes)
    assert grown[1:] == [grown[1]] * 11


@pytest.mark.shows("I6")
def test_large_table_snapshot_round_trip() -> None:
    table = fresh()
    fill(table, 300_000)
    snapshot = table.snapshot()
    other = LeaseTable(seed=7)
    other.restore(snapshot)
    assert other.snapshot() == snapshot
    tail = batch([release(NAME % i, i, i + 1) for i in range(0, 300_000, 1_000)], 0, 1)
    assert other.apply(tail) == table.apply(tail)
    assert other.snapshot() == table.snapshot()
