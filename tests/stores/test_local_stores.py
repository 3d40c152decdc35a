"""The stores that need no server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tenure.testing import StoreContract
from tests.stores.support_kills import one_holder_at_a_time


class TestMemory(StoreContract):
    @pytest.fixture
    def store_url(self) -> str:
        return "memory:"


class TestSqlite(StoreContract):
    @pytest.fixture
    def store_url(self, tmp_path: Path) -> str:
        return f"sqlite:///{tmp_path}/leases.db"


@pytest.mark.long
def test_one_holder_under_kills_on_sqlite(tmp_path: Path) -> None:
    one_holder_at_a_time(f"sqlite:///{tmp_path}/leases.db", tmp_path, None)
