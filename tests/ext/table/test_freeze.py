"""A frozen table serializes the state at the time of the freeze, on any thread, while the table keeps changing.

The random tests take the expected bytes from the model, because ``LeaseTable.snapshot`` itself uses a frozen table.
"""

from __future__ import annotations

import copy
import itertools
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tenure.cluster._table import FrozenTable, LeaseTable
from tests.ext.table.encoding import At, batch, decode, pack
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, TableComparison, run_script
from tests.ext.table.table_client import EPOCH, acquire, delete, put, release


def with_records(count: int, seed: int = 0) -> LeaseTable:
    table = LeaseTable(seed=seed, writes_max=10)
    table.apply(batch([EPOCH], 0, 1))
    for start in range(0, count, 1_000):
        numbers = range(start, min(start + 1_000, count))
        table.apply(batch([put(b"key-%d" % number, b"v" * (number % 300), number + 1) for number in numbers], 0, 1))
    return table


def filled(count: int) -> LeaseTable:
    table = LeaseTable()
    table.apply(batch([EPOCH], 0, 1))
    for start in range(0, count, 1_000):
        numbers = range(start, min(start + 1_000, count))
        table.apply(batch([acquire(b"name-%d" % number, number + 1) for number in numbers], 1_000, 1))
    return table


@pytest.mark.shows("I6")
def test_frozen_table_ignores_later_changes() -> None:
    table = filled(5_000)
    before = table.snapshot()
    frozen = table.freeze()
    table.apply(batch([acquire(b"other-%d" % number, number + 9_000) for number in range(5_000)], 500_000_000, 1))
    assert table.snapshot() != before
    del table
    assert frozen()[:] == before
    with pytest.raises(ValueError, match="only once"):
        frozen()[:]


@pytest.mark.parametrize("size", [1, 7, 1_000])
def test_slices_must_be_read_once_and_in_order(size: int) -> None:
    table = filled(100)
    content = table.freeze()()
    with pytest.raises(ValueError, match="sequentially from the start"):
        content[size:]
    assert b"".join(content[at : at + size] for at in range(0, len(content), size)) == table.snapshot()
    for unreadable in (content, table.freeze()):
        with pytest.raises(ValueError, match="only once"):
            unreadable[:]


def test_freeze_of_empty_table_and_during_index_growth() -> None:
    assert LeaseTable().freeze()()[:] == LeaseTable().snapshot()
    table = filled(0)
    for number in range(400):
        table.apply(batch([acquire(b"n%d" % number, number + 1)], 1, 1))
        assert table.freeze()()[:] == table.snapshot()


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.shows("I6")
def test_frozen_tables_survive_random_scripts(seed: int) -> None:
    """Several frozen tables exist at the same time, so every change must preserve the old data for each of them."""
    rng = random.Random(seed)
    table, model = LeaseTable(), Model()
    comparison, generator = (
        TableComparison([table, model]),
        BatchGenerator(rng, names=rng.choice([3, 40]), ops_max=rng.choice([5, 30])),
    )
    waiting: list[tuple[FrozenTable, bytes]] = []
    for _ in range(120):
        run_script(comparison, generator, 1)
        waiting.append((table.freeze(), model.snapshot()))
        while len(waiting) > 8 or (rng.randrange(3) == 0 and waiting):
            frozen, expected = waiting.pop(rng.randrange(len(waiting)))
            if rng.randrange(8):
                assert frozen()[:] == expected


@pytest.mark.shows("I6")
def test_records_that_change_during_serialization_keep_their_frozen_state() -> None:
    # The index is about to grow, so the new keys also start a resize.
    count, rng = 26_000, random.Random(1)
    table, ids = with_records(count), itertools.count(count + 1)
    state = decode(table.snapshot())[0]
    state[At.RECORDS] = [[b"key-%d" % number, b"", number + 1, 0, b"v" * (number % 300)] for number in range(count)]

    def change_some() -> None:
        keys = [b"key-%d" % rng.randrange(2 * count) for _ in range(100)]
        changes = [put(key, b"new", next(ids)) if rng.randrange(3) else delete(key, next(ids)) for key in keys]
        table.apply(batch(changes, 0, 1))

    frozen, rounds = table.freeze(), 0
    with ThreadPoolExecutor(1) as pool:
        serializing = pool.submit(frozen)
        while not serializing.done():
            change_some()
            rounds += 1
    pieces = []
    for at in range(0, len(frozen), 50_000):
        change_some()
        pieces.append(frozen[at : at + 50_000])
    assert rounds > 0
    assert b"".join(pieces) == pack(state)


def test_each_record_of_a_nearly_full_small_index_is_serialized_once() -> None:
    """With some seeds, a run of occupied slots wraps around the end of the index."""
    expected = with_records(52).snapshot()
    assert all(with_records(52, seed).snapshot() == expected for seed in range(300))


@pytest.mark.parametrize("fill", [filled, with_records])
def test_freeze_time_is_independent_of_table_size(fill: Callable[[int], LeaseTable]) -> None:
    """Freezing a table of five million leases used to take 0.5 s."""

    def ms_to_freeze(count: int) -> float:
        table, took = fill(count), []
        for _ in range(5):
            began = time.process_time_ns()
            frozen = table.freeze()
            took.append((time.process_time_ns() - began) / 1e6)
            del frozen
        return min(took)

    few, many = ms_to_freeze(2_000), ms_to_freeze(200_000)
    assert many < 20 * few, f"{many:.3f} ms against {few:.3f} ms"


def test_serializing_frozen_table_releases_gil() -> None:
    table = filled(100_000)
    expected = table.snapshot()
    made: list[bytes] = []
    frozen = [table.freeze() for _ in range(5)]
    writer = threading.Thread(target=lambda: made.extend(each()[:] for each in frozen))
    writer.start()
    turns = 0
    while writer.is_alive():
        turns += 1
    writer.join()
    assert made == [expected] * 5
    assert turns > 100


def test_frozen_table_cannot_be_copied() -> None:
    with pytest.raises(TypeError, match="cannot be pickled or copied"):
        copy.copy(FrozenTable())


def test_frozen_table_keeps_released_leases() -> None:
    table = filled(3_000)
    before, frozen, first = table.snapshot(), table.freeze(), table.next_token - 3_000
    table.apply(batch([release(b"name-%d" % number, number + 1, first + number) for number in range(3_000)], 1_000, 1))
    assert table.lease_count == 0
    assert frozen()[:] == before
