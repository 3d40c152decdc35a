"""The Python interface of the compiled module."""

from __future__ import annotations

import copy
import pickle
import runpy
from pathlib import Path
from typing import Any

import pytest

from tenure.cluster import _table
from tenure.cluster._table import PROTOCOL, LeaseTable
from tenure.cluster.protocol.limits import FORMAT_LEVEL

ROOT = Path(__file__).resolve().parents[3]


def test_compiled_modules_match_current_protocol() -> None:
    """If this test fails, rebuild the extensions with ``python setup.py build_ext --inplace``."""
    written = runpy.run_path(str(ROOT / "ext" / "protocol.py"))["sources"]()
    assert written["checksum.pxi"] == f"PROTOCOL = {PROTOCOL}\n"


def test_new_table_has_current_format_level() -> None:
    assert LeaseTable().level == FORMAT_LEVEL == 1


def test_new_table_is_empty() -> None:
    table = LeaseTable()
    assert (table.time_ms, table.epoch, table.next_token, table.cluster_id) == (0, 0, 1, b"")
    assert (table.lease_count, table.session_count, table.next_deadline()) == (0, 0, -1)


@pytest.mark.parametrize("wrong", [None, "text", 5, bytearray(30), memoryview(b"x" * 30)])
def test_batches_and_snapshots_must_be_bytes(wrong: Any) -> None:
    table = LeaseTable()
    for method in (table.apply, table.restore):
        with pytest.raises(TypeError):
            method(wrong)


def test_attributes_are_read_only() -> None:
    table: Any = LeaseTable()
    for name in ("time_ms", "epoch", "level", "next_token", "lease_count", "session_count", "cluster_id", "anything"):
        with pytest.raises(AttributeError):
            setattr(table, name, 1)


def test_table_cannot_be_pickled_or_copied() -> None:
    for attempt in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(TypeError, match="snapshot"):
            attempt(LeaseTable())


def test_any_integer_is_accepted_as_seed() -> None:
    for seed in (0, -1, 2**64, 2**200):
        assert LeaseTable(seed=seed).snapshot() == LeaseTable().snapshot()


def test_public_members_have_docstrings() -> None:
    public = [_table, LeaseTable, *[getattr(LeaseTable, name) for name in dir(LeaseTable) if not name.startswith("_")]]
    assert len(public) > 12
    assert all(thing.__doc__ for thing in public)
