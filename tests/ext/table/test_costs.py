"""The time of operations and restores, and the memory use over time, are proportional to the amount of data."""

from __future__ import annotations

from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tenure.core.limits import MAX_LEADERS_MAX, METADATA_MAX_BYTES, NAME_MAX_BYTES
from tests.ext.table.encoding import At, batch, decode_all, pack
from tests.ext.table.support_costs import fresh, ms_of
from tests.ext.table.table_client import (
    EXPIRED,
    GRANTED,
    OK,
    acquire,
    acquire_all,
    extend,
    ident,
    release,
    session_open,
    session_renew,
)


def claim(name: bytes, by: int, lease_ms: int) -> list[Any]:
    return acquire(name, by, lease_ms=lease_ms, max_leaders=MAX_LEADERS_MAX, node=b"w")


NAMES = [b"n%d" % i for i in range(16)]


def with_lapsed(live: int, lapsed: int) -> LeaseTable:
    """Return a table of leader groups with live leases in the low slots and expired, unswept leases above them."""
    table = fresh(sweep_max=0)
    for name in NAMES:
        operations = [claim(name, by, 60_000) for by in range(live)]
        table.apply(batch(operations + [claim(name, by, 1_000) for by in range(live, live + lapsed)], 0, 1))
    return table


def ms_to_acquire_all(live: int, lapsed: int) -> float:
    took = []
    for _ in range(3):
        table = with_lapsed(live, lapsed)
        data = batch([acquire_all(NAMES, 9_999, max_leaders=MAX_LEADERS_MAX)], 2_000, 1)
        took.append(ms_of(lambda table=table, data=data: table.apply(data)))  # type: ignore[misc]
        assert table.lease_count == len(NAMES) * (live + 1)
    return min(took)


@pytest.mark.shows("I7")
def test_removing_expired_group_leases_takes_linear_time() -> None:
    """Scanning past the live holders for each expired lease used to take 25 times as long."""
    among_live, alone = ms_to_acquire_all(512, 511), ms_to_acquire_all(1, 511)
    assert among_live < 10 * alone, f"{among_live:.2f} ms against {alone:.2f} ms"


@pytest.mark.shows("I7")
def test_expired_group_leases_are_reported_in_slot_order_before_grant() -> None:
    table = fresh(sweep_max=0)
    table.apply(batch([claim(b"job", by, 60_000 if by % 3 == 1 else 1_000 - by) for by in range(9)], 0, 1))
    replies, events = table.apply(batch([claim(b"job", 77, 60_000)], 2_000, 1))
    assert decode_all(replies)[0][:3] == [OK, 10, 0]
    reported = [(event[0], event[2]) for event in decode_all(events)]
    assert reported == [*((EXPIRED, slot) for slot in (0, 2, 3, 5, 6, 8)), (GRANTED, 0)]
    assert [row[1] for row in table.rows(b"job", 2_000)] == [0, 1, 4, 7]


@pytest.mark.parametrize("what", ["leases", "sessions"])
@pytest.mark.shows("I7")
def test_next_deadline_is_computed_incrementally(what: str) -> None:
    """After a million extensions, the first call on a new Raft leader used to take 0.23 s."""
    table, tokens = fresh(), range(1, 5_001)
    if what == "leases":
        table.apply(batch([acquire(b"n%d" % i, i, lease_ms=60_000) for i in tokens], 0, 1))
        table.apply(batch([extend(b"n%d" % i, i, i, lease_ms=60_000) for i in tokens], 1_000, 1))
    else:
        table.apply(batch([session_open(60_000) for _ in tokens], 0, 1))
        table.apply(batch([session_renew(i) for i in tokens], 1_000, 1))
    deadlines = [table.next_deadline() for _ in range(6)]
    assert deadlines[:4] == [60_000] * 4, "each call does limited work and may return an early deadline"
    assert deadlines[5] == 61_000


