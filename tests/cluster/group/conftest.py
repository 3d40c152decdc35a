from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cluster.replica import phases, readiness, replica
from tests.cluster.group.support import Fleet


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Fleet]:
    caplog.set_level("INFO", "tenure")
    monkeypatch.setattr(phases, "FORM_AFTER_S", 0.1)
    for module in (phases, readiness, replica):
        monkeypatch.setattr(module, "POLL_S", 0.25)
    yield (made := Fleet(tmp_path))
    made.stop()
