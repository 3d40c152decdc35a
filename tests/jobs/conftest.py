from __future__ import annotations

from collections.abc import Iterator

import pytest

import tenure
from tests.contract.support_backend import plain


@pytest.fixture(params=["local", "plain"])
def coordinator(request: pytest.FixtureRequest) -> Iterator[tenure.Coordinator]:
    """The raft client, and a backend without any optional part."""
    with tenure.local() if request.param == "local" else plain() as opened:
        yield opened