def snapshot_of_groups(groups: int, size: int) -> bytes:
    table = fresh()
    for group in range(groups):
        table.apply(batch([claim(b"g%05d" % group, by, 60_000) for by in range(size)], 0, 1))
    return table.snapshot()


@pytest.mark.shows("I6")
def test_restoring_large_groups_takes_linear_time() -> None:
    """Large leader groups used to take 65 times as long to restore as the same number of single leases."""
    single, grouped = snapshot_of_groups(20_000, 1), snapshot_of_groups(20, 1_000)
    table = LeaseTable()
    ms_single = min(ms_of(lambda: table.restore(single)) for _ in range(3))
    ms_grouped = min(ms_of(lambda: table.restore(grouped)) for _ in range(3))
    assert table.snapshot() == grouped
    assert ms_grouped < 10 * ms_single, f"{ms_grouped:.1f} ms against {ms_single:.1f} ms"


@pytest.mark.parametrize("order", ["rising", "falling", "mixed"])
@pytest.mark.shows("I1", "I6")
def test_group_is_restored_regardless_of_slot_grant_order(order: str) -> None:
    slots = {"rising": range(100), "falling": range(99, -1, -1), "mixed": [i * 37 % 100 for i in range(100)]}[order]
    leases = [[ident(i), b"job", slot, i + 1, 0, 9_000, 9_000, 0, 101, 0, 0, b"w", b""] for i, slot in enumerate(slots)]
    state = [b"tenure table", 1, 1, 0, 200, b"", 0, 9_000, [], leases, 0, [], [], 1]
    table = LeaseTable()
    table.restore(pack(state))
    assert [row[1] for row in table.rows(b"job", 0)] == list(range(100))
    assert table.snapshot() == pack(state)
    replies, _ = table.apply(batch([acquire(b"job", 9_999, max_leaders=101)], 0, 1))
    assert decode_all(replies)[0][:3] == [OK, 200, 100]
    for place, value in ((2, slots[3]), (0, ident(3))):
        for one, other in ((3, 90), (3, 4)):
            broken = [list(lease) for lease in leases]
            broken[other][place] = value
            with pytest.raises(ValueError, match="not a snapshot"):
                LeaseTable().restore(pack([*state[: At.LEASES], broken, *state[At.FORGOTTEN :]]))
            # An expired lease may share its acquisition id with another lease, but not its slot.
            broken[one][5:7] = [1_000, 1_000]
            late = [*state[: At.TIME], 2_000, *state[At.NEXT_TOKEN : At.LEASES], broken, *state[At.FORGOTTEN :]]
            if place == 0:
                table.restore(pack(late))
                assert table.snapshot() == pack(late)
            else:
                with pytest.raises(ValueError, match="not a snapshot"):
                    table.restore(pack(late))


@pytest.mark.parametrize("what", ["metadata", "names"])
def test_memory_stays_bounded_when_leases_change_size(what: str) -> None:
    table, token, most = fresh(), 1, 0
    before = table.memory_bytes
    largest = {"metadata": METADATA_MAX_BYTES, "names": NAME_MAX_BYTES}[what]
    count = {"metadata": 500, "names": 4_000}[what]
    for size in range(largest, 8, -largest // 60):
        if what == "names":
            names, meta = [b"%0*d" % (size, i) for i in range(count)], b""
        else:
            names, meta = [b"%08d" % i for i in range(count)], b"m" * size
        operations = [acquire(name, 1, lease_ms=60_000, meta=meta) for name in names]
        assert {answer[0] for answer in decode_all(table.apply(batch(operations, 0, 1))[0])} == {OK}
        # Each lease uses about 100 bytes in addition to its name and metadata.
        most = max(most, sum(map(len, names)) + count * (100 + len(meta)))
        table.apply(batch([release(name, 1, token + i) for i, name in enumerate(names)], 0, 1))
        token += count
    assert table.lease_count == 0
    assert table.memory_bytes - before < 9 * most, f"{(table.memory_bytes - before) / most:.1f} times"
