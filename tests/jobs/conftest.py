from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import tenure
from tests.contract.support_backend import plain


@pytest.fixture(params=["local", "plain", pytest.param("sqlite", marks=pytest.mark.long)])
def coordinator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    """The raft client, a backend without any optional part, and a store."""
    target = {"local": "local", "sqlite": f"sqlite:///{tmp_path}/leases.db"}.get(request.param)
    with plain() if target is None else tenure.connect(target) as opened:
        yield opened
