"""Fixtures that run each test against both the compiled lease table and its Python reference model."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tenure.cluster._table import LeaseTable
from tests.ext.table.model import Model
from tests.ext.table.random_scripts import Machine
from tests.ext.table.table_client import TableClient

MACHINES: dict[str, Callable[..., Machine]] = {"table": LeaseTable, "model": Model}


@pytest.fixture(params=MACHINES)
def make(request: pytest.FixtureRequest) -> Callable[..., Machine]:
    """Return the class of the table or of the model. Both accept keyword arguments that override the limits."""
    return MACHINES[request.param]


@pytest.fixture
def client(make: Callable[..., Machine]) -> TableClient:
    return TableClient(make())
