"""The stores that need no server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tenure.testing import StoreContract


class TestMemory(StoreContract):
    @pytest.fixture
    def store_url(self) -> str:
        return "memory:"


class TestSqlite(StoreContract):
    @pytest.fixture
    def store_url(self, tmp_path: Path) -> str:
        return f"sqlite:///{tmp_path}/leases.db"
