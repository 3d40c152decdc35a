"""Fuzz tests: no batch crashes the table, and a corrupted snapshot is either loaded completely or rejected."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tenure.cluster._table import LeaseTable
from tests.ext.table.encoding import At, batch, decode, pack
from tests.ext.table.invariants import InvariantChecker, State, check_state
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import BatchGenerator, TableComparison, run_script
from tests.ext.table.table_client import EPOCH
from tests.support.seeds import seed_factor, seeds


def crowded(rng: random.Random) -> tuple[LeaseTable, BatchGenerator]:
    """Return a table after 25 random batches, and the generator that produced them."""
    table = LeaseTable()
    generator = BatchGenerator(rng, names=6, ops_max=8)
    run_script(TableComparison([table]), generator, 25)
    return table, generator


def damaged(data: bytes, rng: random.Random) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.choice([1, 1, 1, 2, 5])):
        at = rng.randrange(len(changed) + 1)
        how = rng.randrange(4)
        if how == 0:
            changed[at : at + 1] = bytes([rng.randrange(256)])
        elif how == 1:
            del changed[at : at + rng.choice([1, 1, 3, 20])]
        elif how == 2:
            changed[at:at] = bytes(
                rng.choice([0, 1, 0x7F, 0x90, 0xC4, 0xCF, 0xDD, 0xFF]) for _ in range(rng.choice([1, 4]))
            )
        elif changed:
            changed[at % len(changed)] ^= 1 << rng.randrange(8)
    return bytes(changed)


def play_damaged_batches(seed: int, count: int) -> None:
    rng = random.Random(seed)
    table, generator = crowded(rng)
    model = Model()
    model.restore(table.snapshot())
    checker = InvariantChecker(table.snapshot(), 1_024)
    for _ in range(count):
        data = damaged(generator.next_batch(), rng)
        outcome = table.apply(data)
        assert outcome == model.apply(data), f"seed {seed}: {data.hex()}"
        checker.observe(data, *outcome, table.snapshot())


def restore_damaged_states(seed: int, count: int) -> int:
    """Try to restore corrupted snapshots, and return how many were accepted.

    An accepted snapshot must satisfy the invariants, and the table must then keep behaving like the model.
    """
    rng = random.Random(seed)
    table, generator = crowded(rng)
    intact = table.snapshot()
    taken = 0
    for _ in range(count):
        data = damaged(intact, rng) if rng.randrange(2) else with_one_value_changed(intact, rng)
        before = table.snapshot()
        try:
            table.restore(data)
        except ValueError:
            assert table.snapshot() == before, "a rejected snapshot changed the table"
            continue
        taken += 1
        check_state(State(table.snapshot()))
        continue_with_model(table, generator)
    return taken


def with_one_value_changed(snapshot: bytes, rng: random.Random) -> bytes:
    state: list[Any] = decode(snapshot)[0]
    row = rng.choice([state, *state[At.SESSIONS], *state[At.LEASES], *state[At.RECORDS], *state[At.WRITES]])
    at = rng.choice([*range(8), 10]) if row is state else rng.randrange(len(row))
    if isinstance(row[at], int):
        row[at] = max(
            0,
            rng.choice(
                [row[at] + 1, row[at] - 1, row[at] + 100, row[at] - 100, 0, 1, 2, 3, 2**32, 2**53, 2**63, 2**64 - 1]
            ),
        )
    else:
        row[at] = rng.choice([b"", row[at] + b"a", row[at][:-1], bytes(16), b"n1"])
    if rng.randrange(10) == 0:
        rng.shuffle(state[At.LEASES])
    return pack(state)


def continue_with_model(table: LeaseTable, generator: BatchGenerator) -> None:
    model = Model()
    model.restore(table.snapshot())
    comparison = TableComparison([table, model])
    generator.epoch = table.epoch
    generator.stamp = table.time_ms
    for _ in range(5):
        generator.record_replies(comparison.play(generator.next_batch())[0])


@given(st.binary(max_size=300))
@settings(max_examples=300)
@pytest.mark.shows("I7")
def test_arbitrary_bytes_do_not_crash_apply(data: bytes) -> None:
    for table in (LeaseTable(), crowded(random.Random(1))[0]) if len(data) > 250 else (LeaseTable(),):
        before = table.snapshot()
        replies, events = table.apply(data)
        if len(data) < 24:
            assert (replies, events, table.snapshot()) == (b"", b"", before)


@given(st.lists(st.binary(max_size=60), max_size=8), st.integers(-(2**63), 2**63 - 1))
@settings(max_examples=300)
@pytest.mark.shows("I7")
def test_arbitrary_operations_match_model(operations: list[bytes], stamp: int) -> None:
    comparison = TableComparison([LeaseTable(), Model()])
    comparison.play(batch([EPOCH], 0, 1))
    comparison.play(batch(operations, stamp, 1))


@given(st.binary(max_size=300))
@settings(max_examples=300)
def test_arbitrary_bytes_are_rejected_as_snapshot(data: bytes) -> None:
    table = LeaseTable()
    with pytest.raises(ValueError, match="not a snapshot"):
        table.restore(data)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.shows("I7")
def test_corrupted_batches_match_model(seed: int) -> None:
    play_damaged_batches(seed, 400)


@pytest.mark.shows("I6")
def test_corrupted_snapshot_is_loaded_completely_or_rejected() -> None:
    assert sum(restore_damaged_states(seed, 150) for seed in range(8)) > 100


@pytest.mark.campaign
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds(2 * seed_factor()))
@pytest.mark.shows("I6", "I7")
def test_many_corrupted_batches_and_snapshots(seed: int) -> None:
    play_damaged_batches(seed, 10_000)
    for more in range(10):
        restore_damaged_states(seed * 100 + more, 400)
