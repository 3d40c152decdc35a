from __future__ import annotations

import pytest


@pytest.fixture(params=["1", "0"], ids=["compiled", "python"])
def both_paths(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with and without the compiled fast path, which has its own copy of the replication rules."""
    monkeypatch.setenv("TENURE_FAST_PATH", request.param)
