"""Makes the tests that use a ``ManualClock`` repeatable.

A ``FakeCoordinator`` starts at the real time and draws real random numbers. A test would then depend on the time of
day, on how its timestamps happen to be rounded, on jitter and on the order of random ids.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from datetime import datetime, timezone

import pytest

from tenure.testing._manual_clock import ManualClock, ManualEnv

START = datetime(2026, 1, 14, 10, 17, 23, 250_000, timezone.utc).timestamp()


@pytest.fixture(autouse=True)
def repeatable_fake_time(request: pytest.FixtureRequest) -> Iterator[None]:
    """Start every fake coordinator at ``START``, with random numbers that only depend on the test's name."""
    real, numbers = ManualEnv.__init__, itertools.count()

    def init(env: ManualEnv, loop: asyncio.AbstractEventLoop, clock: ManualClock) -> None:
        real(env, loop, clock)
        env.random.seed(f"{request.node.nodeid} {next(numbers)}")
        started = clock.now()
        env.entropy, env.wall = env.random.randbytes, lambda: START + env.clock() - started

    # The ``monkeypatch`` fixture would undo the test's own patches only after all other fixtures have ended.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ManualEnv, "__init__", init)
        yield
