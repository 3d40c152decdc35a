"""Reading the table: lease rows, paginated listings, and the time at which a name becomes free."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table import model_views
from tests.ext.table.encoding import At, batch, pack
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, TableComparison
from tests.ext.table.table_client import (
    EPOCH,
    TICK,
    TableClient,
    acquire,
    extend,
    ident,
    release,
    revoke,
    session_open,
    session_renew,
)


@pytest.fixture
def table() -> LeaseTable:
    return LeaseTable()


@pytest.fixture
def client(table: LeaseTable) -> TableClient:
    return TableClient(table)


def test_rows_are_in_slot_order(table: LeaseTable, client: TableClient) -> None:
    client.now = 100
    client.all(session_open(5_000), acquire(b"job", 1, max_leaders=4, lease_ms=2_000, meta=b"meta"))
    client.all(
        acquire(b"job", 2, max_leaders=3, session=1),
        acquire(b"job", 3, max_leaders=3, min_ms=500),
        acquire(b"other", 4),
    )
    client.all(release(b"job", 3, 4), revoke(b"job", 0))
    assert table.rows(b"job", 150) == [
        (b"job", 0, 2, b"node1", 1_950, 50, 2_000, 4, 0, 1, b"meta"),
        (b"job", 1, 3, b"node2", 4_950, 50, 1_000, 3, 1, 0, b""),
        (b"job", 2, 4, b"node3", 450, 50, 1_000, 3, 0, 2, b""),
    ]
    assert [row[1] for row in table.rows(b"job", 600)] == [0, 1]
    assert table.rows(b"job", 5_099)[0][8] == 1
    assert table.rows(b"job", 5_100) == []
    assert table.rows(b"nobody", 0) == []


def test_read_time_is_clamped_to_table_time(table: LeaseTable, client: TableClient) -> None:
    client.now = 500
    client.one(acquire(b"job", 1))
    assert table.rows(b"job", -(2**63))[0][4:6] == (1_000, 0)
    assert table.next_free(b"job", 1, 0) == 1_500


Rows = list[tuple[Any, ...]]


def pages(
    table: LeaseTable, prefix: bytes, limit: int, between: Callable[[], object] = lambda: None, now_ms: int = 0
) -> Iterator[Rows]:
    """Yield all pages of a listing, calling ``between`` after each one."""
    after: tuple[bytes, int] | None = (b"", 0)
    while after is not None:
        rows, after = table.scan(prefix, *after, limit, now_ms)
        assert len(rows) <= limit
        yield rows
        between()


def places(listing: Iterable[Rows]) -> list[tuple[bytes, int]]:
    return [(row[0], row[1]) for rows in listing for row in rows]


def test_pages_list_every_occupant_once(table: LeaseTable, client: TableClient) -> None:
    names = [b"b", b"a", b"ab", b"a0", b"c", b"a/b"]
    client.all(*[acquire(name, 1) for name in names], *[acquire(b"group", by, max_leaders=5) for by in range(5)])
    for limit in (1, 2, 3, 11, 12, 1_000):
        found = list(pages(table, b"", limit))
        assert all(len(rows) == limit for rows in found[:-1])
        assert places(found) == sorted([(name, 0) for name in names] + [(b"group", slot) for slot in range(5)])
    assert places(pages(table, b"a", 3)) == [(b"a", 0), (b"a/b", 0), (b"a0", 0), (b"ab", 0)]
    assert table.scan(b"x" * 300, b"", 0, 100, 0) == ([], None)
    assert len(table.scan(b"", b"b" * 300, 0, 100, 0)[0]) == 6, "any name is a valid cursor"


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(3, 8))])
def test_stable_leases_are_listed_once_despite_concurrent_changes(seed: int) -> None:
    """This must hold while the table sorts its names, while the index grows, and when the cursor's lease is gone."""
    rng = random.Random(seed)
    table = LeaseTable()
    client = TableClient(table)
    stay = [b"stay-%d" % i for i in range([3, 60, 700, 6_000][seed % 4])]
    client.all(*[acquire(name, 1) for name in stay])
    held: dict[bytes, int] = {}
    turns = iter(range(25))

    def change() -> None:
        """Add and remove leases, but only 25 times, because new names could otherwise outpace the listing forever."""
        if (turn := next(turns, None)) is not None:
            gone = rng.sample(sorted(held), len(held) // 3)
            names = [b"goes-%d-%d" % (turn, i) for i in range(rng.randint(1, 600))]
            answers = client.all(
                *[release(name, 1, held.pop(name)) for name in gone], *[acquire(name, 1) for name in names]
            )
            held.update((name, answer[1]) for name, answer in zip(names, answers[len(gone) :], strict=True))

    found = places(pages(table, b"", rng.choice([1, 7, 40]), change))
    assert found == sorted(set(found))
    assert [name for name, _ in found if name.startswith(b"stay")] == sorted(stay)
    assert [name for name, _ in places(pages(table, b"", 1_000))] == sorted([*stay, *held])


def test_first_listing_sorts_in_steps_and_caches_order_for_a_minute() -> None:
    table = LeaseTable()
    table.apply(batch([EPOCH], 0, 1))
    table.apply(
        batch(
            [acquire(name, 1, lease_ms=600_000) for name in [*(b"other-%d" % i for i in range(20_000)), b"wanted"]],
            0,
            1,
        )
    )
    for now_ms, steps in [(0, 80), (59_999, 1), (119_999, 80)]:
        table.apply(batch([TICK], now_ms, 1))
        found = list(pages(table, b"wanted", 1_000))
        assert (places(found), len(found)) == ([(b"wanted", 0)], steps)


def test_page_skips_limited_number_of_expired_leases() -> None:
    table = LeaseTable()
    table.apply(batch([EPOCH], 0, 1))
    table.apply(
        batch([*(acquire(b"over-%05d" % i, 1, lease_ms=100) for i in range(15_000)), acquire(b"wanted", 1)], 0, 1)
    )
    assert places(pages(table, b"", 1_000, now_ms=100)) == [(b"wanted", 0)]
    assert table.scan(b"", b"", 0, 1_000, 100) == ([], (b"over-09999", 0))


def test_scan_is_not_slower_during_index_growth() -> None:
    """Compare the scan time when half of the index has been migrated with the time after the migration."""
    # The index grows when 13/16 of its 2**19 slots are full. The first round stops halfway through the migration.
    names = iter(range(1 << 20))
    full = (1 << 19) * 13 // 16
    times = []
    for count in (full + (1 << 14), full + (3 << 14)):
        table = LeaseTable()
        table.apply(batch([EPOCH], 0, 1))
        for _ in range(0, count, 1_000):
            table.apply(batch([acquire(b"name-%d" % next(names), 1) for _ in range(1_000)], 0, 1))
        began = time.thread_time()
        for _ in range(100):
            table.scan(b"", b"", 0, 1, 0)
        times.append(time.thread_time() - began)
    assert times[0] < 20 * times[1]


@pytest.mark.parametrize("seed", range(8))
def test_stable_records_are_listed_once_despite_concurrent_writes(seed: int) -> None:
    rng = random.Random(seed)
    table = LeaseTable()
    client = TableClient(table)
    ids = iter(range(1 << 20))

    def write(keys: Iterable[bytes]) -> None:
        client.all(*[[14, ident(next(ids)), key, b"value", b"", 0, None, None] for key in keys])

    stay = [b"stay/%d" % i for i in range(rng.choice([0, 3, 60, 700]))]
    write(stay)
    found: list[bytes] = []
    others: list[bytes] = []
    after: bytes | None = b""
    for turn in itertools.count():
        assert after is not None
        rows, after = table.scan_records(b"", after, rng.choice([1, 7, 40]), rng.choice([1, 1 << 20]))
        found += [row[0] for row in rows]
        if after is None:
            break
        if turn < 25:
            new = [b"goes/%d/%d" % (turn, i) for i in range(rng.randint(1, 60))]
            write([*new, *rng.sample(stay, len(stay) // 3)])
            others += new
            gone = [others.pop(rng.randrange(len(others))) for _ in range(len(others) // 3)]
            client.all(*[[15, ident(next(ids)), key, b"", 0, None, None] for key in gone])
    assert len(found) == len(set(found))
    assert sorted(key for key in found if key.startswith(b"stay")) == sorted(stay)
    whole, last = table.scan_records(b"stay", b"", 1_000, 1 << 20)
    assert (sorted(row[0] for row in whole), last) == (sorted(stay), None)
    assert [row[1:] for row in whole] == [table.record(row[0]) for row in whole]


def test_record_listing_takes_one_call_once_sorted() -> None:
    table = LeaseTable()
    client = TableClient(table)
    others = [b"%s/%d" % (kind, i) for kind in (b"done", b"twice") for i in range(10_000)]
    client.all(*[[14, ident(i), key, b"", b"", 0, None, None] for i, key in enumerate([*others, b"open/b", b"open/c"])])

    def listing() -> tuple[list[bytes], int]:
        for calls in itertools.count(1):
            rows, following = table.scan_records(b"open/", b"", 1_000, 1 << 20)
            if following is None:
                return [row[0] for row in rows], calls
            assert (rows, following, calls <= 80) == ([], b"", True)
        raise AssertionError

    assert listing() == ([b"open/b", b"open/c"], 80)
    client.all(
        [14, ident(30_000), b"open/a", b"", b"", 0, None, None], [15, ident(30_001), b"open/b", b"", 0, None, None]
    )
    assert listing() == ([b"open/a", b"open/c"], 1)
    # The sorted index is discarded when most of its leaves are nearly empty.
    client.all(*[[15, ident(40_000 + i), key, b"", 0, None, None] for i, key in enumerate(sorted(others)) if i % 100])
    assert listing() == ([b"open/a", b"open/c"], 1)


@pytest.mark.parametrize("limit", [0, -1, -(2**63)])
def test_page_has_at_least_one_row(table: LeaseTable, client: TableClient, limit: int) -> None:
    client.all(acquire(b"a", 1), acquire(b"b", 1))
    rows, following = table.scan(b"", b"", 0, limit, 0)
    assert len(rows) == 1
    assert following is not None


def test_next_free_is_zero_or_earliest_expiry(table: LeaseTable, client: TableClient) -> None:
    assert table.next_free(b"job", 1, 0) == 0
    client.all(acquire(b"job", 1, max_leaders=2, lease_ms=2_000), acquire(b"job", 2, max_leaders=3, lease_ms=1_000))
    assert table.next_free(b"job", 3, 0) == 1_000
    assert table.next_free(b"job", 3, 1_000) == 0
    assert table.next_free(b"job", 1, 1_000) == 2_000
    assert table.next_free(b"job", 1, 2_000) == 0
    assert table.next_free(b"other", 0, 0) == 0
    assert table.next_free(b"x" * 300, -(2**63), 2**63 - 1) == 0


def test_next_free_respects_grace_period(table: LeaseTable, client: TableClient) -> None:
    client.one(acquire(b"job", 1))
    state = client.state()
    state[At.GRANTS_FROM] = 5_000
    table.restore(pack(state))
    assert table.next_free(b"job", 1, 0) == 5_000
    assert table.next_free(b"other", 1, 4_999) == 5_000
    assert table.next_free(b"other", 1, 5_000) == 0


def test_next_deadline_is_exact(table: LeaseTable, client: TableClient) -> None:
    assert table.next_deadline() == -1
    client.all(acquire(b"a", 1, lease_ms=500), acquire(b"b", 1, lease_ms=800))
    assert table.next_deadline() == 500
    client.one(extend(b"a", 1, 1, lease_ms=2_000))
    assert table.next_deadline() == 800
    client.one(release(b"b", 1, 2))
    assert table.next_deadline() == 2_000
    client.one(session_open(300))
    assert table.next_deadline() == 300
    client.pass_time(200)
    client.one(session_renew(3))
    assert table.next_deadline() == 500


def test_next_deadline_is_in_past_until_sweep_finishes() -> None:
    table = LeaseTable(sweep_max=1)
    client = TableClient(table, sweep_max=1)
    client.all(*[acquire(b"n%d" % i, 1) for i in range(3)])
    client.now = 1_500
    ends = []
    for _ in range(3):
        client.one(TICK)
        ends.append(table.next_deadline())
    assert ends == [1_000, 1_000, -1]


def compare_reads(table: LeaseTable, model: Model, rng: random.Random) -> None:
    now = model.now + rng.choice([-100, 0, 0, 1, 50, 100, 300, 1_000, 10_000])
    name = b"n%d" % rng.randrange(5)
    assert table.rows(name, now) == model_views.rows(model, name, now)
    assert table.first_to_end(name, now) == model_views.first_to_end(model, name, now)
    assert table.chain_length(name) == model_views.chain_length(model, name)
    leaders = rng.choice([1, 2, 3, 1_024])
    assert table.next_free(name, leaders, now) == model_views.next_free(model, name, leaders, now)
    assert table.next_deadline() == model_views.next_deadline(model)
    prefix, limit = rng.choice([b"", b"n", b"n1", b"x"]), rng.choice([1, 2, 5])
    listed = [row for rows in pages(table, prefix, limit, now_ms=now) for row in rows]
    assert sorted(listed) == [row for row in model_views.all_rows(model, now) if row[0].startswith(prefix)]
    assert (table.lease_count, table.session_count) == (len(model.leases), len(model.sessions))
    # Tokens reach billions once a group is formed, so only the last 100 are checked as expired session ids.
    others = range(max(0, model.next_token - 100), model.next_token)
    assert table.live_sessions(sorted({*model.sessions, *others, 2**64 - 1})) == [*model.sessions]
    assert (table.time_ms, table.epoch, table.level) == (model.now, model.epoch, model.level)
    assert (table.next_token, table.cluster_id) == (model.next_token, model.cluster_id)


@pytest.mark.parametrize("seed", range(40))
def test_reads_agree_with_model(seed: int) -> None:
    rng = random.Random(seed)
    sweep_max = rng.choice([1, 3, 1_024])
    table, model = LeaseTable(sweep_max=sweep_max), Model(sweep_max=sweep_max)
    comparison, generator = TableComparison([table, model], sweep_max), BatchGenerator(rng, names=5, ops_max=6)
    for _ in range(30):
        generator.record_replies(comparison.play(generator.next_batch())[0])
        compare_reads(table, model, rng)
