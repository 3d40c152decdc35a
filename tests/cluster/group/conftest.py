from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tenure.cluster.replica import replica
from tests.cluster.group.support import Fleet


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Fleet]:
    caplog.set_level("INFO", "tenure")
    monkeypatch.setattr(replica, "FORM_AFTER_S", 0.1)
    monkeypatch.setattr(replica, "POLL_S", 0.25)
    yield (made := Fleet(tmp_path))
    made.stop()
