from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

import tenure
from tenure.testing import FakeCoordinator
from tests.contract.support_backend import plain
from tests.jobs.support_timeouts import Timeouts


@pytest.fixture(params=["local", "plain", "memory", pytest.param("sqlite", marks=pytest.mark.full)])
def coordinator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tenure.Coordinator]:
    """Provide each kind of backend: the Raft client, a minimal backend without optional features, and two stores."""
    targets = {"local": "local", "memory": f"memory://{uuid4().hex}", "sqlite": f"sqlite:///{tmp_path}/leases.db"}
    with plain() if request.param == "plain" else tenure.connect(targets[request.param]) as opened:
        yield opened


@pytest.fixture
def timeouts(monkeypatch: pytest.MonkeyPatch) -> Timeouts:
    return Timeouts(monkeypatch)


@pytest.fixture(params=["limited", "unlimited"])
def fake(
    request: pytest.FixtureRequest, tenure_fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> FakeCoordinator:
    """Provide a coordinator with limited storage, like a Raft group, and one that keeps whole records like a store."""
    monkeypatch.setattr(type(tenure_fake._backend), "limits_records", request.param == "limited")
    return tenure_fake
